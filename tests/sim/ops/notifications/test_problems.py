"""What disappears is a problem until someone says that it was meant to go, and one cause is one incident."""

import asyncio
from itertools import pairwise

import pytest

from pyconsul_agent.errors import StorageError
from pyconsul_agent.ops.monitoring.notifications.incidents import FILE_NAME
from pyconsul_agent.ops.monitoring.notifications.last_message import RESOLVE_AFTER_S
from pyconsul_agent.ops.monitoring.problems.expected import CRASH_LOOP_RUNS, STABLE_RUN_S
from pyconsul_agent.server.metadata_tables import MACHINES, SERVER_COUNT
from tests.sim.alerts_support import HEARTBEAT_INTERVAL_S, URL, in_office, on_one_server
from tests.sim.enrollment_support import DATA_DIR, ROUTES, simulate
from tests.support import acl_cluster
from tests.support.acl_cluster import API

LEFT_WITH_DB = ("critical", "Node n4 has left the cluster. No healthy instance is left of db.")


@pytest.mark.heavy
def test_departed_machine_is_reported_across_restarts_until_retired():
    async def scenario(office):
        site = office.site
        await office.n4.leave()
        await office.until_sent(1)
        assert await office.problems() == [LEFT_WITH_DB]
        assert office.messages[0]["Services"] == ["db", "web"]
        assert "`pyconsul notify dismiss db`" in office.messages[0]["Details"][-1]
        recovery_token = site.read(office.n5, "recovery.token").strip()
        full_reply = await API(site.env.net, office.n5).ok("GET /v1/status/problems", token=recovery_token)
        assert [problem["Summary"] for problem in full_reply["Problems"]] == [LEFT_WITH_DB[1]]
        policy = await site.ok("PUT /v1/acl/policy", {"Name": "agent", "Rules": 'agent "n5" { policy = "read" }'})
        limited_token = (await site.ok("PUT /v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}))["SecretID"]
        assert (await API(site.env.net, office.n5).ask("GET /v1/status/problems", token=limited_token)).status == 403
        rules = policy["Rules"] + '\nnode "n5" { policy = "read" }'
        await site.ok(f"PUT /v1/acl/policy/{policy['ID']}", {"Name": "agent", "Rules": rules})
        await asyncio.sleep(1)
        filtered_reply = await API(site.env.net, office.n5).ok("GET /v1/status/problems", token=limited_token)
        assert filtered_reply == {"Problems": [], "Hidden": 1}
        dismissal = "PUT /v1/operator/notifications/dismiss?service=db"
        assert (await site.said(dismissal, token=limited_token))[0] == 403

        for node in office.servers:
            node.kill(power_loss=True)
            node.start()
        await site.serving(*office.servers, office.n5)
        await asyncio.sleep(20)
        assert await office.problems() == [LEFT_WITH_DB]
        gauges = (await site.ok("GET /v1/agent/metrics"))["Gauges"]
        down = [(gauge["Labels"], gauge["Value"]) for gauge in gauges if gauge["Name"].endswith("service_down")]
        assert down == [({"service": "db"}, 1)]

        await site.ok(dismissal, at=office.n5)
        assert await office.problems(site.cluster.leader) == [("warning", "Node n4 has left the cluster.")]
        for node in (*office.servers, office.n5):
            assert await site.said(dismissal, at=node) == (404, 'the service "db" is not reported as missing')
        await site.ok(f"POST {ROUTES}retirement", {"Subject": "n4"})
        await office.until_sent(2)
        assert await office.problems() == []
        assert office.sent() == [("firing", "node", "n4"), ("resolved", "node", "n4")]

    in_office(scenario, after="15s")


@pytest.mark.heavy
def test_restarting_service_without_checks_opens_one_incident():
    async def scenario(office):
        for gap_s in (15, 15, 30, 60):
            await office.register(office.n5, "checkout")
            await asyncio.sleep(3)
            await office.deregister(office.n5, "checkout")
            await asyncio.sleep(gap_s)
        await office.register(office.n5, "checkout")
        await asyncio.sleep(25)
        assert office.sent() == [("firing", "service", "checkout")]
        assert "keeps appearing and disappearing" in office.messages[0]["Summary"]
        await office.until_sent(2, within_s=20)

    in_office(scenario, after="5s")


@pytest.mark.heavy
def test_incident_keeps_its_id_after_receiver_is_edited():
    async def scenario(office):
        office.response = "429 Too Many Requests\r\nRetry-After: 20"
        await office.set(office.n4, "web", "fail")
        await office.site.cluster.until("an attempt", lambda: office.heads, 20)
        office.response = "200 OK"
        await office.until_sent(1)
        assert office.heads[1][0] - office.heads[0][0] >= 20

        edited_receiver = {
            "name": "pager",
            "url": f"{URL}/new",
            "after": "5s",
            "headers": {"Authorization": "Bearer s3cr3t"},
        }
        office.site.secrets.add("s3cr3t")
        for node in office.servers:
            node.flags["notifications"] = [{**edited_receiver, "services": ["web"]}]
            await office.ok(node, "PUT /v1/agent/reload")
        await office.set(office.n5, "web", "fail")
        await office.until_sent(2)
        first, second = office.messages
        assert (second["Incident"], second["Summary"]) == (
            first["Incident"],
            "Service web is failing on 2 of 2 instances.",
        )
        assert second["ID"] != first["ID"]
        assert "\r\nAuthorization: Bearer s3cr3t\r\n" in office.heads[-1][1]

        follower = next(node for node in office.servers if not node.is_leader)
        follower.flags["notifications"] = []
        await office.ok(follower, "PUT /v1/agent/reload")
        await asyncio.sleep(25)
        findings = (await office.ok(office.n5, "GET /v1/status/diagnosis"))["Findings"]
        assert [(finding["Kind"], finding["Node"]) for finding in findings] == [("notifications-differ", follower.name)]
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)  # the heartbeat paused while the first message was refused
        assert {round(after - before) for before, after in pairwise(office.heartbeats[-3:])} <= {
            HEARTBEAT_INTERVAL_S,
            HEARTBEAT_INTERVAL_S + 1,
        }

    in_office(scenario, name="pager", after="5s", severity="critical")


@pytest.mark.long
def test_leader_reports_isolated_server_as_one_incident():
    async def scenario(office):
        follower = next(node for node in office.servers if not node.is_leader)
        office.site.cluster.isolate(follower)
        await asyncio.sleep(150)
        by_leader = [message for message in office.messages if message["Sender"] != follower.name]
        assert [(message["Kind"], message["Name"]) for message in by_leader] == [("node", follower.name)]

    in_office(scenario)


@pytest.mark.long
def test_crash_looping_server_notifies_once_and_resolves_when_stable():
    async def scenario(office):
        follower = next(node for node in office.servers if not node.is_leader)
        for _ in range(4):
            follower.agent._fatal(StorageError("input/output error"))
            await asyncio.sleep(5)
            follower.start()
            await asyncio.sleep(3)
        await asyncio.sleep(RESOLVE_AFTER_S + 5)
        firing, resolution = (message for message in office.messages if message["Name"] == "fatal-error")
        assert firing["Summary"].endswith(f"{follower.name} has stopped because of a fatal error: input/output error")
        assert (resolution["Incident"], resolution["Status"]) == (firing["Incident"], "resolved")
        office.site.cluster.bug_log_lines.clear()

    in_office(scenario)


@pytest.mark.heavy
def test_failed_machine_is_still_reported_after_force_leave():
    async def scenario(office):
        office.n4.kill()
        await office.until_sent(1)
        await office.site.ok("PUT /v1/agent/force-leave/n4")
        await asyncio.sleep(5)
        assert "db" not in await office.site.ok("GET /v1/catalog/services")
        assert await office.problems() == [("critical", "Node n4 has failed. No healthy instance is left of db.")]

    in_office(scenario, after="5s")


@pytest.mark.heavy
def test_node_incident_resolves_only_after_service_incident_opens():
    async def scenario(office):
        office.n4.kill()
        await office.until_sent(1)
        office.n4.start()
        await office.site.serving(office.n4)
        await office.set(office.n4, "db", "fail")
        await office.until_sent(3)
        assert office.sent() == [("firing", "node", "n4"), ("firing", "service", "db"), ("resolved", "node", "n4")]

    in_office(scenario)


@pytest.mark.heavy
def test_restored_snapshot_does_not_make_a_failed_machine_healthy():
    async def scenario(office):
        archive = await office.site.snapshot()
        office.n4.kill()
        await office.until_sent(1)
        problems_before = await office.problems()
        await office.site.ok("PUT /v1/snapshot", archive)
        assert await office.problems(office.site.cluster.leader) == problems_before
        await asyncio.sleep(15)
        assert office.sent() == [("firing", "node", "n4")]

    in_office(scenario, after="5s")


@pytest.mark.heavy
def test_problem_list_reports_missing_leader():
    async def scenario(office):
        survivor, *other_servers = office.servers
        assert await office.problems(survivor) == []
        for node in other_servers:
            node.kill()
        await asyncio.sleep(10)
        [(severity, summary)] = await office.problems(survivor)
        assert severity == "unknown" and "has no leader" in summary

    in_office(scenario)


@pytest.mark.heavy
def test_immediate_dismissal_of_missing_service_reaches_all_servers():
    """The leader stores losses once a second, so the delays put the dismissal before and just after that write."""

    async def scenario(office):
        for tenths in range(12):
            await office.register(office.n5, f"job{tenths}")
            await office.set(office.n5, f"job{tenths}", "fail")
            await office.deregister(office.n5, f"job{tenths}")
            await asyncio.sleep(tenths / 10)
            await office.site.ok(f"PUT /v1/operator/notifications/dismiss?service=job{tenths}")
            await asyncio.sleep(0.3)
            assert [await office.problems(node) for node in office.servers] == [[], [], []]

    in_office(scenario)


@pytest.mark.heavy
def test_dismissal_resets_crash_loop_count_on_all_servers():
    async def scenario(office):
        async def run_briefly():
            await office.register(office.n5, "job")
            await asyncio.sleep(2)
            await office.deregister(office.n5, "job")
            await asyncio.sleep(2)

        for _ in range(3):
            await run_briefly()
        assert all([await office.problems(node) for node in office.servers])
        await office.site.ok("PUT /v1/operator/notifications/dismiss?service=job")
        await asyncio.sleep(1)
        await run_briefly()
        assert [await office.problems(node) for node in office.servers] == [[], [], []]

    in_office(scenario)


@pytest.mark.heavy
def test_briefly_missing_service_leaves_no_problem_on_followers():
    async def scenario(office):
        await office.register(office.n5, "job")
        await office.set(office.n5, "job", "fail")
        await office.deregister(office.n5, "job")
        await office.register(office.n5, "job")
        await asyncio.sleep(3)
        await office.deregister(office.n5, "job")
        await asyncio.sleep(0.3)
        assert [await office.problems(node) for node in office.servers] == [[], [], []]

    in_office(scenario)


@pytest.mark.long
def test_single_remaining_server_is_reported_until_dismissed():
    async def scenario(office):
        for node in [node for node in office.servers if not node.is_leader]:
            await node.leave()
            await asyncio.sleep(10)
            await office.site.ok(f"POST {ROUTES}retirement", {"Subject": node.name})
        ((severity, summary),) = await office.problems()
        assert (severity, "1 of its 3 servers" in summary) == ("warning", True)
        await office.site.ok("PUT /v1/operator/notifications/dismiss?servers")
        assert await office.problems() == []

    in_office(scenario)


@pytest.mark.heavy
def test_server_that_replaces_a_lost_one_does_not_raise_the_expected_number():
    async def scenario(office):
        leader = next(node for node in office.servers if node.is_leader)
        await next(node for node in office.servers if node is not leader).leave()
        await office.site.join(await office.site.token("server"))
        await asyncio.sleep(10)
        tables = leader.server.monitoring.store.tables
        assert sum(machine.role == "server" for machine in MACHINES.values(tables)) == 4
        assert SERVER_COUNT.get(tables) == 3

    in_office(scenario)


@pytest.mark.long
def test_check_change_during_leave_does_not_reregister_node():
    async def scenario(office):
        leave_task = asyncio.create_task(office.n4.leave())
        while await office.site.ok("GET /v1/catalog/node/n4"):
            await asyncio.sleep(0.05)
        await office.register(office.n4, "late", "critical")
        await leave_task
        assert await office.site.ok("GET /v1/catalog/node/n4") is None

    in_office(scenario)


@pytest.mark.heavy
def test_restore_keeps_dismissals_missing_services_and_incidents():
    async def scenario(office):
        site = office.site
        for name, word in (("gone", "fail"), ("failing", "fail"), ("lost", "pass")):
            await office.register(office.n5, name)
            await office.set(office.n5, name, word)
        await office.deregister(office.n5, "gone")
        await office.until_sent(2)
        archive = await site.snapshot()

        await office.set(office.n5, "lost", "fail")
        await office.n4.leave()
        for name in ("failing", "lost"):
            await office.deregister(office.n5, name)
        await site.join(await site.token("client"))
        await office.until_sent(4)
        for name in ("gone", "failing", "db"):
            await site.ok(f"PUT /v1/operator/notifications/dismiss?service={name}")
        await office.until_sent(6)
        problems = await office.problems()
        assert [summary.split()[1] for _, summary in problems] == ["lost", "n4"]

        await site.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(2)
        for node in office.servers:
            old_check_result = ("critical", "Service failing is failing on 1 of 1 instances.")
            assert set(await office.problems(node)) - {old_check_result} == set(problems)
        while "lost" in await site.ok("GET /v1/catalog/services"):
            await asyncio.sleep(2)
        await asyncio.sleep(15)
        for node in office.servers:
            assert await office.problems(node) == problems
        assert {name for _, _, name in office.sent()[6:]} <= {"failing"}

        await office.register(office.n5, "lost")
        await asyncio.sleep(1)
        assert await office.problems() == problems[1:]

    in_office(scenario, after="5s")


@pytest.mark.heavy
def test_restore_into_new_cluster_keeps_missing_service_problems():
    archives = []

    async def original(site):
        await site.serving(await site.found())
        service = {"Name": "db", "Check": {"TTL": "1h", "Status": "passing"}}
        await site.ok("PUT /v1/agent/service/register", service)
        await site.ok("PUT /v1/agent/check/fail/service:db?note=disk+full")
        await site.ok("PUT /v1/agent/service/deregister/db")
        await asyncio.sleep(2)
        archives.append(await site.snapshot())

    async def rebuilt(site):
        await site.serving(await site.found())
        for number in range(30):  # so that the snapshot has the lower index
            await site.ok(f"PUT /v1/kv/{number}")
        await site.ok("PUT /v1/snapshot", archives[0])
        await asyncio.sleep(2)
        assert [problem["Name"] for problem in (await site.ok("GET /v1/status/problems"))["Problems"]] == ["db"]

    simulate(original, seed=1)
    simulate(rebuilt, seed=2)


@pytest.mark.heavy
def test_leader_loss_incident_is_not_duplicated_by_reporter_restarts():
    async def scenario(office):
        survivor, *other_servers = office.servers
        office.site.files(survivor).write_atomic(
            f"{DATA_DIR}/{FILE_NAME}", b'{"Incid\xff'
        )  # a damaged file is replaced
        for node in office.servers:
            node.kill()
        survivor.start()
        await office.until_sent(1)
        await asyncio.sleep(3)
        survivor.kill(power_loss=True)
        survivor.start()
        await asyncio.sleep(25)
        assert office.sent() == [("firing", "finding", "no-leader")]
        survivor.kill()
        for node in (survivor, *other_servers):
            node.start()
        await office.until_sent(2, within_s=30)
        assert office.open_incidents() == []

    in_office(scenario, after="15s")


@pytest.mark.heavy
def test_machine_is_not_reported_healthy_right_after_power_loss():
    async def scenario(office):
        async def findings():
            diagnosis = await office.site.ok("GET /v1/status/diagnosis")
            return [(finding["Kind"], finding["Node"]) for finding in diagnosis["Findings"]]

        assert await findings() == []
        await asyncio.sleep(2)
        office.n4.kill(power_loss=True)
        assert await findings() == [("agent-silent", "n4")]

    in_office(scenario)


@pytest.mark.heavy
def test_leader_logs_once_when_incident_limit_is_reached(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.ops.monitoring.notifications.channel.INCIDENTS_MAX", 1)

    async def scenario(office):
        await office.set(office.n4, "db", "fail")
        await office.until_sent(1)
        assert not any("too many open incidents" in line for line in office.site.log)
        await office.set(office.n5, "web", "fail")
        await asyncio.sleep(12)
        assert office.sent() == [("firing", "service", "db")]
        assert sum("too many open incidents" in line for line in office.site.log) == 1

    in_office(scenario, after="5s")


EXTERNAL_NODE = {"Node": "external", "Address": "192.0.2.1"}


async def register_job(site, status="passing"):
    check = {"Name": "job", "ServiceID": "job", "Status": status}
    await site.ok("PUT /v1/catalog/register", {**EXTERNAL_NODE, "Service": {"Service": "job"}, "Check": check})


async def deregister_job(site):
    await site.ok("PUT /v1/catalog/deregister", {**EXTERNAL_NODE, "ServiceID": "job"})


async def problem_names(site):
    return [problem["Name"] for problem in (await site.ok("GET /v1/status/problems"))["Problems"]]


@pytest.mark.parametrize(("status", "expected"), [("passing", []), ("critical", ["job"])])
def test_missing_service_problem_reopens_only_if_replacement_fails(status, expected):
    async def scenario(site):
        await site.serving(await site.found())
        await register_job(site, "critical")
        await deregister_job(site)
        await asyncio.sleep(2)
        assert await problem_names(site) == ["job"]
        await register_job(site, status)
        await deregister_job(site)
        assert await problem_names(site) == expected
        await asyncio.sleep(2)
        assert await problem_names(site) == expected

    simulate(scenario)


@pytest.mark.parametrize(("run_s", "expected"), [(STABLE_RUN_S - 1, ["job"]), (STABLE_RUN_S + 0.01, [])])
def test_stable_run_clears_crash_loop_even_if_instance_then_stops(run_s, expected):
    async def scenario(site):
        await site.serving(await site.found())
        for _ in range(CRASH_LOOP_RUNS):
            await register_job(site)
            await deregister_job(site)
        await asyncio.sleep(2)
        assert await problem_names(site) == ["job"]
        await register_job(site)
        await asyncio.sleep(run_s)
        await deregister_job(site)
        await asyncio.sleep(2)
        assert await problem_names(site) == expected

    simulate(scenario)


def test_probe_failure_during_instance_shutdown_is_not_reported():
    async def scenario(site):
        await site.serving(await site.found())
        for name, kind, statuses, delay_s in (
            ("stopped", "http", ("passing", "critical"), 0.3),
            ("crashed", "http", ("passing", "critical"), 3),
            ("never-healthy", "http", ("critical",), 0.3),
            ("reported", "ttl", ("passing", "critical"), 0.3),
        ):
            node = {"Node": "external", "Address": "192.0.2.1"}
            for status in statuses:
                check = {"Name": name, "ServiceID": name, "Type": kind, "Status": status, "Output": status}
                await site.ok("PUT /v1/catalog/register", {**node, "Service": {"Service": name}, "Check": check})
            await asyncio.sleep(delay_s)
            await site.ok("PUT /v1/catalog/deregister", {**node, "ServiceID": name})
        problems = (await site.ok("GET /v1/status/problems"))["Problems"]
        assert {problem["Name"] for problem in problems} == {"crashed", "never-healthy", "reported"}

    simulate(scenario)


@pytest.mark.heavy
def test_restarted_instance_alert_includes_earlier_check_output():
    async def scenario(office):
        await office.set(office.n4, "db", "fail")
        await asyncio.sleep(2)
        await office.deregister(office.n4, "db")
        await asyncio.sleep(2)
        await office.register(office.n4, "db", "critical")
        await office.until_sent(1)
        details = ["db on n4 is critical: (no output)", "An earlier check reported: disk full"]
        assert office.messages[0]["Details"] == details

    in_office(scenario, after="8s")


def test_short_lived_instance_is_reported_with_check_output():
    async def scenario(site):
        node = await site.found()
        await site.serving(node)
        await site.ok(
            "PUT /v1/agent/service/register", {"Name": "db", "Check": {"TCP": f"{node.ip}:9", "Interval": "2s"}}
        )
        await asyncio.sleep(1.5)
        await site.ok("PUT /v1/agent/service/deregister/db")
        [problem] = (await site.ok("GET /v1/status/problems"))["Problems"]
        assert "connection refused" in problem["Details"][0]

    simulate(scenario)


def test_problem_list_warns_at_missing_service_tracking_limit(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.ops.monitoring.problems.expected.LOSSES_MAX", 1)

    async def scenario(site):
        await site.found()
        await register_job(site, "critical")
        await asyncio.sleep(5)
        assert await problem_names(site) == ["job"]
        await deregister_job(site)
        await asyncio.sleep(2)
        _, limit = (await site.ok("GET /v1/status/problems"))["Problems"]
        assert limit["Severity"] == "unknown" and "forget the oldest" in limit["Summary"]

    simulate(scenario)


def test_server_unable_to_track_missing_services_is_listed_as_problem(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # without our tag, it counts as Consul

    async def scenario(site):
        (problem,) = (await (await site.server("old")).ok("GET /v1/status/problems"))["Problems"]
        assert problem["Severity"] == "unknown" and problem["Summary"].endswith("leads: old.")

    acl_cluster.simulate(scenario)


@pytest.mark.heavy
def test_messages_link_to_their_pages_once_the_address_is_reloaded():
    async def scenario(office):
        await office.register(office.n1, "web", "critical")
        await office.set(office.n1, "web", "fail")
        await office.until_sent(1)
        office.n1.flags["ui_config"] = {"external_url": "https://consul.example.com"}
        await office.ok(office.n1, "PUT /v1/agent/reload")
        await office.set(office.n1, "web", "pass")
        await office.until_sent(2)
        link = "https://consul.example.com/ui/dc1/services/web/instances"
        assert [(message["Status"], message["URL"]) for message in office.messages] == [
            ("firing", ""),
            ("resolved", link),
        ]

    on_one_server(scenario, {"services": ["web"]})
