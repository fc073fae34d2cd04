"""The reported version, and behavior that came after Consul 1.10, on whole agents in virtual time."""

import asyncio
import json
from ipaddress import ip_address
from urllib.parse import quote

import pytest

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.wire.dns import NXDOMAIN
from tests.sim.cluster_support import run_example
from tests.sim.dns_support import DNS_PORT, query_dns
from tests.sim.single import register, send, with_agents
from tests.unit.app.unsupported_support import make_options


@pytest.mark.gate
@pytest.mark.parametrize(
    ("given", "shown"), [("", "1.22.0"), ("1.10.11", "1.10.11"), ("1.16.4", "1.16.4"), ("1.22", "1.22.0")]
)
def test_clients_and_members_see_the_reported_version(given, shown):
    async def scenario(run):
        agent_info = json.loads((await run.ask("client1", "GET", "/v1/agent/self")).body)
        assert (
            agent_info["Config"]["Version"]
            == agent_info["DebugConfig"]["Version"]
            == agent_info["Stats"]["build"]["version"]
            == shown
        )
        members = json.loads((await run.ask("client1", "GET", "/v1/agent/members")).body)
        assert {member["Tags"]["build"] for member in members} == {f"{shown}:"}

    run_example(scenario, seed=1, present_version=given)


def test_unsupported_version_error_lists_choices():
    with pytest.raises(ConfigError, match=r"present_version cannot be '1.9'. Must be one of 1.10.11, 1.16.4, 1.22"):
        make_options(present_version="1.9")


def test_agents_return_404_for_unknown_check_or_service():
    async def scenario(run):
        for path in ("check/pass", "check/deregister", "service/deregister"):
            assert (await send(run, f"/v1/agent/{path}/x"))[0] == (404), path
        orphan = {"Name": "x", "TTL": "1m", "ServiceID": "x"}
        assert (await send(run, "/v1/agent/check/register", orphan))[0] == (404)
        await send(run, "/v1/agent/check/register", {"Name": "x", "TTL": "1m"})
        assert await send(run, "/v1/agent/check/pass/x") == await send(run, "/v1/agent/check/deregister/x") == (200, "")

    with_agents(scenario)


def test_agents_allow_longer_txn_and_get_or_empty():
    async def scenario(run):
        max_ops, write = (128), {"KV": {"Verb": "set", "Key": "k", "Value": "dg=="}}
        assert [(await send(run, "/v1/txn", [write] * count))[0] for count in (max_ops, max_ops + 1)] == [200, 413]
        read_ops = [{"KV": {"Verb": "get-or-empty", "Key": key}} for key in ("k", "none")]
        for operations in (read_ops, [*read_ops, write]):
            reply = json.loads((await send(run, "/v1/txn", operations, node="client1"))[1])
            actual = [(result["KV"]["Key"], result["KV"]["Value"]) for result in reply["Results"][:2]]
            assert actual == [("k", "dg=="), ("none", None)]

    with_agents(scenario)


def test_agents_accept_datacenter_parameter():
    async def scenario(run):
        answer = await run.ask("server1", "GET", "/v1/catalog/nodes?datacenter=far")
        assert b"No path to datacenter" in answer.body
        response = await run.ask("server1", "GET", "/v1/catalog/nodes?datacenter=far&dc=dc1")
        assert response.status == (500)

    with_agents(scenario)


def test_agents_filter_service_list():
    async def scenario(run):
        await register(run, Service={"Service": "web", "Tags": ["metrics"]})
        await register(run, Service={"ID": "web2", "Service": "web", "Tags": ["other"]})
        path = "/v1/catalog/services?stale=&wait=120000ms&filter=" + quote('"metrics" in ServiceTags')
        first = await run.ask("client1", "GET", path)
        assert json.loads(first.body) == ({"web": ["metrics"]})
        watch = asyncio.create_task(run.json("client1", f"{path}&index={first.headers['x-consul-index']}"))
        await register(run, Service={"Service": "db", "Tags": ["metrics"]})
        assert set(await watch) == ({"db", "web"})
        assert (await run.ask("client1", "GET", "/v1/catalog/services?filter=Bogus==1")).status == (500)

    with_agents(scenario)


def test_agents_add_dns_names_and_use_queried_domain():
    async def scenario(run):
        await register(run, Service={"Service": "web", "Port": 80, "Connect": {"Native": True}})
        await send(run, "/v1/query", {"Name": "q", "Service": {"Service": "web"}}, method="POST")
        names = {
            "_q._tcp.query": "10.9.0.1",
            "web.service.dc1.dc": "10.9.0.1",
            "ext.node.dc1.dc": "10.9.0.1",
            "web.virtual": "240.0.0.1",
        }
        for name, address in names.items():
            actual = [
                str(ip_address(record.data[0]))
                for record in (await query_dns(run, "client1", f"{name}.consul.")).answers
            ]
            assert actual == ([address]), name
        without = await query_dns(run, "client1", "consul.virtual.consul.")
        assert (without.rcode, len(without.answers)) == (0, 0)
        assert not (await query_dns(run, "client1", "web.virtual.peer1.consul.")).answers
        for name in ("web.service.far.dc", "web.service.dc1.dc1.dc", "far.dc"):
            assert (await query_dns(run, "client1", f"{name}.consul.")).rcode == NXDOMAIN, name
        assert not (await query_dns(run, "client1", "web.virtual.consul.", "AAAA")).answers
        for queried_domain in ("test.", "consul.") * 3:  # later replies of a server are prepared ones
            domain = queried_domain
            reply = await query_dns(run, "server1", f"web.service.{queried_domain}", "SRV")
            assert reply.answers[0].data[1] == reply.additional[0].name == f"ext.node.dc1.{domain}"
            assert (await query_dns(run, "server1", queried_domain, "NS")).answers[0].data == (
                f"server1.node.dc1.{domain}",
            )
            assert (await query_dns(run, "server1", f"0a090001.addr.{queried_domain}")).answers[
                0
            ].name == f"0a090001.addr.{domain}"

    with_agents(scenario, ports={"dns": DNS_PORT}, alt_domain="test", connect={"enabled": True})


def test_agents_support_config_entry_cas_delete():
    async def scenario(run):
        path = "/v1/config/service-defaults/web"
        await send(run, "/v1/config", {"Kind": "service-defaults", "Name": "web"})
        index = (await run.json("client1", path))["ModifyIndex"]
        for cas, expected in ((index + 1, ("false", 200)), (index, ("true", 404))):
            _, text = await send(run, f"{path}?cas={cas}", node="client1", method="DELETE")
            assert (text, (await run.ask("client1", "GET", path)).status) == (expected)

    with_agents(scenario)


def test_http_edge_cases_match_consul():
    async def scenario(run):
        for family in ("catalog", "health"):
            assert len(await run.json("client1", f"/v1/{family}/service/consul?peer=p")) == (0)
        assert await run.json("client1", "/v1/catalog/gateway-services/x") == ([])
        assert "x-consul-index" in (await run.ask("client1", "GET", "/v1/coordinate/node/x")).headers
        assert (await run.ask("client1", "GET", "/v1/agent/metrics?format=prometheus")).status == (200)

    with_agents(scenario)


def test_agent_names_its_version_in_node_metadata():
    async def scenario(run):
        await run.offer("client1", "web", 80)  # this syncs the node
        node = (await run.json("client1", "/v1/catalog/node/client1"))["Node"]
        assert node["Meta"]["consul-version"] == "1.22.0"

    with_agents(scenario)
