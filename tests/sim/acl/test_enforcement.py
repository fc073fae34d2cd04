"""Enforcement in whole agents, in virtual time: what the recorded matrix does not ask."""

import asyncio
import json

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.acl.access import Access
from pyconsul_agent.acl.methods import ACCESS_BY_METHOD
from pyconsul_agent.acl.resolved import UnrestrictedResolver
from pyconsul_agent.agent.events import REMOTE_EXEC, Event
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import TokenNotFound
from pyconsul_agent.interfaces.http.server.message import Query, Request
from pyconsul_agent.interfaces.http.server.pipeline import redact
from pyconsul_agent.server.acl.guard import Guard
from pyconsul_agent.server.protocols import Endpoint
from pyconsul_agent.structs.acl import ACL, ACLToken
from pyconsul_agent.structs.acl_methods import GET_POLICY
from pyconsul_agent.structs.catalog import ServiceDefinition
from pyconsul_agent.structs.methods import INTERNAL_EVENT_FIRE, STATUS_PING
from pyconsul_agent.structs.requests import KeyRequest
from tests.sim.acl_support import NODES, SOME_ID, WEB
from tests.support.acl_cluster import ROOT, denial, rule, simulate

DENIED, UNKNOWN = (403, "Permission denied"), (403, "ACL not found")
DISCOVERY = NODES + rule("service", "web", "read")
FILTERED_HEADER = "x-consul-results-filtered-by-acls"
OPEN_ROUTES = {
    "GET /v1/acl/info/", "GET /v1/acl/replication", "GET /v1/agent/connect/ca/roots", "GET /v1/catalog/datacenters",
    "GET /v1/connect/ca/roots", "GET /v1/coordinate/datacenters", "GET /v1/status/leader", "GET /v1/status/peers",
    "GET /v1/agent/version",
}  # fmt: skip
OPEN_METHODS = {
    "ACL.Bootstrap", "ACL.BootstrapTokens", "ACL.Get", "ACL.GetPolicy", "ACL.Login", "ACL.ReplicationStatus",
    "ACL.TokenRead", "Catalog.ListDatacenters", "ConnectCA.Roots", "Coordinate.ListDatacenters",
    "PreparedQuery.Execute", "PreparedQuery.ExecuteRemote", "Status.Leader", "Status.Peers", "Status.Ping",
    "Status.RaftStats", "Peering.Exchange", "Peering.Sign",
}  # fmt: skip
"""Those that need no token, or go by a secret in the request or in a stored query."""


@pytest.mark.gate
def test_only_allowlisted_routes_and_rpc_methods_accept_unknown_token():
    async def scenario(site):
        api = await site.server(connect={"enabled": True})
        served_routes = set()
        for route in api.node.agent._pipeline._table.routes:
            assert isinstance(route.access, Access) and route.access.description, route.pattern
            for method, _ in route.methods:
                line = f"{method} {route.pattern}"
                path = line + SOME_ID * line.endswith("/")
                if (await api.ask(path, None if method == "GET" else {}, token="unknown")).status < 400:
                    served_routes.add(line)
        assert served_routes == OPEN_ROUTES
        endpoints = api.node.server._dispatcher._endpoints
        assert {name for name in endpoints if not ACCESS_BY_METHOD[name].uses_token} == OPEN_METHODS
        for name in sorted(endpoints.keys() - OPEN_METHODS):
            with pytest.raises(TokenNotFound):
                await endpoints[name].run(endpoints[name].method.request(token="unknown"))

    simulate(scenario)


def test_method_without_access_declaration_is_rejected():
    with pytest.raises(LookupError, match=r"Status\.Ping does not declare"):
        Guard(UnrestrictedResolver(), on_denied=print, methods={})(Endpoint(STATUS_PING, print))


def test_cached_response_is_invalidated_by_permission_change():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/a", "1")
        secret = await api.token(rule("key", "a", "read"), ExpirationTTL="1m")
        reader, writer = await open_stream(site.env.net, api.node.ip, 8500)

        async def statuses():
            codes = set()
            for _ in range(6):
                writer.write(f"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {secret}\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(head.partition(b"Content-Length:")[2].split()[0]))
                codes.add(int(head.split()[1]))
            return codes

        assert await statuses() == {200} and api.node.agent._pipeline.cache_hits["/v1/kv/"]
        await api.change(secret, "")
        assert await statuses() == {403}
        await api.change(secret, rule("key", "a", "read"))
        assert await statuses() == {200}
        await asyncio.sleep(60)
        assert await statuses() == {403}
        writer.close()

    simulate(scenario)


@pytest.mark.heavy
def test_cache_subscriptions_and_dns_track_token_permissions():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, dns_config={"use_cache": True})
        await server.ok("PUT /v1/catalog/register", WEB)
        await server.ok("POST /v1/query", {"Name": "q", "Service": {"Service": "web"}})
        secret = await server.token(DISCOVERY)
        for api in (server, client):
            await api.ok("PUT /v1/agent/token/dns", {"Token": secret})
            assert await api.ok("GET /v1/catalog/nodes", token="") == []

        async def sees(api):
            outcomes = set()
            for path in ("catalog/service/web", "health/service/web", "query/q/execute") * 2:
                outcomes.add("10.9.0.1" in (await api.said(f"GET /v1/{path}?cached", token=secret))[1])
                outcomes.add(bool((await api.resolve(packet({"name": "web.service.consul.", "type": "A"}))).answers))
            return outcomes

        for rules in (DISCOVERY, NODES, DISCOVERY, None):
            await (server.revoke(secret) if rules is None else server.change(secret, rules))
            assert await sees(server) == {rules == DISCOVERY}
            await asyncio.sleep(31)
            assert await sees(client) == {rules == DISCOVERY}

    simulate(scenario)


def test_subscription_is_filtered_and_resets_on_permission_change():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, use_streaming_backend=True)
        await server.ok("PUT /v1/catalog/register", WEB)
        secret = await server.token(DISCOVERY + rule("node", "n2", "deny"))

        async def nodes():
            await asyncio.sleep(2)
            answer = await client.ask("GET /v1/health/service/web?cached", token=secret)
            assert answer.headers["x-consul-query-backend"] == "streaming"
            return [row["Node"]["Node"] for row in json.loads(answer.body)]

        assert await nodes() == ["n1"]
        await server.ok("PUT /v1/catalog/register", WEB | {"Node": "n2", "ID": ""})
        assert await nodes() == ["n1"]
        await server.change(secret, DISCOVERY + rule("node", "n1", "deny"))
        assert await nodes() == ["n2"]

    simulate(scenario)


def test_blocking_query_rechecks_permissions_after_wait():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/a", "1")
        await api.ok("PUT /v1/acl/token", {"AccessorID": SOME_ID})
        secret = await api.token(rule("key_prefix", "", "read") + rule("event_prefix", "", "read") + 'acl = "read"')
        tasks = []
        for path in ("kv/a?raw", "kv/?keys", "event/list?name=e", f"acl/token/{SOME_ID}?stale"):
            index = (await api.ask(f"GET /v1/{path}", token=secret)).headers["x-consul-index"]
            tasks.append(asyncio.create_task(api.said(f"GET /v1/{path}&index={index}&wait=9s", token=secret)))
        await asyncio.sleep(1)
        await api.change(secret, "")
        await api.ok("PUT /v1/kv/a", "2")
        await api.ok("PUT /v1/event/fire/e")
        assert [*map(denial, await asyncio.gather(*tasks))] == [DENIED, (200, "[]"), (200, "[]"), DENIED]
        assert (await api.ask("GET /v1/event/list", token=secret)).headers["x-consul-index"] == "1"

    simulate(scenario)


def test_key_listing_shows_only_prefixes_with_readable_key():
    async def scenario(site):
        api = await site.server()
        for key in ("a/mine", "b/theirs"):
            await api.ok(f"PUT /v1/kv/{key}")
        secret = await api.token(rule("key", "a/mine", "read") + rule("key", "b/", "read"))
        assert await api.ok("GET /v1/kv/?keys&separator=/", token=secret) == ["a/"]

    simulate(scenario)


def test_registration_cannot_overwrite_unauthorized_entries():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", WEB)
        await api.ok("PUT /v1/agent/check/register", {"Name": "disk", "TTL": "1h"})
        await api.ok("PUT /v1/agent/service/register", {"ID": "mine-sidecar-proxy", "Name": "theirs"})
        secret = await api.token(rule("node_prefix", "N", "write") + rule("service_prefix", "mine", "write"))
        renamed_node = {"Node": "N2", "ID": SOME_ID, "Address": "10.9.0.2"}
        for path, body in (
            ("catalog/register", renamed_node),
            ("catalog/register", {"Node": "N1", "Address": "10.9.0.2"}),
            ("catalog/register", {"Node": "new", "SkipNodeUpdate": True}),
            ("catalog/register", {"Node": "n1", "SkipNodeUpdate": True, "Service": {"Service": "consul"}}),
            ("catalog/deregister", {"Node": "N1"}),
            ("txn", [{"Node": {"Verb": "set", "Node": renamed_node}}]),
            ("agent/service/register", {"Name": "mine", "Check": {"CheckID": "disk", "TTL": "1h"}}),
            ("agent/service/register", {"Name": "mine", "Port": 80, "Connect": {"SidecarService": {}}}),
        ):
            assert "Permission denied" in (await api.said(f"PUT /v1/{path}", body, token=secret))[1], body
        await api.ok("PUT /v1/catalog/register", renamed_node | {"ID": ""}, token=secret)

    simulate(scenario)


def test_service_sync_uses_service_or_agent_token():
    async def scenario(site):
        server = await site.server()
        secret = await server.token(rule("service_prefix", "", "write"))
        tokens = {"agent": "", "config_file_service_registration": secret}
        client = await site.client(server, tokens=tokens, services=[ServiceDefinition(name="filed")])

        async def services():
            await asyncio.sleep(10)
            return set(await server.ok("GET /v1/catalog/services")) - {"consul"}

        await client.ok("PUT /v1/agent/token/agent", {"Token": ROOT})
        for name in "ab":
            await client.ok("PUT /v1/agent/service/register", {"Name": name}, token=secret)
        assert await services() == {"filed", "a", "b"}
        await client.ok("PUT /v1/agent/token/agent", {"Token": ""})
        await client.ok("PUT /v1/agent/service/deregister/a")
        assert await services() == {"filed", "b"}
        await client.ok("PUT /v1/agent/token/agent", {"Token": ROOT})
        await server.revoke(secret)
        await client.ok("PUT /v1/agent/service/deregister/b")
        assert await services() == {"filed"}

    simulate(scenario)


def test_internal_requests_and_diagnosis_are_authorized():
    async def scenario(site):
        api = await site.server(tokens={"agent_recovery": "recovery"}, connect={"enabled": True})
        for token, status in (("", 403), (ROOT, 404)):  # the way of watches, and of a program around the agent
            assert (await api.node.agent.ask("GET", "/v1/kv/a", token=token)).status == status
        assert denial(await api.said("GET /v1/status/diagnosis", token="")) == DENIED
        await api.ok("GET /v1/status/diagnosis", token="recovery")
        request = {"Target": "db", "ClientCertURI": "spiffe://any.consul/ns/default/dc/dc1/svc/web"}
        answer = await api.ok("POST /v1/agent/connect/authorize", request)
        assert answer == {"Authorized": False, "Reason": "Default behavior configured by ACLs"}

    simulate(scenario)


def test_remote_exec_requires_authorized_event():
    async def scenario(site):
        api = await site.server(disable_remote_exec=False)
        secret = await api.token(rule("event", "deploy", "write"))
        assert denial(await api.said(f"PUT /v1/event/fire/{REMOTE_EXEC}", token=secret)) == DENIED
        payload = Event(id=SOME_ID, name=REMOTE_EXEC).encode()
        for name, token, expected_count in (("deploy", secret, 0), (REMOTE_EXEC, ROOT, 1)):
            request = INTERNAL_EVENT_FIRE.request(datacenter="dc1", name=name, payload=payload, token=token)
            await api.node.server.call(INTERNAL_EVENT_FIRE, request)
            await asyncio.sleep(5)
            assert sum("received remote exec event" in line for line in site.log) == expected_count

    simulate(scenario)


def test_restore_revokes_tokens_missing_from_snapshot():
    async def scenario(site):
        api = await site.server()
        archive = (await api.ask("GET /v1/snapshot")).body
        for _ in range(2):
            secret = await api.token(NODES)
            assert await api.ok("GET /v1/catalog/nodes", token=secret)
            assert denial(await api.said("PUT /v1/snapshot", archive, token=secret)) == DENIED
            await api.ok("PUT /v1/snapshot", archive)
            assert await api.said("GET /v1/catalog/nodes", token=secret) == UNKNOWN

    simulate(scenario)


def test_legacy_agents_receive_prefix_rules():
    async def scenario(site):
        api = await site.server()
        reply = await api.node.server.call(GET_POLICY, GET_POLICY.request(datacenter="dc1", acl=ROOT))
        assert [(agent_rule.node, agent_rule.policy) for agent_rule in reply.policy.agents] == [("", "write")]

    simulate(scenario)


def test_secret_must_be_uuid_distinct_from_accessors():
    async def scenario(site):
        api = await site.server(tokens={"initial_management": ""})
        assert (await api.said("PUT /v1/acl/bootstrap", {"BootstrapSecret": "short"}))[0] == 500
        first = await api.ok("PUT /v1/acl/bootstrap", {"BootstrapSecret": ROOT})
        for secret, reason in (("short", "- not a valid UUID"), (first["AccessorID"], "is already in use")):
            reply = await api.said("PUT /v1/acl/token", {"SecretID": secret})
            assert reply == (500, f"Invalid Token: SecretID {reason}")

    simulate(scenario)


def test_denials_log_accessor_but_never_secret():
    async def scenario(site):
        kinds = ("default", "agent_recovery", "replication", "dns", "config_file_service_registration")
        api = await site.server(
            tokens=dict.fromkeys(kinds, SOME_ID), services=[ServiceDefinition(name="web", token=SOME_ID)]
        )
        secret = await api.token("")
        for path in ("kv/a", "agent/self") * 3:
            assert denial(await api.said(f"GET /v1/{path}?token={secret}")) == DENIED
        await api.ok(f"GET /v1/acl/info/{secret}")
        accessor = (await api.ok("GET /v1/acl/token/self", token=secret))["AccessorID"]
        assert sum(accessor in line and "denied by ACLs" in line for line in site.log) == 2
        await asyncio.sleep(10)
        agent = api.node.agent
        outputs = [await api.ok(f"GET /v1/agent/{path}") for path in ("self", "metrics", "services")]
        outputs += [site.log, agent.options, agent.state.services, agent.delegate.tokens.resolve_nowait(secret)]
        request = Request(
            "GET", f"/v1/acl/info/{secret}", Query(f"token={secret}"), {"x-consul-token": secret}, b"", ""
        )
        outputs += [request, redact(request), ACL(id=secret), ACLToken(secret_id=secret), KeyRequest(token=secret)]
        assert [secret_id for secret_id in (secret, ROOT, SOME_ID) if secret_id in repr(outputs)] == []

    simulate(scenario)


def test_templated_policies_apply_on_servers_and_clients():
    async def scenario(site):
        api = await site.client(await site.server())
        web = {"TemplateName": "builtin/service", "TemplateVariables": {"name": "web"}}
        dc2_policy = {"TemplateName": "builtin/nomad-server", "Datacenters": ["dc2"]}
        await api.ok("PUT /v1/acl/role", {"Name": "r", "TemplatedPolicies": [web]})
        token = await api.ok("PUT /v1/acl/token", {"TemplatedPolicies": [web, web, dc2_policy]})
        assert token["TemplatedPolicies"] == [web, dc2_policy]
        clone = await api.ok(f"PUT /v1/acl/token/{token['AccessorID']}/clone")
        for candidate in (clone, await api.ok("PUT /v1/acl/token", {"Roles": [{"Name": "r"}]})):
            await api.ok("PUT /v1/agent/service/register", {"Name": "web"}, token=candidate["SecretID"])
            assert await api.ok("GET /v1/catalog/nodes", token=candidate["SecretID"])
            assert denial(await api.said("GET /v1/acl/templated-policies", token=candidate["SecretID"])) == DENIED
        assert len(await api.ok("GET /v1/acl/tokens?servicename=web")) == 2
        assert (await api.ok(f"PUT /v1/acl/token/{token['AccessorID']}", {}))["Hash"] != token["Hash"]
        for name, template in (await api.ok("GET /v1/acl/templated-policies")).items():
            assert await api.ok(f"GET /v1/acl/templated-policy/name/{name}") == template
            rules = (await api.ok(f"POST /v1/acl/templated-policy/preview/{name}", {"name": "x"}))["Rules"]
            assert rules == template["Template"].replace("{{.Name}}", "x")
            await api.token(rules)
        for name, reason in (("nope", "no such ACL templated policy"), ("builtin/node", "name is required")):
            assert reason in (await api.said("PUT /v1/acl/token", {"TemplatedPolicies": [{"TemplateName": name}]}))[1]
            assert (await api.said(f"POST /v1/acl/templated-policy/preview/{name}"))[0] == 400

    simulate(scenario)


def test_acl_headers_errors_and_builtin_policy_depend_on_version():
    async def scenario(site):
        api = await site.client(await site.server())
        await api.ok("PUT /v1/kv/a")
        secret = await api.token("")
        for path in ("catalog/nodes", "kv/?keys", "kv/?recurse", "agent/members"):
            for token in (secret, ROOT, ""):
                answer = await api.ask(f"GET /v1/{path}", token=token)
                assert (FILTERED_HEADER in answer.headers) == (token == secret), path
        assert FILTERED_HEADER not in (await api.ask("GET /v1/catalog/nodes?filter=Node==server", token=secret)).headers
        assert (await api.said(f"GET /v1/acl/policy/{SOME_ID}"))[0] == (404)
        assert (await api.said("PUT /v1/acl/policy", {"Name": "team/a"}))[0] == (200)
        description = (await api.ok("GET /v1/acl/token/self"))["Description"]
        assert description == ("Initial Management Token")
        status, text = await api.said("PUT /v1/acl/token", {"Policies": [{"Name": "builtin/global-read-only"}]})
        assert status == (200)
        token = json.loads(text)
        await api.ok("GET /v1/kv/a", token=token["SecretID"])
        status, text = await api.said("PUT /v1/kv/a", token=token["SecretID"])
        assert status == 403 and text.endswith(f"'{token['AccessorID']}' lacks permission 'key:write' on \"a\"")
        assert "not permitted" in (await api.said(f"DELETE /v1/acl/policy/{token['Policies'][0]['ID']}"))[1]

    simulate(scenario)
