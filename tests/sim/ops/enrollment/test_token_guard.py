"""A write to enrollment's tokens is refused, or it stays. Damage that gets past the check is a finding."""

import asyncio
import json
import re
from unittest.mock import patch

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.ops.cluster.enrollment.server.token_guard import TokenGuard
from pyconsul_agent.ops.cluster.enrollment.server.token_rights import DNS_POLICY
from pyconsul_agent.sim.cluster import DATA_DIR
from tests.sim.enrollment_support import ROUTES, remove, rotate, simulate
from tests.support.acl_cluster import API, DNS_PORT, rule

pytestmark = pytest.mark.heavy

NODES, SERVICES = rule("node_prefix", "", "read"), rule("service_prefix", "", "read")
HIDDEN = rule("service", "secret", "deny")
NO_NODES = rule("node_prefix", "", "deny")
MANAGEMENT, FOR_DNS = {"Name": "global-management"}, {"ID": DNS_POLICY.id}
N1 = {"NodeName": "n1", "Datacenter": "dc1"}
DNS_POLICY_PATH = f"/v1/acl/policy/{DNS_POLICY.id}"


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


async def role(site, name, *policies):
    return {"ID": (await site.ok("PUT /v1/acl/role", {"Name": name, "Policies": policies}))["ID"]}


async def edit_dns_policy(site, rules):
    await site.ok(f"PUT {DNS_POLICY_PATH}", {"Name": DNS_POLICY.name, "Rules": rules})


async def path_of(site, description):
    return f"/v1/acl/token/{(await token_of(site, description))['AccessorID']}"


async def own_secret(site):
    return (await site.ok("PUT /v1/acl/token", {"Policies": [MANAGEMENT]}))["SecretID"]


def policy_names(token):
    return sorted(link["Name"] for link in token.get("Policies") or ())


async def assert_refused(site, line, body, *phrases, **options):
    index = site.cluster.leader.raft.last_index
    status, text = await site.said(line, body, **options)
    assert (status, [phrase for phrase in phrases if phrase not in text]) == (400, []), text
    assert site.cluster.leader.raft.last_index == index


async def damage(site, token=None):
    """The findings about enrollment's tokens, by kind."""
    await asyncio.sleep(12)
    findings = json.loads((await site.said("GET /v1/status/diagnosis", token=token))[1])["Findings"] or ()
    return {row["Kind"]: row["Summary"] for row in findings if re.search("token-damaged|dns", row["Kind"])}


def unchecked():
    """Accept every write, as an earlier release did."""
    return patch.object(TokenGuard, "check_write")


@pytest.mark.gate
def test_deletions_are_refused_by_every_route_and_name_the_right_command():
    async def scenario(site):
        await found(site)
        client = await site.join(await site.token())
        options = {"token": await own_secret(site), "at": client}
        for description, advice in (
            ("admin.token", "cluster rotate admin"),
            ("agent of n2", "cluster remove n2"),
            ("DNS", "ports.dns = -1"),
        ):
            path = await path_of(site, description)
            await assert_refused(site, f"DELETE {path}", None, "cannot be deleted", advice, **options)
            secret = (await site.ok(f"GET {path}"))["SecretID"]
            await assert_refused(site, f"PUT /v1/acl/destroy/{secret}", None, advice, **options)
        await assert_refused(site, f"DELETE {DNS_POLICY_PATH}", None, "ports.dns = -1", **options)
        legacy = {"ID": site.admin, "Type": "client"}
        await assert_refused(site, "PUT /v1/acl/update", legacy, "cluster rotate admin", **options)

    simulate(scenario)


@pytest.mark.parametrize(
    ("description", "needed", "denial", "need"),
    [
        ("admin.token", {"Policies": [MANAGEMENT]}, 'acl = "deny"', "acl:write"),
        ("admin.token", {"Policies": [MANAGEMENT]}, 'operator = "deny"', "operator:write"),
        ("agent of n1", {"NodeIdentities": [N1]}, rule("node", "n1", "deny"), "write access to its node"),
    ],
)
def test_needed_right_cannot_be_taken_directly_or_through_a_link(description, needed, denial, need):
    async def scenario(site):
        await found(site)
        path = await path_of(site, description)
        denying, harmless = await policy(site, "denying", denial), await policy(site, "harmless", "")
        policies = needed.get("Policies", [])
        await assert_refused(site, f"PUT {path}", {}, description.removeprefix("agent "))
        await assert_refused(site, f"PUT {path}", needed | {"Policies": [*policies, denying]}, need)
        await assert_refused(site, f"PUT {path}", needed | {"Roles": [await role(site, "bad", denying)]}, need)
        linked_role = await role(site, "linked", harmless)
        await edit_token(site, description, **needed, Roles=[linked_role])
        await assert_refused(site, f"PUT /v1/acl/policy/{harmless['ID']}", {"Name": "harmless", "Rules": denial}, need)
        edited_role = {"Name": "linked", "Policies": [denying]}
        await assert_refused(site, f"PUT /v1/acl/role/{linked_role['ID']}", edited_role, need)
        await site.ok(f"DELETE /v1/acl/policy/{harmless['ID']}")
        await site.ok(f"DELETE /v1/acl/role/{linked_role['ID']}")

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("change", ["deleted", "renamed"])
def test_tokens_stay_guarded_after_a_linked_policy_was_deleted_or_renamed(change):
    """A read returns such a token or role with corrected links, so the guard does not get the stored row itself."""

    async def scenario(site):
        node = await found(site)
        extra, denying = await policy(site, "extra", ""), await policy(site, "denying", 'acl = "deny"')
        linked_role = await role(site, "linked", extra)
        await edit_token(site, "admin.token", Policies=[MANAGEMENT, extra], Roles=[linked_role])
        await edit_token(site, "agent of n1", NodeIdentities=[N1], Policies=[extra])
        await edit_token(site, "DNS", Policies=[FOR_DNS, extra])
        if change == "deleted":
            await site.ok(f"DELETE /v1/acl/policy/{extra['ID']}")
        else:
            await site.ok(f"PUT /v1/acl/policy/{extra['ID']}", {"Name": "other"})
        secret = await own_secret(site)
        for description in ("admin.token", "agent of n1", "DNS"):
            path = await path_of(site, description)
            await assert_refused(site, f"DELETE {path}", None, "cannot be deleted", token=secret)
        role_path = f"/v1/acl/role/{linked_role['ID']}"
        await assert_refused(site, f"PUT {role_path}", {"Name": "linked", "Policies": [denying]}, "acl:write")
        hiding = await policy(site, "hiding", rule("service_prefix", "", "deny"))
        edit = {"ID": (await token_of(site, "DNS"))["AccessorID"], "ACLToken": {"Policies": [FOR_DNS, hiding]}}
        assert await site.ok("POST /v1/internal/ui/dns-preview", edit) == {"Hides": "service"}
        await site.ok(f"DELETE {role_path}")
        assert await answered(site, node) == ["web", "secret"]

    simulate(scenario)


@pytest.mark.gate
def test_other_edits_stay_until_the_token_is_replaced():
    async def scenario(site):
        node = await found(site)
        no_vault = await policy(site, "no-vault", rule("key_prefix", "vault/", "deny"))
        await edit_token(site, "admin.token", Policies=[MANAGEMENT, no_vault])
        await edit_token(site, "agent of n1", NodeIdentities=[N1], Policies=[no_vault])
        await node.stop()
        node.start()
        await site.serving(node)
        assert policy_names(await token_of(site, "agent of n1")) == ["no-vault"]
        assert (await site.said("PUT /v1/kv/vault/core", "x"))[0] == 403
        assert await damage(site) == {}
        await rotate(site, "admin")
        await site.settled()
        await site.ok("PUT /v1/kv/vault/core", "x")

    simulate(scenario)


def test_clones_of_enrollments_tokens_are_ordinary_tokens():
    async def scenario(site):
        await found(site)
        for description in ("admin.token", "agent of n1", "DNS"):
            clone = await site.ok(f"PUT {await path_of(site, description)}/clone", {"Description": "copy"})
            await edit_token(site, "copy")
            await site.ok(f"DELETE /v1/acl/token/{clone['AccessorID']}")

    simulate(scenario)


@pytest.mark.gate
def test_dns_policy_must_allow_some_node_while_dns_depends_on_it():
    async def scenario(site):
        node = await found(site)
        for fields in ({"Rules": ""}, {"Rules": NO_NODES + SERVICES}, {"Rules": NODES, "Datacenters": ["other"]}):
            await assert_refused(site, f"PUT {DNS_POLICY_PATH}", {"Name": DNS_POLICY.name, **fields}, "the DNS token")
        await edit_token(site, "DNS", Roles=[await role(site, "dns", FOR_DNS)])
        await assert_refused(site, f"PUT {DNS_POLICY_PATH}", {"Name": DNS_POLICY.name}, "read a node")
        await edit_token(site, "DNS", Policies=[await policy(site, "own", NODES + rule("service", "web", "read"))])
        await edit_dns_policy(site, NO_NODES)
        assert await answered(site, node) == ["web"]
        await assert_refused(site, f"PUT {await path_of(site, 'DNS')}", {"Policies": [FOR_DNS]}, "read a node")

    simulate(scenario)


@pytest.mark.gate
def test_dns_token_may_use_another_policy_but_not_none():
    async def scenario(site):
        node = await found(site)
        own = await policy(site, "own", NODES + rule("service", "web", "read"))
        own_role = await role(site, "own", own)
        await edit_token(site, "DNS", Roles=[own_role])
        for line, body in (
            (f"PUT {await path_of(site, 'DNS')}", {}),
            (f"DELETE /v1/acl/policy/{own['ID']}", None),
            (f"DELETE /v1/acl/role/{own_role['ID']}", None),
            (f"PUT /v1/acl/role/{own_role['ID']}", {"Name": "own"}),
        ):
            await assert_refused(site, line, body, "without a policy")
        assert await answered(site, node) == ["web"]

    simulate(scenario)


@pytest.mark.parametrize("is_added", [False, True])
def test_mistake_in_the_operators_own_dns_policy_reveals_nothing(is_added):
    async def scenario(site):
        node = await found(site)
        rules = NODES + rule("service", "web", "read") + HIDDEN
        own = await policy(site, "own", rules)
        await edit_token(site, "DNS", Policies=[own, FOR_DNS] if is_added else [own])
        for text, names in ((NO_NODES + HIDDEN, []), (rules, ["web"])):
            await site.ok(f"PUT /v1/acl/policy/{own['ID']}", {"Name": "own", "Rules": text})
            assert await answered(site, node) == names

    simulate(scenario)


@pytest.mark.gate
def test_next_dns_token_keeps_the_links_and_the_removal_names_the_excessive_ones():
    async def scenario(site):
        node = await found(site)
        await site.join(await site.token("server"))
        narrow = await policy(site, "narrow", NODES + SERVICES + rule("key_prefix", "", "deny"))
        hiding = await role(site, "hiding", await policy(site, "hiding", HIDDEN))
        keys = await policy(site, "keys", rule("key_prefix", "", "read"))
        writer = await role(site, "writer", await policy(site, "writer", rule("service", "web", "write")))
        identities = {"ServiceIdentities": [{"ServiceName": "db"}]}
        await edit_token(site, "DNS", Policies=[narrow, keys], Roles=[hiding, writer], **identities)
        old_token, snapshot = await token_of(site, "DNS"), await site.snapshot()
        removal = await remove(site, "n2", at=node)
        assert removal["ExcessDNSLinks"] == ['policy "keys"', 'role "writer"', 'service identity "db"']
        await site.settled()
        for _ in ("after the removal", "after the restore of a snapshot that has only the old token"):
            token = await token_of(site, "DNS")
            assert token["AccessorID"] != old_token["AccessorID"]
            assert [token[field] for field in ("Policies", "Roles", *identities)] == [
                old_token[field] for field in ("Policies", "Roles", *identities)
            ]
            assert await answered(site, node) == ["web"]
            await site.ok("PUT /v1/snapshot", snapshot)
            await site.serving(node)

    simulate(scenario)


def test_dns_token_that_is_being_replaced_refuses_an_edit_that_would_be_lost():
    async def scenario(site):
        node = await found(site)
        await site.join(await site.token("server"))
        await site.join(await site.token())
        token, hiding = await own_secret(site), await policy(site, "hiding", HIDDEN)
        old_path = await path_of(site, "DNS")
        await remove(site, "n2", at=node)
        rows = node.server._enrolling._rows
        await site.cluster.until("both seeds exist", lambda: len(rows.trust().seeds) == 2, 30)
        status, text = await site.said(f"PUT {old_path}", {"Policies": [FOR_DNS, hiding]}, token=token)
        await site.settled()
        assert (status, text.split()[-1]) == (400, (await token_of(site, "DNS"))["AccessorID"])

    simulate(scenario)


def test_rows_that_a_snapshot_lacks_are_created_although_the_policys_name_is_taken():
    async def scenario(site):
        node = await found(site)
        with unchecked():
            for path in (DNS_POLICY_PATH, await path_of(site, "DNS"), await path_of(site, "agent of n1")):
                await site.ok(f"DELETE {path}")
        await policy(site, "enrollment-dns", "")
        await site.ok("PUT /v1/snapshot", await site.snapshot())
        await site.serving(node)
        assert await answered(site, node) == ["web", "secret"]
        assert await damage(site) == {}

    simulate(scenario)


@pytest.mark.gate
def test_simultaneous_writes_that_break_the_only_management_token_are_a_finding_whose_advice_works():
    async def scenario(site):
        node = await found(site)
        added, path = await policy(site, "added", ""), await path_of(site, "admin.token")
        await asyncio.gather(
            site.ok(f"PUT {path}", {"Policies": [MANAGEMENT, added]}),
            site.ok(f"PUT /v1/acl/policy/{added['ID']}", {"Name": "added", "Rules": 'acl = "deny"'}),
        )
        assert await damage(site) == {"admin-token-damaged": "Enrollment needs admin.token, which lacks acl:write."}
        reset_index = re.search(r"reset index: (\d+)", (await site.said("PUT /v1/acl/bootstrap"))[1])[1]
        site.files(node).write_atomic(f"{DATA_DIR}/acl-bootstrap-reset", reset_index.encode())
        secret = (await site.ok("PUT /v1/acl/bootstrap"))["SecretID"]
        assert (await site.said(f"POST {ROUTES}rotation", {"Subject": "admin"}, token=secret))[0] == 200
        await site.settled()
        assert await damage(site) == {}
        await site.ok("PUT /v1/acl/token", {})

    simulate(scenario)


def test_damaged_agent_token_from_a_snapshot_is_a_finding_and_can_be_fixed_in_steps():
    async def scenario(site):
        node = await found(site)
        denying = await policy(site, "denying", rule("node", "n1", "deny"))
        with unchecked():
            await edit_token(site, "agent of n1", Policies=[denying])
        snapshot = await site.snapshot()
        await edit_token(site, "agent of n1", NodeIdentities=[N1], Policies=[denying])
        await site.ok("PUT /v1/snapshot", snapshot)
        summary = "Enrollment needs the agent token of n1, which lacks its node identity and write access to its node."
        assert await damage(site) == {"agent-token-damaged": summary}
        await edit_token(site, "agent of n1", NodeIdentities=[N1])
        assert await damage(site) == {}
        await site.serving(node)

    simulate(scenario)


DNS_EDITS = [
    (rule("node_prefix", "*", "read") + SERVICES, "node"),
    (NODES, "service"),
    (NODES + rule("service", "consul", "read"), "service"),
    (rule("node", "n1", "read") + SERVICES, "service"),
    (rule("node", "far", "read") + SERVICES + HIDDEN, ""),
]


@pytest.mark.gate
def test_hiding_every_name_from_dns_is_previewed_and_is_a_finding():
    async def scenario(site):
        await found(site)
        for rules, hidden in DNS_EDITS:
            edit = {"ID": DNS_POLICY.id, "Policy": {"Name": DNS_POLICY.name, "Rules": rules}}
            assert await site.ok("POST /v1/internal/ui/dns-preview", edit) == {"Hides": hidden}
            await edit_dns_policy(site, rules)
            summary = f"DNS answers for no {hidden}: the DNS token may read none that is registered."
            assert await damage(site) == ({"dns-failing": summary} if hidden else {})
            assert await site.ok("POST /v1/internal/ui/dns-preview", edit) == {"Hides": ""}
            await edit_dns_policy(site, DNS_POLICY.rules)

    simulate(scenario)


def test_preview_covers_tokens_roles_and_deletions_and_needs_acl_write():
    async def scenario(site):
        await found(site)
        line = "POST /v1/internal/ui/dns-preview"
        nodes, services = await policy(site, "nodes", NODES), await policy(site, "services", SERVICES)
        linked = await role(site, "services", services)
        await edit_token(site, "DNS", Policies=[nodes], Roles=[linked])
        accessor_id = (await token_of(site, "DNS"))["AccessorID"]
        for edit, hidden in (
            ({"ID": accessor_id, "ACLToken": {"Roles": [linked]}}, "node"),
            ({**linked, "Role": {"Name": "services"}}, "service"),
            (services, "service"),
            (await policy(site, "unrelated", ""), ""),
            ({"ID": "unknown"}, ""),
        ):
            assert await site.ok(line, edit) == {"Hides": hidden}
        await assert_refused(site, line, {"ID": accessor_id, "ACLToken": {}}, "without a policy")
        assert (await site.said(line, services, token=""))[0] == 403

    simulate(scenario)


def test_dns_is_no_finding_without_users_services_or_while_no_agent_serves_it():
    async def scenario(site):
        node = await site.found(ports={"dns": -1})
        await site.serving(node)
        await edit_dns_policy(site, NODES)
        client = await site.join(await site.token(), ports={"dns": DNS_PORT})
        assert await damage(site) == {}
        await site.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.9.0.1", "Service": {"Service": "web"}})
        assert list(await damage(site)) == ["dns-failing"]
        await client.stop()
        client.flags["ports"] = {"dns": -1}
        client.start()
        await site.serving(client)
        assert await damage(site) == {}

    simulate(scenario)
