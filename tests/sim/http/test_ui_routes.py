"""What the web interface reads beyond Consul's routes: the summary of health, and an hour of metrics."""

import asyncio
import json

import pytest

from pyconsul_agent.telemetry.recorder import Recorder
from pyconsul_agent.telemetry.registry import Interval
from tests.sim.acl_support import NODES, WEB
from tests.sim.alerts_support import in_office
from tests.sim.single import register, send, with_agents
from tests.support.acl_cluster import rule, simulate

SUMMARY = "/v1/internal/ui/health-summary"


def proxy(name, **overrides):
    proxy_config = {
        "DestinationServiceName": name,
        "Upstreams": [{"DestinationName": "db", "LocalBindPort": 1}],
        **overrides,
    }
    return {"Service": f"{name}-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy_config}


def test_instance_health_includes_sidecar_and_node_checks():
    async def scenario(run):
        async def failing():
            answer = await run.json("client1", SUMMARY)
            rows = {row["Name"]: row for row in answer["Services"]}
            checks_by_id = {
                instance["ID"]: [check["Name"] for check in instance["Checks"]] for instance in answer["Failing"]
            }
            return checks_by_id, rows, [check["Name"] for check in answer["NodeChecks"]]

        for name in ("web-1", "web-2"):
            await register(run, Service={"Service": "web", "ID": name})
        check = {"Name": "listens", "ServiceID": "web-proxy", "Status": "critical", "Output": "x" * 3000}
        await register(run, Service=proxy("web", DestinationServiceID="web-2"), Check=check)
        await register(run, Service=proxy("gone"))
        checks_by_id, rows, of_nodes = await failing()
        assert (checks_by_id, of_nodes) == ({"web-2": ["listens"], "web-proxy": ["listens"]}, [])
        assert (rows["web-proxy"]["SidecarOf"], "SidecarOf" in rows["gone-proxy"]) == ("web", False)
        assert (rows["web"]["Instances"], rows["web"]["Nodes"]) == (2, ["ext"])
        assert rows["web"]["Upstreams"] == [{"Name": "db", "Datacenter": "", "Type": "service"}]
        assert len((await run.json("client1", SUMMARY))["Failing"][0]["Checks"][0]["Output"]) == 1000

        await register(run, Check={"Name": "disk", "Status": "warning"})
        checks_by_id, _, of_nodes = await failing()
        assert (checks_by_id["web-1"], checks_by_id["web-2"], of_nodes) == ([], ["listens"], ["disk"])

    with_agents(scenario)


def test_node_without_services_wakes_summary_query():
    async def scenario(run):
        await register(run)
        await asyncio.sleep(10)
        index = (await run.ask("client1", "GET", SUMMARY)).headers["x-consul-index"]
        watch = asyncio.create_task(run.json("client1", f"{SUMMARY}?index={index}"))
        await asyncio.sleep(1)
        assert not watch.done()
        await register(run, Check={"Name": "up", "Status": "critical"})
        await asyncio.sleep(1)
        assert [check["Name"] for check in watch.result()["NodeChecks"]] == ["up"]

    with_agents(scenario)


@pytest.mark.heavy
def test_client_health_summary_waits_for_leader_only_once():
    async def scenario(office):
        survivor = next(node for node in office.servers if not node.is_leader)
        for node in office.servers:
            if node is not survivor:
                node.kill()
        await asyncio.sleep(60)
        started_at = office.now()
        summary = await office.ok(office.n5, "GET /v1/internal/ui/health-summary")
        assert {"db", "web"} <= {service["Name"] for service in summary["Services"]}
        assert office.now() - started_at < 14, "two waits of rpc_hold_timeout"

    in_office(scenario)


def test_ui_summary_and_history_routes_honor_token_permissions():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", {**WEB, "Check": {"Name": "up", "Status": "critical"}})
        for rules, expected in (
            (rule("key", "a", "read"), ([], 0, False, False)),
            (NODES + rule("service", "web", "read"), (["web"], 1, False, True)),
            (NODES + rule("service_prefix", "", "read") + rule("service", "web", "deny"), (["consul"], 1, False, True)),
            (NODES + rule("service_prefix", "", "read"), (["consul", "web"], 1, True, True)),
        ):
            secret = await api.token(rules)
            summary = await api.ok(f"GET {SUMMARY}", token=secret)
            names = [row["Name"] for row in summary["Services"]]
            assert (names, len(summary["NodeChecks"]), summary["SeesAllServices"], summary["SeesAllNodes"]) == expected
        for rules, expected in ((rule("agent_prefix", "", "read"), [200, 403]), ('operator = "read"', [403, 200])):
            secret = await api.token(rules)
            paths = [f"GET /v1/internal/ui/{source}-history" for source in ("agent", "leader")]
            assert [(await api.ask(path, token=secret)).status for path in paths] == expected

    simulate(scenario)


def test_summary_includes_write_permissions_and_default_intention():
    async def scenario(site):
        api = await site.server()
        for rules, expected in (
            (NODES + rule("key_prefix", "", "read"), []),
            (rule("key", "a", "write") + rule("service_prefix", "w", "write"), ["key", "service"]),
            (rule("query", "q", "write") + 'operator = "write"', ["query", "mesh"]),
        ):
            summary = await api.ok(f"GET {SUMMARY}", token=await api.token(rules))
            assert (summary["Writes"], summary["AllowsByDefault"]) == (expected, False)

    simulate(scenario)


@pytest.mark.gate
def test_permission_change_between_polls_wakes_next_poll():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        secret = await server.token(rule("service_prefix", "", "read"))
        await client.ok(f"GET {SUMMARY}", token=secret)
        await server.change(secret, rule("service", "web", "read"))
        first_reply = await client.ask(f"GET {SUMMARY}", token=secret)
        assert json.loads(first_reply.body)["SeesAllServices"]
        await asyncio.sleep(31)

        def after(answer):
            index, rights = answer.headers["x-consul-index"], answer.headers["x-pyconsul-rights"]
            return asyncio.create_task(client.ask(f"GET {SUMMARY}?index={index}&rights={rights}", token=secret))

        next_reply = await asyncio.wait_for(after(first_reply), 1)
        assert not json.loads(next_reply.body)["SeesAllServices"]
        assert next_reply.headers["x-consul-index"] == first_reply.headers["x-consul-index"]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(after(next_reply), 40)

    simulate(scenario)


def test_client_reports_own_lag_and_leader_commits():
    async def scenario(run):
        await asyncio.sleep(20)
        for _ in range(30):
            await send(run, "/v1/kv/a", 1)
        await asyncio.sleep(30)  # an interval is recorded up to 10 s after its end
        agent_history, leader_history = [
            await run.json("client1", f"/v1/internal/ui/{source}-history") for source in ("agent", "leader")
        ]
        assert (agent_history["Node"], leader_history["Node"], leader_history["Points"][-1]["Leader"]) == (
            "client1",
            "server1",
            "server1",
        )
        assert len(agent_history["Points"]) >= 4 and not any(point["Commits"] for point in agent_history["Points"])
        assert sum(point["Commits"] for point in leader_history["Points"]) >= 30
        times = [point["Time"] for point in leader_history["Points"]]
        assert times == list(range(times[0], times[-1] + 1, 10))

    with_agents(scenario)


def test_recorder_keeps_one_hour_of_peak_lag():
    recorder = Recorder("a", ("commit", ()))
    for start in (*range(0, 5000, 10), 4000):
        for lag in (start, 1):
            recorder.note_lag(lag)
        recorder.add(Interval(start), "a", 1)
        assert len(recorder.history().points) <= 360
    assert [(point.time, point.loop_lag_ms) for point in recorder.history().points] == [
        (start, start) for start in range(1400, 4001, 10)
    ]


def test_topology_resolves_redirects_and_keeps_other_upstreams():
    async def scenario(run):
        async def callers(name):
            topology = await run.json("client1", f"/v1/internal/ui/service-topology/{name}?kind=")
            return [row["Name"] for row in topology["Downstreams"]]

        for service in ({"Service": "web"}, proxy("web"), {"Service": "db"}, {"Service": "new-db"}):
            await register(run, Service=service)
        assert (await callers("db"), await callers("new-db")) == (["web"], [])
        await send(run, "/v1/config", {"Kind": "service-resolver", "Name": "db", "Redirect": {"Service": "new-db"}})
        assert (await callers("db"), await callers("new-db")) == ([], ["web"])

    with_agents(scenario)
