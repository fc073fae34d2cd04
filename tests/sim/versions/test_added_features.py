"""Features that Consul 1.10 lacks, also while one of its servers is in the cluster. In virtual time."""

import asyncio
import json

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.endpoints.operator import RaftOperator
from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService
from pyconsul_agent.structs.methods import CATALOG_REGISTER, OPERATOR_RAFT_TRANSFER_LEADER, TXN_APPLY
from pyconsul_agent.structs.requests import RegisterRequest, TxnRequest
from pyconsul_agent.structs.txn import TxnOp, TxnServiceOp
from tests.sim.cluster_support import another_leader, run_example
from tests.sim.single import register, send, with_agents

ENTRY = "/v1/config/service-defaults/web"
LOCALITY = {"Name": "web", "Locality": {"Region": "r"}}
ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root", "agent": "root"}}


def test_agent_never_silently_ignores_newer_query_parameters():
    async def scenario(run):
        for name in ("web", "db"):
            await register(run, Service={"Service": name})
        assert await run.json("client1", "/v1/catalog/services?filter=ServiceName==web") == {"web": []}
        await send(run, "/v1/config", {"Kind": "service-defaults", "Name": "web"})
        assert await send(run, f"{ENTRY}?cas=1", method="DELETE", node="client1") == (200, "false")
        assert await run.json("client1", "/v1/health/service/web?peer=other") == []
        for node in run.nodes:
            for query, status in (("datacenter=elsewhere", 500), ("partition=other", 400), ("sameness-group=g", 400)):
                assert (await send(run, f"/v1/kv/k?{query}", "v", node=node))[0] == status, query
            assert await run.json(node, "/v1/catalog/nodes?peer=other") == []
            assert (await send(run, "/v1/session/list?peer=other", method="GET", node=node))[0] == 400
        assert (await send(run, "/v1/kv/k", method="GET"))[0] == 404
        assert await send(run, "/v1/kv/k?partition=default", "v") == (200, "true")

    with_agents(scenario)


@pytest.mark.gate
def test_newer_features_are_rejected_until_old_consul_server_leaves(monkeypatch):
    async def scenario(run):
        await send(run, "/v1/config", {"Kind": "service-defaults", "Name": "web"})
        monkeypatch.setattr("pyconsul_agent.version.CONSUL_REVISION", "abc")  # as in the build tag of Consul
        monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # which has no tag of ours
        old = run.cluster.add("old", "10.0.0.31", server=True, retry_join=["10.0.0.11"], present_version="1.10.11")
        old.start()
        await asyncio.sleep(15)
        query = {"Name": "q", "Service": {"Service": "web", "Failover": {"Targets": [{"Datacenter": "dc2"}]}}}
        requests = [
            ("PUT", "/v1/agent/service/register", LOCALITY),
            ("DELETE", f"{ENTRY}?cas=1", None),
            ("GET", "/v1/catalog/services?filter=ServiceName==web", None),
            ("POST", "/v1/query", query),
            ("PUT", "/v1/txn", [{"KV": {"Verb": verb, "Key": "k"}} for verb in ("get-or-empty", "set")]),
        ]
        for method, path, body in requests:
            status, text = await send(run, path, body, method=method, node="client1")
            assert status >= 400 and "not supported by server old, which is Consul 1.10.11" in text, path
        assert await old.leave()
        await asyncio.sleep(15)
        for method, path, body in requests:
            assert (await send(run, path, body, method=method, node="client1"))[0] == 200, path

    with_agents(scenario)


def test_token_may_live_for_a_month_and_a_client_lists_keys():
    async def scenario(run):
        assert (await send(run, "/v1/acl/token?token=root", {"ExpirationTTL": "720h"}))[0] == 200
        assert (await send(run, "/v1/operator/keyring?token=root", method="GET", node="client1"))[0] == 200

    with_agents(scenario, acl=ACLS, encrypt="pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=")


@pytest.mark.gate
def test_force_leave_wan_affects_only_wan_pool():
    async def scenario(run):
        path = "/v1/agent/force-leave/"
        assert "No node found" in (await send(run, f"{path}client1?wan"))[1]
        assert "Must be a server" in (await send(run, f"{path}server1.dc1?wan", node="client1"))[1]
        remote_server = run.cluster.add("far", "10.0.0.31", server=True, datacenter="dc2", retry_join_wan=["10.0.0.11"])
        remote_server.start()
        await asyncio.sleep(5)
        await remote_server.stop()
        await asyncio.sleep(120)
        assert await send(run, f"{path}far.dc2?wan") == (200, "")
        assert {
            member["Name"]: member["Status"] for member in await run.json("server1", "/v1/agent/members?wan=1")
        } == {
            "server1.dc1": 1,
            "far.dc2": 3,
        }

    with_agents(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("asked", ["client1", "follower"])
def test_leader_transfer_falls_back_to_grpc(monkeypatch, asked):
    transfer, tokens = RaftOperator.transfer_leader, []

    async def unknown_at_first(self, request):
        tokens.append(request.token)
        if len(tokens) == 1:
            raise RPCError(f"rpc: can't find method {OPERATOR_RAFT_TRANSFER_LEADER.name}")
        return await transfer(self, request)

    async def scenario(run):
        old, node = run.cluster.leader, run.follower().name if asked == "follower" else asked
        status, text = await send(run, "/v1/operator/raft/transfer-leader?token=t", method="POST", node=node)
        assert (status, json.loads(text), tokens) == (200, {"Success": True}, ["t", "t"])
        await another_leader(run, old)

    monkeypatch.setattr(RaftOperator, "transfer_leader", unknown_at_first)
    run_example(scenario)


def test_agents_strips_only_leading_bad_request_prefix():
    async def scenario(run):
        assert await send(run, "/v1/discovery-chain/", method="GET") == (400, "Missing chain name")
        assert 'ID "Bad request: x"' in (await send(run, "/v1/agent/check/pass/Bad%20request:%20x"))[1]

    with_agents(scenario)


def test_server_formats_errors_for_consul_agents():
    async def scenario(run):
        client, text = run.nodes["client1"], "Port or SocketPath must be set for a connect-proxy"
        proxy = NodeService(service="p", kind="connect-proxy", proxy=ConnectProxyConfig(destination_service_name="db"))
        registration = RegisterRequest(datacenter="dc1", node="n", address="10.9.0.1", service=proxy)
        with pytest.raises(RPCError, match=text):
            await client.process.call(lambda: client.agent.delegate.call(CATALOG_REGISTER, registration))
        request = TxnRequest(datacenter="dc1", ops=(TxnOp(service=TxnServiceOp(verb="set", node="n", service=proxy)),))
        reply = await client.process.call(lambda: client.agent.delegate.call(TXN_APPLY, request))
        assert text in reply.errors[0].what

    with_agents(scenario)
