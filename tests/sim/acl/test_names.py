"""The name that is judged is the name that is touched: letter case, IDs, aliases, Envoy's JSON, and large requests."""

import asyncio
from urllib.parse import quote

import pytest

from pyconsul_agent.errors import TEXT_MAX, PermissionDenied
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.requests import SessionRequest, TxnRequest
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.txn import TxnOp, TxnSessionOp
from tests.support.acl_cluster import rule, simulate

CONNECT = {"enabled": True}
NODE_ID = "11111111-2222-4333-8444-555555555555"
HOST = {"Node": "host", "ID": NODE_ID, "Address": "10.9.0.1"}
ON_HOST = {"Node": "host", "SkipNodeUpdate": True}
REGISTER, AGENT_REGISTER = "PUT /v1/catalog/register", "PUT /v1/agent/service/register"
INTENTION = "/v1/connect/intentions/exact?source=web&destination="
WRITES_WEB = rule("service_prefix", "web", "write")
LISTENER = '{"name": "own"}'


async def is_denied(api, token, line, body=None):
    """Whether a write is refused for lack of a permission, and leaves no entry in the raft log."""
    before = api.node.server._raft.last_index
    status, text = await api.said(line, body, token=token)
    return status in (403, 409) and "Permission denied" in text and api.node.server._raft.last_index == before


def txn(kind, verb, **fields):
    return [{kind: {"Verb": verb, **fields}}]


def writes_to(name):
    """Every way to write what bears this name."""
    query = {"Name": name, "Service": {"Service": "web"}}
    return [
        (REGISTER, ON_HOST | {"Service": {"ID": "mine", "Service": name}}),
        (REGISTER, {"Node": name, "Address": "10.9.0.66"}),
        ("PUT /v1/catalog/deregister", {"Node": name}),
        ("PUT /v1/txn", txn("Service", "set", Node="host", Service={"ID": "mine", "Service": name})),
        ("PUT /v1/txn", txn("Node", "delete", Node={"Node": name})),
        ("PUT /v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"}),
        (f"DELETE /v1/config/service-defaults/{name}", None),
        (f"DELETE /v1/config/service-intentions/{name}", None),
        (f"PUT {INTENTION}{name}", {"Action": "allow"}),
        (f"DELETE {INTENTION}{name}", None),
    ], [
        (AGENT_REGISTER, {"Name": name}),
        ("POST /v1/query", query),
        ("PUT /v1/session/create", {"Node": name, "NodeChecks": []}),
        ("PUT /v1/coordinate/update", {"Node": name, "Coord": {"Vec": [0] * 8, "Error": 1, "Height": 1}}),
    ]


async def server_with_bank(site):
    """`bank` is a node, a service, a config entry, the destination of an intention, and a query."""
    api = await site.server(connect=CONNECT)
    await api.ok(REGISTER, HOST | {"Service": {"Service": "bank"}, "Check": {"Name": "up", "ServiceID": "bank"}})
    await api.ok(REGISTER, {"Node": "bank", "Address": "10.9.0.2", "Check": {"Name": "alive"}})
    await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "bank", "Protocol": "tcp"})
    await api.ok(f"PUT {INTENTION}bank", {"Action": "deny"})
    await api.ok("POST /v1/query", {"Name": "bank", "Service": {"Service": "web"}})
    return api


def on_every_kind(suffix, name, level):
    rules = "".join(rule(kind + suffix, name, level) for kind in ("node", "session", "query"))
    return rules + f'service{suffix} "{name}" {{ policy = "{level}" intentions = "{level}" }}\n'


@pytest.mark.parametrize("denial", [on_every_kind("", "bank", "deny"), on_every_kind("_prefix", "ba", "deny")],
                         ids=["exact", "prefix"])  # fmt: skip
def test_deny_rule_is_case_insensitive(denial):
    async def scenario(site):
        api = await server_with_bank(site)
        token = await api.token(on_every_kind("_prefix", "", "write") + denial)
        for name in ("bank", "BANK", "bAnk"):
            stored_writes, other_writes = writes_to(name)
            for line, body in stored_writes + other_writes:
                assert await is_denied(api, token, line, body), (line, body)
            for path in ("catalog/service", "health/service", "health/checks", "health/node", "catalog/node"):
                assert not await api.ok(f"GET /v1/{path}/{name}", token=token), path
            for path in (f"/v1/config/service-defaults/{name}", f"/v1/query/{name}/explain"):
                assert (await api.said(f"GET {path}", token=token))[0] == 403, path
        stored_writes, other_writes = writes_to("Shop")
        for line, body in [*stored_writes[:2], *other_writes, *stored_writes[2:]]:
            await api.ok(line, body, token=token)

    simulate(scenario)


def test_acl_grant_is_case_sensitive():
    async def scenario(site):
        api = await server_with_bank(site)
        token = await api.token(on_every_kind("", "BANK", "write"))
        for line, body in writes_to("BANK")[0]:
            assert await is_denied(api, token, line, body), (line, body)
        assert await api.ok("GET /v1/catalog/service/BANK", token=token) == []

    simulate(scenario)


def test_replacing_node_by_id_requires_permission():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, HOST)
        own_node, token = HOST | {"Node": "mine"}, await api.token(rule("node", "mine", "write"))
        assert await is_denied(api, token, REGISTER, own_node)
        assert await is_denied(api, token, "PUT /v1/txn", txn("Node", "set", Node=own_node))
        assert (await api.ok("GET /v1/catalog/node/host"))["Node"]["ID"] == NODE_ID
        await api.change(token, rule("node", "mine", "write") + rule("node", "host", "write"))
        await api.ok(REGISTER, own_node, token=token)
        assert await api.ok("GET /v1/catalog/node/host") is None

    simulate(scenario)


def test_deleting_session_by_id_or_txn_requires_permission():
    async def scenario(site):
        api = await site.server()
        session = (await api.ok("PUT /v1/session/create", {}))["ID"]
        token = await api.token(rule("key_prefix", "", "write") + rule("session", "mine", "write"))
        call, session_ref = api.node.server._dispatcher.call, Session(id=session, node="mine")
        operation = TxnOp(session=TxnSessionOp(verb="delete", session=session_ref))
        reply = await call(methods.TXN_APPLY, TxnRequest(ops=(operation,), token=token))
        assert [error.what for error in reply.errors] == ["Permission denied"]
        with pytest.raises(PermissionDenied):
            await call(methods.SESSION_APPLY, SessionRequest(op="destroy", session=session_ref, token=token))
        assert await is_denied(api, token, f"PUT /v1/session/destroy/{session.upper()}")
        assert len(await api.ok(f"GET /v1/session/info/{session}")) == 1

    simulate(scenario)


def test_alias_and_proxy_require_permission_on_target_service():
    def alias(identity):
        return {"Name": "copy", "AliasService": identity}

    def proxy(identity):
        proxy_config = {"DestinationServiceName": "web", "DestinationServiceID": identity}
        return {"Kind": "connect-proxy", "Port": 1, "Proxy": proxy_config}

    async def scenario(site):
        api = await site.server(connect=CONNECT)
        await api.ok(AGENT_REGISTER, {"Name": "bank", "ID": "web-7"})
        await api.ok(AGENT_REGISTER, {"Name": "web"})
        await asyncio.sleep(5)
        token, on_server = await api.token(WRITES_WEB), {"Node": "server", "SkipNodeUpdate": True}
        for identity in ("web-7", "not-yet"):
            assert await is_denied(api, token, AGENT_REGISTER, {"Name": "web", "Check": alias(identity)})
            assert await is_denied(api, token, "PUT /v1/agent/check/register", alias(identity) | {"ServiceID": "web"})
        assert await is_denied(api, token, AGENT_REGISTER, proxy("web-7") | {"Name": "web-proxy"})
        assert await is_denied(api, token, REGISTER, on_server | {"Service": proxy("web-7") | {"Service": "web-proxy"}})
        assert await is_denied(api, token, AGENT_REGISTER, {"Name": "web", "ID": "WEB-7"})
        assert "bank" not in (await api.said("PUT /v1/agent/service/deregister/web-7", token=token))[1]
        await api.ok(AGENT_REGISTER, proxy("web") | {"Name": "web-proxy", "Check": alias("web")}, token=token)
        await api.ok(AGENT_REGISTER, {"Name": "web2", "Port": 2, "Connect": {"SidecarService": {}}}, token=token)

    simulate(scenario)


def proxy_registrations(config):
    """Every way to register a proxy with this config, of its own or of an upstream."""
    upstream = {"DestinationName": "db", "LocalBindPort": 1, "Config": config}
    for number, proxy in enumerate(({"Config": config}, {"Upstreams": [upstream]})):
        service = {"Kind": "connect-proxy", "Port": 2, "Proxy": proxy | {"DestinationServiceName": "web"}}
        yield AGENT_REGISTER, service | {"Name": f"web-agent{number}"}
        yield AGENT_REGISTER, {"Name": f"web{number}", "Port": 1, "Connect": {"SidecarService": {"Proxy": proxy}}}
        yield REGISTER, ON_HOST | {"Service": service | {"Service": f"web-catalog{number}"}}
        yield "PUT /v1/txn", txn("Service", "set", Node="host", Service=service | {"Service": f"web-txn{number}"})
    yield AGENT_REGISTER, {"Name": "web-gate", "Kind": "ingress-gateway", "Proxy": {"Config": config}}


def test_envoy_json_always_requires_mesh_write():
    async def scenario(site):
        api = await site.server(connect=CONNECT)
        await api.ok(REGISTER, HOST)
        token, mesh = await api.token(WRITES_WEB), await api.token(WRITES_WEB + 'mesh = "write"')
        keys = ("envoy_extra_static_listeners_json", "envoy_bootstrap_json_tpl", "Envoy_Cluster_JSON")
        writes = [write for key in keys for write in proxy_registrations({key: LISTENER})]
        for upstreams in (
            {"Defaults": {"EnvoyListenerJSON": LISTENER}},
            {"Overrides": [{"Name": "db", "EnvoyClusterJSON": LISTENER}]},
        ):
            writes.append(("PUT /v1/config", {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": upstreams}))
        for line, body in writes:
            assert await is_denied(api, token, line, body), (line, body)
        for line, body in proxy_registrations({"protocol": "http"}):
            await api.ok(line, body, token=token)
        for line, body in writes:
            await api.ok(line, body, token=mesh)

    simulate(scenario)


def test_central_envoy_json_syncs_with_service_token():
    async def scenario(site):
        api = await site.server(connect=CONNECT)
        central = {"envoy_extra_static_listeners_json": LISTENER}
        await api.ok("PUT /v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": central})
        await api.ok(REGISTER, HOST)
        token = await api.token(WRITES_WEB)
        await api.ok(AGENT_REGISTER, {"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}}, token=token)
        await asyncio.sleep(5)
        (sidecar,) = await api.ok("GET /v1/catalog/service/web-sidecar-proxy")
        assert sidecar["ServiceProxy"]["Config"] == central

        def proxy(config):
            proxy_config = {"DestinationServiceName": "web", "Config": config}
            return ON_HOST | {
                "Service": {"Service": "web-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy_config}
            }

        await api.ok(REGISTER, proxy(central), token=token)
        assert await is_denied(api, token, REGISTER, proxy(dict.fromkeys(central, '{"name": "another"}')))

    simulate(scenario)


def test_filters_do_not_leak_hidden_values():
    async def scenario(site):
        api = await site.server()
        check = {"Name": "db", "ServiceID": "db", "Output": "tiger " + "x" * 300}
        await api.ok(REGISTER, HOST | {"Service": {"Service": "db", "Meta": {"password": "tiger"}}, "Check": check})
        for path, text in [
            ("health/state/any", 'Output matches "^%s" and Output matches "x.*x.*x.*x"'),
            ("internal/ui/nodes", 'Services.Meta.password matches "^%s"'),
        ]:
            right, wrong = (f"GET /v1/{path}?filter={quote(text % guess)}" for guess in ("tig", "lio"))
            assert await api.said(right) != await api.said(wrong)
            for token in ("", await api.token(rule("node_prefix", "", "read"))):
                assert await api.said(right, token=token) == await api.said(wrong, token=token)

    simulate(scenario)


def test_error_message_is_truncated():
    async def scenario(site):
        server = await site.server(connect=CONNECT)
        long = "x" * 50_000
        for api in (server, await site.client(server)):
            for line, body in [
                ("PUT /v1/config", {"Kind": long, "Name": "web"}),
                ("PUT /v1/config", {"Kind": "service-defaults", "Name": "web", **{f"key{n}": 1 for n in range(2000)}}),
                (AGENT_REGISTER, {"Name": "web", long: 1}),
                (REGISTER, HOST | {"Check": {"Name": "up", "ServiceID": long}}),
                ("PUT /v1/txn", txn("KV", "get", Key=long)),
            ]:
                status, text = await api.said(line, body)
                assert status >= 400 and "more characters)" in text and len(text) < TEXT_MAX + 400, line[:40]

    simulate(scenario)


@pytest.mark.heavy
def test_authorized_large_write_is_forwarded():
    async def scenario(site):
        leader = await site.server(connect=CONNECT)
        follower = await site.agent("follower", server=True, retry_join=[leader.node.ip])
        client = await site.client(leader)
        await asyncio.sleep(15)
        sources = [{"Name": f"source-{n}", "Action": "allow"} for n in range(400)]
        checks = [{"Name": f"check-{n}", "ServiceID": "web"} for n in range(400)]
        await leader.ok(REGISTER, HOST)
        for api in (client, follower):
            name = api.node.name
            rules = rule("key", name, "write") + 'service "web" { policy = "write" intentions = "write" }'
            token = await leader.token(rules)  # used at once: neither agent has met it
            for line, body in [
                ("PUT /v1/config", {"Kind": "service-intentions", "Name": "web", "Sources": sources}),
                (REGISTER, ON_HOST | {"Service": {"Service": "web", "Tags": [name]}, "Checks": checks}),
                ("PUT /v1/txn", txn("KV", "set", Key=name, Value="eHh4" * 100_000)),
                (f"PUT /v1/kv/{name}", "y" * 512 * 1024),
            ]:
                assert (await api.said(line, body, token=""))[0] == 403, line
                await api.ok(line, body, token=token)
            assert (await leader.said(f"GET /v1/kv/{name}?raw"))[1] == "y" * 512 * 1024
            assert [row["ServiceTags"] for row in await leader.ok("GET /v1/health/checks/web")] == [[name]] * 400
            entry = await leader.ok("GET /v1/config/service-intentions/web")
            assert len(entry["Sources"]) == len(sources)
            await leader.ok("DELETE /v1/config/service-intentions/web")

    simulate(scenario)
