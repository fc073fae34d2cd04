"""Routes and parameters that came after Consul 1.10, in virtual time."""

import asyncio
import json

import h2.connection
import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.methods import HEALTH_SERVICE_NODES
from pyconsul_agent.structs.requests import ServiceSpecificRequest
from pyconsul_agent.version import VERSION
from tests.sim.cluster_support import another_leader, run_example
from tests.sim.single import register, send, with_agents

TRANSFER = "/v1/operator/raft/transfer-leader"
PROXY = {"Kind": "connect-proxy", "Service": "web-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "web"}}


@pytest.mark.gate
def test_leadership_transfers_to_named_or_any_server():
    async def scenario(run):
        old, target = run.cluster.leader, run.follower()
        answer = await send(run, f"{TRANSFER}?id={target.agent.node_id}", node="client1", method="POST")
        assert answer == (200, '{"Success":true}')
        assert await another_leader(run, old) is target
        for identity, text in (("x", 'id "x" is not a voter'), (target.agent.node_id, "leadership to itself")):
            assert text in (await send(run, f"{TRANSFER}?id={identity}", method="POST"))[1]
        assert run.cluster.leader is target
        assert await send(run, TRANSFER, node=target.name, method="POST") == answer
        await another_leader(run, target)
        await run.put("client1", "k", "v")

    run_example(scenario)


def test_usage_reports_local_or_global_counts():
    async def scenario(run):
        remote_server = run.cluster.add(
            "far", "10.0.0.31", server=True, bootstrap=True, datacenter="dc2", retry_join_wan=["10.0.0.11"]
        )
        remote_server.start()
        native = {"ID": "2", "Service": "web", "Port": 1, "Connect": {"Native": True}}
        for service in ({"Service": "web"}, native, PROXY):
            await register(run, Service=service)
        await asyncio.sleep(15)
        gateways = {"api-gateway": 0, "ingress-gateway": 0, "mesh-gateway": 0, "terminating-gateway": 0}
        local_usage = {
            "Services": 3, "ServiceInstances": 4, "BillableServiceInstances": 2, "Nodes": 3,
            "ConnectServiceInstances": {"connect-native": 1, "connect-proxy": 1, **gateways},
        }  # fmt: skip
        assert (await run.json("client1", "/v1/operator/usage"))["Usage"] == {"dc1": local_usage}
        usage = (await run.json("client1", "/v1/operator/usage?global"))["Usage"]
        assert (usage["dc1"], usage["dc2"]["Nodes"]) == (local_usage, 1)

    with_agents(scenario)


def test_empty_peering_lists_support_blocking_queries():
    async def scenario(run):
        for path in ("/v1/peerings", "/v1/exported-services", "/v1/imported-services"):
            index = (await run.ask("client1", "GET", path)).headers["x-consul-index"]
            started_at = run.world.loop.time()
            assert await run.json("client1", f"{path}?index={index}&wait=5s") == []
            assert 5 <= run.world.loop.time() - started_at < 6

    with_agents(scenario)


def test_newer_routes_require_documented_permissions():
    async def scenario(run):
        async def token(name, rules):
            await send(run, "/v1/acl/policy?token=root", {"Name": name, "Rules": rules})
            return json.loads((await send(run, "/v1/acl/token?token=root", {"Policies": [{"Name": name}]}))[1])[
                "SecretID"
            ]

        reader = await token("reader", 'operator = "read"\nkey "open" { policy = "read" }')
        version = await run.json("client1", "/v1/agent/version")
        assert (version["HumanVersion"], version["PyconsulVersion"]) == ("1.22.0", VERSION)
        for path in ("/v1/peerings", "/v1/exported-services", "/v1/imported-services", "/v1/operator/usage"):
            assert [(await run.ask("client1", "GET", f"{path}?token={secret}")).status for secret in ("", reader)] == [
                403,
                200,
            ]
        assert (await send(run, f"{TRANSFER}?token={reader}", method="POST"))[0] == 403
        assert "no other voter" in (await send(run, f"{TRANSFER}?token=root", method="POST"))[1]

        await run.put("server1", "secret?token=root", "v")
        read_ops = [{"KV": {"Verb": "get-or-empty", "Key": key}} for key in ("secret", "absent", "open")]
        results = json.loads((await send(run, f"/v1/txn?token={reader}", read_ops))[1])["Results"]
        assert [result["KV"]["Key"] for result in results] == ["open"]

        services_token = await token("services", 'service_prefix "" { policy = "read" }')
        path = "/v1/catalog/services?filter=Node==server1&token="
        assert [await run.json("client1", path + secret) for secret in ("root", services_token)] == [{"consul": []}, {}]

    tokens = {"initial_management": "root", "agent": "root"}
    with_agents(scenario, acl={"enabled": True, "default_policy": "deny", "tokens": tokens})


def test_merge_central_config_applies_and_tracks_defaults():
    async def scenario(run):
        upstreams = [{"DestinationName": "db", "LocalBindPort": 2}]
        await register(
            run, Service={**PROXY, "Proxy": {**PROXY["Proxy"], "Config": {"a": "own"}, "Upstreams": upstreams}}
        )
        overrides = {"Overrides": [{"Name": "far", "Limits": {"MaxConnections": 3}}]}
        for entry in (
            {
                "Kind": "proxy-defaults",
                "Name": "global",
                "Config": {"a": "x", "b": "y"},
                "MeshGateway": {"Mode": "local"},
            },
            {"Kind": "service-defaults", "Name": "db", "Protocol": "grpc"},
        ):
            assert await send(run, "/v1/config", entry) == (200, "true")
        await asyncio.sleep(5)
        path = "/v1/health/connect/web?merge-central-config"
        first = await run.ask("client1", "GET", path)
        proxy = json.loads(first.body)[0]["Service"]["Proxy"]
        assert (proxy["Config"], proxy["MeshGateway"]) == ({"a": "own", "b": "y"}, {"Mode": "local"})
        assert [(upstream["Config"], upstream["MeshGateway"]) for upstream in proxy["Upstreams"]] == [
            ({"protocol": "grpc"}, {"Mode": "local"})
        ]
        assert (await run.json("client1", "/v1/catalog/service/web-proxy?merge-central-config"))[0][
            "ServiceProxy"
        ] == proxy
        of_node = await run.json("client1", "/v1/catalog/node-services/ext?merge-central-config")
        assert of_node["Services"][0]["Proxy"] == proxy
        assert (await run.json("client1", "/v1/health/connect/web"))[0]["Service"]["Proxy"]["Config"] == {"a": "own"}

        watch = asyncio.create_task(run.json("client1", f"{path}&index={first.headers['x-consul-index']}"))
        await asyncio.sleep(1)
        await send(
            run,
            "/v1/config",
            {"Kind": "service-defaults", "Name": "web", "Mode": "transparent", "UpstreamConfig": overrides},
        )
        _, wildcard, new_upstream = (await watch)[0]["Service"]["Proxy"]["Upstreams"]
        assert (wildcard["DestinationName"], wildcard["MeshGateway"]) == ("*", {"Mode": "local"})
        unset = {"MaxPendingRequests": None, "MaxConcurrentRequests": None}  # as Consul's client agents show them
        assert (new_upstream["DestinationName"], new_upstream["Config"]["limits"]) == (
            "far",
            {"MaxConnections": 3, **unset},
        )
        at_leader = (await run.json(run.cluster.leader.name, path))[0]["Service"]["Proxy"]["Upstreams"][-1]
        assert at_leader["Config"]["limits"] == {"MaxConnections": 3}

    with_agents(scenario)


def test_server_filters_by_health_on_request():
    async def scenario(run):
        async def instances(kind):
            client, request = run.nodes["client1"], ServiceSpecificRequest(service_name="web", health_filter_type=kind)
            reply = await client.process.call(lambda: client.agent.delegate.call(HEALTH_SERVICE_NODES, request))
            return [row.service.id for row in reply.nodes]

        for status in ("critical", "passing", "warning"):
            await register(
                run,
                Service={"ID": status, "Service": "web"},
                Check={"Name": status, "ServiceID": status, "Status": status},
            )
        assert [await instances(kind) for kind in (0, 1, 2)] == [
            ["critical", "passing", "warning"],
            ["passing", "warning"],
            ["passing"],
        ]
        with pytest.raises(RPCError, match="unknown HealthFilterType 3"):
            await instances(3)

    with_agents(scenario)


async def create_failover_query(run, **failover):
    return await send(
        run, "/v1/query", {"Name": "q", "Service": {"Service": "web", "Failover": failover}}, method="POST"
    )


def test_query_fails_over_to_targets():
    async def scenario(run):
        flags = {"server": True, "bootstrap": True, "datacenter": "dc2", "retry_join_wan": ["10.0.0.11"]}
        run.cluster.add("far", "10.0.0.31", **flags).start()
        await asyncio.sleep(15)
        await register(run, Datacenter="dc2", Service={"Service": "web"})
        targets = [{"Peer": "", "Datacenter": name} for name in ("nowhere", "dc2")]
        assert "with NearestN" in (await create_failover_query(run, Targets=targets, NearestN=1))[1]
        unusual = {"Service": "web", "Failover": {"Targets": [{}, {"Peer": "east", "Datacenter": "dc2"}]}}
        assert (await send(run, "/v1/query", {"Name": "unusual", "Service": unusual}, method="POST"))[0] == 200
        assert (await run.json("server1", "/v1/query/unusual/execute"))["Failovers"] == 1
        await create_failover_query(run, Targets=targets)
        assert (await run.json("client1", "/v1/query"))[0]["Service"]["Failover"]["Targets"] == targets
        result = await run.json("client1", "/v1/query/q/execute")
        assert (result["Datacenter"], result["Failovers"], len(result["Nodes"])) == ("dc2", 1, 1)

    with_agents(scenario)


WITH_ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root", "agent": "root"}}


def test_expanded_token_deduplicates_policies_and_needs_acl_read():
    async def scenario(run):
        async def create(kind, **body):
            return json.loads((await send(run, f"/v1/acl/{kind}?token=root", body))[1])

        policy = await create("policy", Name="p", Rules='acl = "read"')
        grants = {"Policies": [{"Name": "p"}], "ServiceIdentities": [{"ServiceName": "web"}]}
        role = await create("role", Name="r", **grants)
        token = await create("token", Roles=[{"Name": "r"}], **grants)
        path = f"/v1/acl/token/{token['AccessorID']}?expanded=true&token="
        assert (await run.ask("client1", "GET", path)).status == 403
        expanded = await run.json("client1", path + token["SecretID"])
        linked_policy, synthetic = expanded["ExpandedPolicies"]
        assert (linked_policy, expanded["ExpandedRoles"], expanded["SecretID"]) == (policy, [role], "<hidden>")
        assert 'service "web-sidecar-proxy"' in synthetic["Rules"]
        assert (expanded["AgentACLDefaultPolicy"], expanded["ResolvedByAgent"]) == ("deny", "server1")
        bare = await create("token")
        expanded = await run.json("client1", f"/v1/acl/token/{bare['AccessorID']}?expanded&token=root")
        assert expanded["ExpandedPolicies"] is expanded["ExpandedRoles"] is None

    with_agents(scenario, acl=WITH_ACLS)


@pytest.mark.gate
def test_follower_accepts_grpc_transfer_with_metadata_token():
    """The bytes are derived from the message definitions."""

    async def scenario(run):
        old, target = run.cluster.leader, run.follower()

        async def call(token):
            reader, writer = await open_stream(run.load._env.net, target.ip, 8300)
            client, headers, body = h2.connection.H2Connection(), {}, b""
            client.initiate_connection()
            path = "/hashicorp.consul.internal.operator.OperatorService/TransferLeader"
            head = {":method": "POST", ":scheme": "http", ":authority": "dc1", ":path": path}
            client.send_headers(1, [*head.items(), ("content-type", "application/grpc"), ("x-consul-token", token)])
            client.send_data(1, bytes.fromhex("00 00000026 0a24") + target.agent.node_id.encode(), end_stream=True)
            writer.write(b"\x08" + client.data_to_send())
            while b"grpc-status" not in headers and (data := await reader.read(4096)):
                for event in client.receive_data(data):
                    headers.update(getattr(event, "headers", ()))
                    body += getattr(event, "data", b"")
            writer.close()
            return headers[b"grpc-status"], headers.get(b"grpc-message", body)

        assert await run.load.process.call(lambda: call("anonymous")) == (
            b"2",
            b"rpc error making call: Permission denied: anonymous token lacks permission 'operator:write'. "
            b"The anonymous token is used implicitly when a request does not specify a token.",
        )
        assert await run.load.process.call(lambda: call("root")) == (b"0", bytes.fromhex("00 00000002 0801"))
        assert await another_leader(run, old) is target

    run_example(scenario, acl=WITH_ACLS)
