"""Checks of nodes without an agent, on whole agents in virtual time."""

import asyncio
import re
from itertools import combinations

import pytest

from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints import txn
from pyconsul_agent.state import health
from tests.sim.cluster_support import run_example
from tests.sim.single import register, send
from tests.support.acl_cluster import rule, simulate
from tests.support.check_target import TARGET, Target

"""For the takeover; the long form has 1,000."""
ON = {"external_checks": {"enabled": True}}
EXTERNAL = {"external-node": "true"}
ALL_RIGHTS = "".join(rule(f"{kind}_prefix", "", "write") for kind in ("key", "session", "node", "service"))


def http(name, interval="5s", **fields):
    return {"CheckID": name, "Definition": {"HTTP": f"http://{TARGET}/{name}", "Interval": interval, **fields}}


async def node_checks(run, node="ext"):
    return {row["CheckID"]: row for row in await run.json("server1", f"/v1/health/node/{node}")}


async def check_statuses(run):
    return {name: row["Status"] for name, row in (await node_checks(run)).items()}


def with_target(scenario, **flags):
    async def whole(run):
        async with Target(run.world) as target:
            await scenario(run, target)

    run_example(whole, **{"servers": 1, **ON, **flags})


def test_external_checks_are_off_by_default():
    async def scenario(run, target):
        await register(run, NodeMeta=EXTERNAL, Check=http("a"))
        await asyncio.sleep(30)
        assert not target.asked
        assert "external_checks" not in (await run.json("client1", "/v1/agent/self"))["Stats"]
        assert await run.json("server1", "/v1/session/list") == []
        row = (await attendance(run))["a"]
        assert (row["State"], row["Reason"]) == ("unattended", "no agent with external_checks is running")

    with_target(scenario, external_checks={})


def test_each_change_of_status_is_logged_once():
    async def scenario(run, target):
        lines = []
        run.cluster.log = lambda node, text: lines.append(text)
        closed = {"TCP": f"{TARGET}:81", "Interval": "5s"}
        checks = [
            http("up"),
            http("steady") | {"Status": "passing"},
            {"CheckID": "down", "Status": "passing", "Definition": closed},
            {"CheckID": "never", "Definition": closed},
        ]
        await register(run, NodeMeta=EXTERNAL, Checks=checks)
        await asyncio.sleep(30)
        changes = re.findall(r"Check is now (\w+).*node=ext check=(\w+)", "\n".join(lines))
        assert sorted(changes) == [("critical", "down"), ("critical", "never"), ("passing", "up")]

    with_target(scenario)


@pytest.mark.gate
def test_only_network_checks_run_on_external_nodes():
    async def scenario(run, target):
        script = {"ScriptArgs": ["true"], "Interval": "5s"}
        checks = [
            http("plain"),
            http("expects", Expect={"Status": [204]}),
            http("both", **script),
            {"CheckID": "open", "Definition": {"TCP": f"{TARGET}:80"}},
            {"CheckID": "shut", "Status": "passing", "Definition": {"TCP": f"{TARGET}:81", "Interval": "5s"}},
            {"CheckID": "script", "Status": "warning", "Definition": script},
            {"CheckID": "by hand", "Status": "warning"},
            {"CheckID": "grpc", "Status": "passing", "Definition": {"GRPC": f"{TARGET}:81", "Interval": "5s"}},
            {"CheckID": "h2ping", "Status": "passing", "Definition": {"H2PING": f"{TARGET}:81", "Interval": "5s"}},
            {"CheckID": "udp", "Definition": {"UDP": f"{TARGET}:81", "Timeout": "1s"}},
        ]
        await register(run, NodeMeta=EXTERNAL, Checks=checks)
        await register(run, Node="other", Check=http("unmarked"))
        await asyncio.sleep(15)
        assert await check_statuses(run) == {
            "plain": "passing", "expects": "critical", "both": "passing", "open": "passing", "shut": "critical",
            "script": "critical", "by hand": "warning", "grpc": "critical", "h2ping": "critical", "udp": "passing",
        }  # fmt: skip
        assert (await node_checks(run))["script"]["Output"].startswith(
            "Not run: a node without an agent supports only HTTP"
        )
        assert "connection refused" in (await node_checks(run))["grpc"]["Output"]
        assert (await node_checks(run))["expects"]["Output"].startswith("Expect.Status: wanted 204, got 200\n")
        assert (await node_checks(run))["expects"]["Definition"] == checks[1]["Definition"]
        assert set(target.asked) == {"/plain", "/expects", "/both"}
        shares = [(await run.json(name, "/v1/agent/self"))["Stats"]["external_checks"] for name in run.nodes]
        assert sorted(tuple(share.values()) for share in shares) == [("2", "0", "0"), ("2", "8", "1")]
        await register(run, NodeMeta={"external-node": "false"})
        await asyncio.sleep(20)
        since = run.world.loop.time()
        await asyncio.sleep(10)
        assert not target.askers(since)

    with_target(scenario, enable_script_checks=True)


async def attendance(run, query=""):
    return {row["CheckID"]: row for row in await run.json("server1", f"/v1/health/external{query}")}


@pytest.mark.heavy
def test_last_check_run_is_written_to_kv_once_per_minute():
    async def scenario(run, target):
        await register(run, NodeMeta=EXTERNAL, Checks=[http("a", "1s"), {"CheckID": "by hand"}])
        await register(run, Node="other", Check=http("unmarked"))
        await asyncio.sleep(20)
        (runner,) = [name for name, node in run.nodes.items() if target.askers(0) == {node.ip}]
        first, unmarked_report = (await attendance(run)).values()
        assert (first["State"], first["Reason"], first["Agent"], first["LastRunBy"]) == ("running", "", runner, runner)
        assert (unmarked_report["State"], unmarked_report["Agent"], unmarked_report["LastRun"]) == (
            "unattended",
            "",
            None,
        )
        assert "external-node" in unmarked_report["Reason"]
        assert list(await attendance(run, "?node=EXT")) == ["a"]
        assert list(await attendance(run, "?filter=State!=running")) == ["unmarked"]
        write_indexes = set()
        for _ in range(120):
            await asyncio.sleep(1)
            write_indexes.add(
                (await run.json("server1", f"/v1/kv/_external-checks/reports/{runner}"))[0]["ModifyIndex"]
            )
        assert len(write_indexes) == 3
        assert (await attendance(run))["a"]["LastRun"] > first["LastRun"]

    with_target(scenario)


@pytest.mark.gate
def test_status_is_written_immediately_and_output_deferred(monkeypatch):
    proposals, propose = [], txn.propose
    monkeypatch.setattr(txn, "propose", lambda *args, **kwargs: proposals.append(args) or propose(*args, **kwargs))

    async def scenario(run, target):
        await register(run, NodeMeta=EXTERNAL, Check=http("a"))
        await asyncio.sleep(85)
        assert len(proposals) == 1
        target.counts = True
        await asyncio.sleep(55)
        assert len(proposals) == 2
        target.status = 500
        await asyncio.sleep(6)
        assert await check_statuses(run) == {"a": "critical"}
        assert len(proposals) == 3

    with_target(scenario, check_update_interval="60s")


@pytest.mark.parametrize("gone", [{}, {"CheckID": "a"}, {"ServiceID": "db"}])
def test_result_does_not_revive_deregistered_check(gone):
    async def scenario(run, target):
        async def deregister():
            target.before_answer = None
            await register(run, Node="noise", Check={"CheckID": "n"})  # the agents pause before their next list
            await asyncio.sleep(0.1)
            assert await send(run, "/v1/catalog/deregister", {"Node": "ext", **gone}) == (200, "true")

        check = {**http("a", "1s"), "ServiceID": "db"}
        await register(run, NodeMeta=EXTERNAL, Service={"Service": "db"}, Check=check)
        await asyncio.sleep(15)
        target.status, target.before_answer = 500, deregister
        await asyncio.sleep(10)
        assert await node_checks(run) == {}
        nodes = [row["Node"] for row in await run.json("server1", "/v1/catalog/nodes")]
        assert ("ext" in nodes) == bool(gone)
        assert not target.askers(run.world.loop.time() - 5)

    with_target(scenario)


def test_changed_definition_replaces_old_one():
    async def scenario(run, target):
        await register(run, NodeMeta=EXTERNAL, Check=http("old"))
        await asyncio.sleep(15)
        await register(run, NodeMeta=EXTERNAL, Check={**http("new"), "CheckID": "old"})
        await asyncio.sleep(8)
        row = (await node_checks(run))["old"]
        assert (row["Status"], row["Output"]) == ("passing", f"HTTP GET http://{TARGET}/new: 200 X Output: 0")
        await register(run, NodeMeta=EXTERNAL, Check={**http("new"), "CheckID": "old"})  # which makes it critical
        await asyncio.sleep(3)
        assert await check_statuses(run) == {"old": "passing"}

    with_target(scenario)


@pytest.mark.gate
def test_partitioned_runner_stops_and_resumes():
    async def scenario(run, target):
        for number in range(10):
            await register(run, Node=f"n{number}", NodeMeta=EXTERNAL, Check=http(f"c{number}", "2s"))
        await asyncio.sleep(15)
        server, client, now = run.nodes["server1"], run.nodes["client1"], run.world.loop.time
        assert target.askers(now() - 3) == {server.ip, client.ip}
        run.world.network.cut(server.host, client.host)
        since = now()
        await asyncio.sleep(30)
        assert target.askers(since + 10.1) == {server.ip}
        assert [requests[-1][0] > now() - 3 for requests in target.asked.values()] == [True] * 10
        run.cluster.heal()
        await run.alive(within_s=90)
        await asyncio.sleep(20)
        assert target.askers(now() - 3) == {server.ip, client.ip}

    with_target(scenario)


@pytest.mark.gate
def test_runner_with_documented_permissions_updates_only_writable_checks():
    async def scenario(site):
        server = await site.server()
        rights = rule("key_prefix", "_external-checks/", "write") + rule("session", "client", "write")
        rights += rule("node", "ext", "write") + rule("service", "db", "write") + rule("service", "shown", "read")
        await site.client(server, external_checks={"enabled": True, "token": await server.token(rights)})
        async with Target(site.world) as target:
            for name in ("db", "shown", "hidden"):
                check = {**http(name, "1s", DeregisterCriticalServiceAfter="30s"), "ServiceID": name}
                row = {"Node": "ext", "Address": TARGET, "NodeMeta": EXTERNAL, "Service": {"Service": name}}
                await server.ok("PUT /v1/catalog/register", {**row, "Checks": [check, http("node")]})

            async def after(seconds):
                await asyncio.sleep(seconds)
                return {row["CheckID"]: row["Status"] for row in await server.ok("GET /v1/health/node/ext")}

            unchanged = {"shown": "critical", "hidden": "critical"}
            assert await after(15) == {"db": "passing", "node": "passing", **unchanged}
            target.status = 500
            assert await after(25) == {"db": "critical", "node": "critical", **unchanged}
            assert await after(10) == {"node": "critical", **unchanged}
            assert "db" not in await server.ok("GET /v1/catalog/services")
        (warning,) = [line for line in site.log if "Cannot write the result" in line]
        assert "check=shown" in warning and "Permission denied" in warning

    simulate(scenario)


@pytest.mark.gate
def test_inaccessible_check_turns_critical_with_reason():
    async def scenario(site):
        server = await site.server()
        rights = rule("key_prefix", "_external-checks/", "write") + rule("session", "client", "write")
        rights += rule("node", "ext", "write") + rule("service", "db", "write") + rule("service", "shown", "read")
        await site.client(server, external_checks={"enabled": True, "token": await server.token(rights)})
        async with Target(site.world):
            for name in ("db", "shown", "hidden"):
                row = {"Node": "ext", "Address": TARGET, "NodeMeta": EXTERNAL, "Service": {"Service": name}}
                check = {**http(name), "ServiceID": name, "Status": "passing"}
                await server.ok("PUT /v1/catalog/register", {**row, "Check": check})
            await asyncio.sleep(90)
            db, hidden, shown = await server.ok("GET /v1/health/node/ext")
            assert [row["Status"] for row in (db, hidden, shown)] == ["passing", "critical", "critical"]
            assert "may lack read access" in hidden["Output"] and "needs write" in shown["Output"]
            reader = await server.token(rule("node", "ext", "read") + rule("service", "db", "read"))
            assert [row["CheckID"] for row in await server.ok("GET /v1/health/external", token=reader)] == ["db"]

    simulate(scenario)


def test_checks_turn_critical_when_runner_token_lacks_permissions():
    async def scenario(site):
        server = await site.server(external_checks={"enabled": True, "token": "anonymous"})
        check = {**http("a"), "Status": "passing"}
        await server.ok(
            "PUT /v1/catalog/register", {"Node": "ext", "Address": TARGET, "NodeMeta": EXTERNAL, "Check": check}
        )
        await asyncio.sleep(90)
        (row,) = await server.ok("GET /v1/health/node/ext")
        assert (row["Status"], row["Output"]) == ("critical", "Not run: no agent with external_checks is running")

    simulate(scenario)


@pytest.mark.gate
def test_checks_turn_critical_after_last_runner_is_gone():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, external_checks={"enabled": True, "token": await server.token(ALL_RIGHTS)})
        check = {**http("a"), "Status": "passing"}
        registration = {"Node": "ext", "Address": TARGET, "NodeMeta": EXTERNAL, "Check": check}
        async with Target(site.world):
            await server.ok("PUT /v1/catalog/register", registration)
            await asyncio.sleep(20)
            client.node.kill()
            await asyncio.sleep(55)
            assert (await server.ok("GET /v1/health/node/ext"))[0]["Status"] == "passing"
            await asyncio.sleep(45)
        (row,) = await server.ok("GET /v1/health/external")
        assert (row["Status"], row["State"], row["Agent"], row["LastRunBy"]) == ("critical", "unattended", "", "client")
        await server.ok("DELETE /v1/kv/_external-checks/?recurse")
        await server.ok("PUT /v1/catalog/register", registration)
        await asyncio.sleep(90)
        assert (await server.ok("GET /v1/health/node/ext"))[0]["Status"] == "passing"

    simulate(scenario)


@pytest.mark.gate
def test_active_runner_deletes_report_of_departed_one(monkeypatch):
    async def scenario(run, target):
        async def reports():
            return [
                key.rpartition("/")[2] for key in await run.json("server1", "/v1/kv/_external-checks/reports/?keys")
            ]

        await asyncio.sleep(15)
        run.nodes["client1"].kill()
        await asyncio.sleep(55)
        assert await reports() == ["client1", "server1"]
        await asyncio.sleep(60)
        assert await reports() == ["server1"]

    monkeypatch.setattr("pyconsul_agent.server.leader.external_checks.REPORT_KEPT_S", 60)
    with_target(scenario)


@pytest.mark.gate
def test_node_probe_check_exists_only_while_requested():
    async def scenario(run, target):
        probe_meta = {**EXTERNAL, "external-probe": "true"}
        for port in (80, 81):  # a refusal is an answer too
            await register(
                run, Node=f"n{port}", Address=TARGET, NodeMeta=probe_meta, Service={"Service": "db", "Port": port}
            )
        await asyncio.sleep(15)
        assert len(await run.json("server1", "/v1/health/service/db?passing")) == 2
        assert [row["State"] for row in await run.json("server1", "/v1/health/external")] == ["running"] * 2
        for node in run.nodes.values():
            run.world.network.cut(node.host, run.world.host(TARGET))
        await asyncio.sleep(25)
        assert await run.json("server1", "/v1/health/service/db?passing") == []
        assert "no response on TCP 80 or" in (await node_checks(run, "n80"))["externalNodeHealth"]["Output"]
        await register(run, Node="n80", Address=TARGET, NodeMeta=EXTERNAL)
        await asyncio.sleep(20)
        assert (await node_checks(run, "n80"), list(await node_checks(run, "n81"))) == ({}, ["externalNodeHealth"])

    with_target(scenario)


def test_thresholds_are_global_and_rejected_per_check():
    async def scenario(run, target):
        async def runs_until(status):
            before = len(target.asked["/a"])
            while await check_statuses(run) != {"a": status}:
                await asyncio.sleep(0.5)
            return len(target.asked["/a"]) - before

        await register(run, NodeMeta=EXTERNAL, Check=http("a"))
        assert await runs_until("passing") == 1
        target.status = 500
        assert await runs_until("critical") == 3
        target.status = 200
        assert await runs_until("passing") == 2
        with_threshold = {"Address": TARGET, "Check": http("b", FailuresBeforeCritical=3)}
        status, text = await send(run, "/v1/catalog/register", {"Node": "ext", **with_threshold})
        assert status == 500 and "cannot store thresholds" in text
        assert await send(run, "/v1/catalog/register", {"Node": "unmarked", **with_threshold}) == (200, "true")
        assert (await node_checks(run, "unmarked"))["b"]["Definition"] == http("b")["Definition"]

    with_target(scenario, external_checks={"enabled": True, "success_before_passing": 2, "failures_before_critical": 3})


@pytest.mark.parametrize("enabled", [True, False])
def test_write_preserves_external_node_markers(enabled):
    async def scenario(run, target):
        marks, node = {**EXTERNAL, "external-probe": "true"}, {"Node": "ext", "Address": TARGET}
        await asyncio.sleep(5)
        for path, body in (
            ("/v1/catalog/register", {**node, "NodeMeta": {"rack": "1"}}),
            ("/v1/txn", [{"Node": {"Verb": "set", "Node": {**node, "Meta": {"rack": "1"}}}}]),
        ):
            await register(run, NodeMeta={**marks, "old": "1"})
            assert (await send(run, path, body))[0] == 200
            meta = (await run.json("server1", "/v1/catalog/node/ext"))["Node"]["Meta"]
            assert meta == {"rack": "1", **(marks if enabled else {})}

    with_target(scenario, external_checks={"enabled": enabled})


def test_udp_check_is_rejected_if_catalog_drops_address(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # without our tag, it counts as Consul

    async def scenario(run, target):
        await asyncio.sleep(5)
        check = {"CheckID": "a", "Definition": {"UDP": f"{TARGET}:53"}}
        body = {"Node": "ext", "Address": TARGET, "NodeMeta": EXTERNAL, "Check": check}
        status, text = await send(run, "/v1/catalog/register", body)
        assert status == 500 and "udp" in text and "Consul" in text

    with_target(scenario, present_version="1.10.11")


@pytest.mark.gate
@pytest.mark.parametrize("restarts", [False, True])
def test_check_stripped_by_consul_leader_is_not_written_back(monkeypatch, restarts):
    async def scenario(run, target):
        await register(run, NodeMeta=EXTERNAL, Check=http("a", Expect={"Status": [204]}))
        await asyncio.sleep(20)
        (runner,) = [node for node in run.nodes.values() if target.askers(0) == {node.ip}]
        in_state = health.checks_in_state

        def without_expect(*args):
            index, checks = yield from in_state(*args)
            return index, [replace(row, definition=replace(row.definition, expect=None)) for row in checks]

        monkeypatch.setattr(health, "checks_in_state", without_expect)
        monkeypatch.setattr(VersionGate, "own_refusal", lambda gate, what: "a server is Consul")
        if restarts:
            runner.kill()
            runner.start()
        await asyncio.sleep(100)
        row = (await node_checks(run))["a"]
        assert (row["Status"], row["Definition"]["Expect"]) == ("critical", {"Status": [204]})
        assert "a Consul server" in (await attendance(run))["a"]["Reason"]

    with_target(scenario)


@pytest.mark.gate
def test_missing_permissions_are_logged():
    async def scenario(site):
        server = await site.server()
        await site.client(server, external_checks={"enabled": True, "token": await server.token("")})
        await asyncio.sleep(60)
        (warning,) = [line for line in site.log if "Cannot participate in running external checks" in line]
        assert "Permission denied" in warning

    simulate(scenario)


@pytest.mark.gate
def test_runner_logs_once_when_no_external_nodes_are_visible():
    async def scenario(site):
        server = await site.server()
        rights = rule("key_prefix", "_external-checks/", "write") + rule("session", "client", "write")
        row = {"Node": "ext", "Address": TARGET, "NodeMeta": EXTERNAL, "Check": http("node")}
        await server.ok("PUT /v1/catalog/register", row)
        await site.client(server, external_checks={"enabled": True, "token": await server.token(rights)})
        await asyncio.sleep(60)
        assert sum("or the token is not allowed to read them" in line for line in site.log) == 1

    simulate(scenario)


def measure_takeover(checks, *, victim, power_loss):
    """Kill and restart one of three servers. The seconds until every check ran again, and for which two ran one."""
    durations = []

    async def scenario(run, target):
        for number in range(checks // 4):
            definitions = [http(f"{number}-{check_number}", "10s") for check_number in range(4)]
            await register(run, Node=f"n{number}", NodeMeta=EXTERNAL, Checks=definitions)
        await asyncio.sleep(20)
        assert len(target.askers(run.world.loop.time() - 11)) == 3
        dead = run.cluster.leader if victim == "leader" else run.follower()
        dead.kill(power_loss=power_loss)
        killed_at, target.status = run.world.loop.time(), 429
        await asyncio.sleep(32)
        alive = next(node.name for node in run.cluster.servers if node is not dead)
        assert len(await run.json(alive, "/v1/health/state/warning")) == checks
        idle = max(
            next(requested_at for requested_at, _ in requests if requested_at > killed_at) - killed_at
            for requests in target.asked.values()
        )
        dead.start()
        await run.alive(*(node.name for node in run.cluster.servers), within_s=60)
        await asyncio.sleep(30)
        assert len(target.askers(run.world.loop.time() - 11)) == 3
        durations.extend((idle, max(map(shared_s, target.asked.values()))))

    async def whole(run):
        await run.nodes["client1"].leave()
        async with Target(run.world) as target:
            await scenario(run, target)

    run_example(whole, **ON)
    return durations


def shared_s(requests):
    """The longest time in which two agents both kept asking for a check, each every 10 s."""
    spans, latest = [], {}
    for requested_at, ip in requests:
        if ip not in latest or requested_at - latest[ip][1] > 11:
            latest[ip] = [requested_at, requested_at]
            spans.append(latest[ip])
        latest[ip][1] = requested_at
    return max([0, *(min(span[1], other[1]) - other[0] for span, other in combinations(spans, 2))])


@pytest.mark.heavy
@pytest.mark.parametrize(("victim", "power_loss"), [("follower", False), ("leader", True)])
@pytest.mark.parametrize("checks", [48, pytest.param(1000, marks=pytest.mark.long)])
def test_checks_fail_over_to_one_agent_within_30s(checks, victim, power_loss):
    idle_s, twice_s = measure_takeover(checks, victim=victim, power_loss=power_loss)
    print(f"{checks} checks, the {victim} dies: all ran again after {idle_s:.1f} s, one by two for {twice_s:.1f} s")
    assert idle_s < 30 and twice_s < 5
