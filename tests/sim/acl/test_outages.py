"""Tokens that other agents hold: caches, the down policy, replication, a lost primary datacenter."""

import asyncio

import pytest

from conformance.dns.replies import packet
from tests.support.acl_cluster import ROOT, denial, rule, simulate

AGENTS, KEYS = rule("agent_prefix", "", "read"), rule("key_prefix", "", "write")


async def request_status(api, secret, line="GET /v1/agent/self"):
    return (await api.said(line, token=secret))[0]


async def two_datacenters(site, *, replication=ROOT, **acl):
    primary = await site.server("primary")
    return primary, await site.server(
        "secondary", datacenter="dc2", retry_join_wan=[primary.node.ip], tokens={"replication": replication}, acl=acl
    )


@pytest.mark.gate
@pytest.mark.parametrize(
    ("policy", "known", "unknown"),
    [("extend-cache", 200, 403), ("async-cache", 200, 403), ("deny", 403, 403), ("allow", 200, 200)],
)
def test_down_policy_applies_without_servers(policy, known, unknown):
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"down_policy": policy}, tokens={"agent_recovery": "recovery"})
        secret = await server.token(AGENTS, ExpirationTTL="2m")
        assert await request_status(client, secret) == 200
        server.node.kill()
        await asyncio.sleep(31)
        for _ in range(2):
            assert [await request_status(client, token) for token in (secret, "other", "recovery")] == [
                known,
                unknown,
                200,
            ]
        await asyncio.sleep(90)
        assert await request_status(client, secret) == unknown

    simulate(scenario)


def test_secondary_server_registers_once_primary_is_up():
    async def scenario(site):
        secondary = await site.server("secondary", datacenter="dc2", node_meta={"rack": "a"})
        primary = await site.server("primary", retry_join_wan=[secondary.node.ip])
        assert len(await primary.ok("GET /v1/catalog/nodes?dc=dc2&node-meta=rack:a")) == 1

    simulate(scenario)


def test_failed_token_lookups_are_not_cached():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"token_ttl": "1h", "policy_ttl": "1h", "role_ttl": "1h"})
        future_secret = "11111111-2222-4333-8444-555555555555"
        assert await client.said("GET /v1/agent/self", token=future_secret) == (403, "ACL not found")
        await server.token(AGENTS, SecretID=future_secret)
        assert await request_status(client, future_secret) == 200
        secret = await server.token(AGENTS)
        server.node.kill()
        for _ in range(2):
            assert denial(await client.said("GET /v1/agent/self", token=secret)) == (403, "Permission denied")
        server.node.start()
        await asyncio.sleep(10)
        assert await request_status(client, secret) == 200

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("policy", ["extend-cache", "async-cache", "allow", "deny"])
def test_down_policy_applies_to_cache_and_dns(policy):
    async def scenario(site):
        server = await site.server()
        client = await site.client(
            server, acl={"down_policy": policy}, tokens={"dns": ROOT}, dns_config={"use_cache": True}
        )

        async def served():
            answer = await client.ask("GET /v1/catalog/services?cached")
            reply = await client.resolve(packet({"name": "consul.service.consul.", "type": "A"}))
            return b'"consul"' in answer.body, bool(reply.answers)

        assert await served() == (True, True)
        server.node.kill()
        await asyncio.sleep(31)
        for _ in range(3):
            assert await served() == (policy != "deny",) * 2
            await asyncio.sleep(20)

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("copies_tokens", [True, False])
def test_unreplicated_secondary_uses_primary_policies_and_roles(copies_tokens):
    async def scenario(site):
        acl = {"default_policy": "allow", "enable_token_replication": copies_tokens}
        primary, secondary = await two_datacenters(site, replication="", **acl)
        client = await site.client(secondary, datacenter="dc2", acl=acl)
        denials = rule("agent_prefix", "", "deny") + rule("key_prefix", "secret/", "deny")
        direct = await primary.token(denials)
        links = (await primary.ok("GET /v1/acl/token/self", token=direct))["Policies"]
        await primary.ok("PUT /v1/acl/role", {"Name": "r", "Policies": links})
        by_role = (await primary.ok("PUT /v1/acl/token", {"Roles": [{"Name": "r"}]}))["SecretID"]
        lines = ("PUT /v1/kv/open", "PUT /v1/kv/secret/a", "GET /v1/agent/self")

        async def statuses():
            return {
                tuple([await request_status(api, secret, line) for line in lines])
                for api in (secondary, client)
                for secret in (direct, by_role)
            }

        assert await statuses() == {(200, 403, 403)}
        primary.node.kill()
        await asyncio.sleep(40)
        assert await statuses() == {(200, 403, 403)}
        primary.node.start()
        await asyncio.sleep(20)
        await primary.change(direct, "")
        await asyncio.sleep(65)
        assert await statuses() == {(200, 200, 200)}

    simulate(scenario)


def test_unreplicated_policy_still_denies():
    async def scenario(site):
        primary, secondary = await two_datacenters(site, default_policy="allow")
        await secondary.ok("PUT /v1/agent/token/replication", {"Token": ""})
        await primary.token("")  # ends the round that was under way
        await asyncio.sleep(3)
        secret = await primary.token(rule("key_prefix", "", "deny"))
        assert await request_status(secondary, secret, "PUT /v1/kv/a") == 403

    simulate(scenario)


@pytest.mark.gate
def test_local_token_is_unknown_in_other_datacenters():
    async def scenario(site):
        primary, secondary = await two_datacenters(site, down_policy="allow")
        client = await site.client(secondary, datacenter="dc2", acl={"down_policy": "allow"})
        secret = await primary.token(AGENTS, Local=True)
        for api in (secondary, client):
            assert await api.said("GET /v1/agent/self", token=secret) == (403, "ACL not found")

    simulate(scenario)


@pytest.mark.gate
def test_cached_responses_do_not_wait_for_hung_servers():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        before = await client.ask("GET /v1/catalog/services?cached")
        await asyncio.sleep(31)
        server.node.process.pause()
        for _ in range(8):
            assert (await client.ask("GET /v1/catalog/services?cached", timeout_s=1)).body == before.body
            await asyncio.sleep(10)

    simulate(scenario)


def test_client_policy_cache_honors_ttl():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"token_ttl": "1h", "policy_ttl": "5s"})
        secret = await server.token(AGENTS)
        assert await request_status(client, secret) == 200
        await server.change(secret, "")
        assert await request_status(client, secret) == 200
        await asyncio.sleep(5)
        assert await request_status(client, secret) == 403

    simulate(scenario)


def test_policy_removed_from_cached_role_does_not_trigger_down_policy():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"role_ttl": "1h", "down_policy": "allow"})
        await server.ok("PUT /v1/acl/policy", {"Name": "p", "Rules": AGENTS})
        role = await server.ok("PUT /v1/acl/role", {"Name": "r", "Policies": [{"Name": "p"}]})
        secret = (await server.ok("PUT /v1/acl/token", {"Roles": [{"Name": "r"}]}))["SecretID"]
        assert await request_status(client, secret) == 200
        await server.ok(f"PUT /v1/acl/role/{role['ID']}", {"Name": "r"})
        await asyncio.sleep(31)
        assert denial(await client.said("GET /v1/agent/self", token=secret)) == (403, "Permission denied")

    simulate(scenario)


@pytest.mark.parametrize(("default_policy", "expected"), [("allow", 404), ("deny", 403)])
def test_default_policy_applies_while_leader_has_acls_disabled(default_policy, expected):
    async def scenario(site):
        leader = await site.server(acl={"enabled": False})
        follower = await site.agent(
            "new", server=True, retry_join=[leader.node.ip], acl={"default_policy": default_policy}
        )
        assert await request_status(follower, "", "GET /v1/kv/a?stale") == expected
        assert await request_status(follower, "", "GET /v1/snapshot?stale") == 403

    simulate(scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("copies_tokens", [True, False])
def test_secondary_survives_primary_outage_and_catches_up(copies_tokens):
    async def scenario(site):
        primary, secondary = await two_datacenters(site, enable_token_replication=copies_tokens)
        used_secret, unused_secret = await secondary.token(""), await primary.token(KEYS)
        await asyncio.sleep(3)
        assert await request_status(secondary, used_secret, "PUT /v1/kv/a") == 403
        await primary.change(used_secret, KEYS)
        await asyncio.sleep(3)
        assert await request_status(secondary, used_secret, "PUT /v1/kv/a") == 200
        primary.node.kill()
        await asyncio.sleep(40)
        assert await request_status(secondary, used_secret, "PUT /v1/kv/a") == 200
        assert await request_status(secondary, unused_secret, "PUT /v1/kv/a") == (200 if copies_tokens else 403)
        assert (await secondary.said("PUT /v1/acl/token", {"Local": True}))[0] == (200 if copies_tokens else 500)
        replication = await secondary.ok("GET /v1/acl/replication")
        assert replication["LastError"] > replication["LastSuccess"]
        primary.node.start()
        await asyncio.sleep(10)
        await primary.revoke(used_secret)
        await asyncio.sleep(130)
        status, text = await secondary.said("PUT /v1/kv/a", token=used_secret)
        assert status == 403 and text.endswith("ACL not found")

    simulate(scenario)


def test_replication_handles_swapped_names_and_recreated_token():
    async def scenario(site):
        primary, secondary = await two_datacenters(site, enable_token_replication=True)
        a, b = [(await primary.ok("PUT /v1/acl/policy", {"Name": name, "Rules": AGENTS}))["ID"] for name in "ab"]
        old = await primary.ok("PUT /v1/acl/token", {"Policies": [{"ID": a}]})
        await asyncio.sleep(3)
        assert await request_status(secondary, old["SecretID"]) == 200
        secondary.node.kill()
        for policy, name in ((a, "c"), (b, "a"), (a, "b")):
            await primary.ok(f"PUT /v1/acl/policy/{policy}", {"Name": name, "Rules": AGENTS})
        await primary.revoke(old["SecretID"])
        new = await primary.ok("PUT /v1/acl/token", {"AccessorID": old["AccessorID"], "Policies": [{"ID": a}]})
        secondary.node.start()
        await asyncio.sleep(20)
        assert [(await secondary.ok(f"GET /v1/acl/policy/{policy_id}"))["Name"] for policy_id in (a, b)] == ["b", "a"]
        assert [await request_status(secondary, token["SecretID"]) for token in (old, new)] == [403, 200]

    simulate(scenario)


def test_token_replication_skips_redacted_secrets():
    async def scenario(site):
        primary, secondary = await two_datacenters(site, replication="", enable_token_replication=True)
        secondary.node.agent._own_tokens.set_secret("replication", await primary.token('acl = "read"'))
        await asyncio.sleep(5)
        assert any("it needs acl:write" in line for line in site.log)
        assert [await request_status(secondary, secret) for secret in ("<hidden>", ROOT)] == [403, 200]

    simulate(scenario)
