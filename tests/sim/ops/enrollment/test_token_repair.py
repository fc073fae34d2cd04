"""Enrollment's tokens get back the rights that an edit takes, and keep whatever else an operator has changed."""

import asyncio
from unittest.mock import patch

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.ops.cluster.enrollment.server.tokens import EnrollmentTokens
from tests.sim.enrollment_support import rotate, simulate
from tests.support.acl_cluster import API, DNS_PORT, rule

pytestmark = pytest.mark.gate

NODES, SERVICES = rule("node_prefix", "", "read"), rule("service_prefix", "", "read")
HIDDEN = rule("service", "secret", "deny")


async def found(site):
    node = await site.found(ports={"dns": DNS_PORT})
    await site.serving(node)
    for name in ("web", "secret"):
        await site.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.9.0.1", "Service": {"Service": name}})
    return node


async def answered(site, node):
    await asyncio.sleep(3)
    api = API(site.env.net, node)
    return [
        name
        for name in ("web", "secret")
        if (await api.resolve(packet({"name": f"{name}.service.consul.", "type": "A"}))).answers
    ]


async def token_of(site, description):
    (row,) = (row for row in await site.ok("GET /v1/acl/tokens") if description in row["Description"])
    return row


async def edit_token(site, description, **fields):
    row = await token_of(site, description)
    await site.ok(f"PUT /v1/acl/token/{row['AccessorID']}", {"Description": row["Description"], **fields})


async def policy(site, name, rules):
    return {"ID": (await site.ok("PUT /v1/acl/policy", {"Name": name, "Rules": rules}))["ID"]}


async def edit_dns_policy(site, **fields):
    row = await site.ok("GET /v1/acl/policy/name/enrollment-dns")
    await site.ok(f"PUT /v1/acl/policy/{row['ID']}", {"Name": row["Name"], "Rules": row["Rules"], **fields})


def policy_names(token):
    return sorted(link["Name"] for link in token.get("Policies") or ())


@pytest.mark.parametrize("edit", ["unlink", "deny by policy", "deny by role"])
def test_admin_token_keeps_its_rights_and_an_added_policy(edit):
    async def scenario(site):
        await found(site)
        links = [await policy(site, "no-vault", rule("key_prefix", "vault/", "deny"))]
        denial = await policy(site, "no-acl", 'acl = "deny"')
        role = {"ID": (await site.ok("PUT /v1/acl/role", {"Name": "limited", "Policies": [denial]}))["ID"]}
        if edit != "unlink":
            links.append({"Name": "global-management"})
        await edit_token(
            site,
            "admin.token",
            Policies=[*links, denial] if edit == "deny by policy" else links,
            Roles=[role] if edit == "deny by role" else [],
        )
        await asyncio.sleep(3)
        token = await token_of(site, "admin.token")
        assert (policy_names(token), token.get("Roles")) == (["global-management", "no-vault"], None)
        assert (await site.said("PUT /v1/kv/vault/core", "x"))[0] == 403

    simulate(scenario)


def test_agent_gets_its_node_identity_back_and_nothing_is_written_afterwards():
    async def scenario(site):
        node = await found(site)
        await edit_token(site, "agent of n1", Policies=[await policy(site, "watches", rule("key_prefix", "", "read"))])
        await asyncio.sleep(3)
        token = await token_of(site, "agent of n1")
        assert (policy_names(token), token["NodeIdentities"][0]["NodeName"]) == (["watches"], "n1")
        index = node.raft.last_index
        for _ in range(4):
            await site.ok("PUT /v1/acl/token", {})
            await asyncio.sleep(1.1)
        assert node.raft.last_index == index + 4
        assert (await token_of(site, "agent of n1"))["ModifyIndex"] == token["ModifyIndex"]

    simulate(scenario)


@pytest.mark.parametrize(
    ("fields", "names"),
    [
        ({"Rules": rule("key", "a", "read")}, ["web", "secret"]),
        ({"Rules": ""}, ["web", "secret"]),
        ({"Datacenters": ["other"]}, ["web", "secret"]),
        ({"Rules": SERVICES + HIDDEN}, ["web"]),
        ({"Rules": rule("node_prefix", "", "deny") + rule("service", "web", "read")}, ["web"]),
        ({"Rules": '{"service": {"secret": {"policy": "deny"}}}', "Datacenters": ["other"]}, ["web"]),
    ],
)
def test_dns_policy_that_answers_nothing_is_repaired_and_hides_what_it_named(fields, names):
    async def scenario(site):
        node = await found(site)
        await edit_dns_policy(site, **fields)
        assert await answered(site, node) == names

    simulate(scenario)


@pytest.mark.parametrize("rules", [NODES + SERVICES + HIDDEN, NODES + rule("service", "web", "read")])
def test_narrowed_dns_policy_stays_also_across_a_rotation(rules):
    async def scenario(site):
        node = await found(site)
        await edit_dns_policy(site, Rules=rules)
        assert await answered(site, node) == ["web"]
        await rotate(site, "gossip")
        await site.settled()
        assert await answered(site, node) == ["web"]
        assert (await site.ok("GET /v1/acl/policy/name/enrollment-dns"))["Rules"] == rules

    simulate(scenario)


def test_dns_token_may_use_another_policy_but_not_none():
    async def scenario(site):
        node = await found(site)
        await edit_token(site, "DNS", Policies=[await policy(site, "own", NODES + rule("service", "web", "read"))])
        assert await answered(site, node) == ["web"]
        await edit_token(site, "DNS", Policies=[])
        assert await answered(site, node) == ["web", "secret"]

    simulate(scenario)


@pytest.mark.parametrize("is_added", [False, True])
def test_mistake_in_the_operators_own_dns_policy_reveals_nothing(is_added):
    async def scenario(site):
        node = await found(site)
        rules = NODES + rule("service", "web", "read") + HIDDEN
        own = await policy(site, "own", rules)
        await edit_token(site, "DNS", Policies=[own, {"Name": "enrollment-dns"}] if is_added else [own])
        for text, names in ((rule("node_prefix", "", "deny") + HIDDEN, []), (rules, ["web"])):
            await site.ok(f"PUT /v1/acl/policy/{own['ID']}", {"Name": "own", "Rules": text})
            assert await answered(site, node) == names

    simulate(scenario)


def test_damage_from_before_an_upgrade_is_repaired_although_the_policys_name_is_taken():
    async def scenario(site):
        node = await found(site)
        with patch.object(EnrollmentTokens, "are_intact", return_value=True):
            row = await site.ok("GET /v1/acl/policy/name/enrollment-dns")
            await site.ok(f"DELETE /v1/acl/policy/{row['ID']}")
            await policy(site, "enrollment-dns", "")
            await edit_token(site, "admin.token", Policies=[])
            assert await answered(site, node) == []
            await node.stop()
        node.start()
        await site.serving(node)
        assert await answered(site, node) == ["web", "secret"]

    simulate(scenario)
