"""What was inferred expires, and so do the excuses of maintenance and of a slow start."""

import asyncio

import pytest

from pyconsul_agent.ops.monitoring.problems import check_history, expected, maintenance
from pyconsul_agent.server.metadata_tables import MISSING_SERVICES
from pyconsul_agent.structs.notifications import CRASH_LOOP, MissingService
from tests.sim.alerts_support import on_one_server

LIMIT_S = 60


@pytest.fixture(autouse=True)
def short_limits(monkeypatch):
    monkeypatch.setattr(expected, "MISSING_S_MAX", LIMIT_S)
    monkeypatch.setattr(maintenance, "EXCUSE_S", LIMIT_S)
    monkeypatch.setattr(check_history, "START_S_MAX", LIMIT_S)


async def severities(office):
    return [severity for severity, _ in await office.problems(office.n1)]


async def restart(office, node):
    await node.stop()
    node.start()
    await office.site.serving(node)


@pytest.mark.gate
@pytest.mark.parametrize("status", ["passing", "critical"])
def test_short_runs_without_a_failed_check_are_a_warning_that_ends(status):
    async def scenario(office):
        for expected_severities in ([], [], ["warning"], ["warning"]):
            await asyncio.sleep(3)
            await office.register(office.n1, "job", status)
            await asyncio.sleep(4)
            await office.deregister(office.n1, "job")
            assert await severities(office) == expected_severities
        await asyncio.sleep(89)
        assert await severities(office) == []
        assert {message["Severity"] for message in office.messages} == {"warning"}

    on_one_server(scenario, {"after": "10s"})


@pytest.mark.parametrize(
    ("first_run_s", "pause_s", "later_statuses", "severity"),
    [
        (4, 3, ("critical", "critical"), "critical"),
        (60, 3, ("critical", "critical", "critical"), "critical"),
        (4, 3, ("passing", "critical"), "warning"),
        (4, 60, ("critical", "critical", "critical"), "warning"),
    ],
    ids=["first run failed", "stable run failed", "passed since", "failed long before"],
)
def test_unchecked_restarts_keep_the_failure_that_began_a_crash_loop(first_run_s, pause_s, later_statuses, severity):
    async def scenario(office):
        await office.register(office.n1, "db")
        await asyncio.sleep(first_run_s)
        await office.set(office.n1, "db", "fail")
        await office.deregister(office.n1, "db")
        await asyncio.sleep(pause_s)
        for status in later_statuses:
            await office.register(office.n1, "db", status)
            await asyncio.sleep(2)
            await office.deregister(office.n1, "db")
            await asyncio.sleep(3)
        assert await severities(office) == [severity]

    on_one_server(scenario)


@pytest.mark.gate
def test_alarm_that_0_5_0_stored_for_healthy_runs_ends():
    async def scenario(office):
        await MISSING_SERVICES.put(office.n1.raft, MissingService(name="job", index=1, cause=CRASH_LOOP), "job")
        assert await severities(office) == ["warning"]
        await asyncio.sleep(89)
        assert await severities(office) == []

    on_one_server(scenario)


@pytest.mark.gate
def test_only_an_unlisted_missing_service_expires_and_is_not_called_recovered():
    async def scenario(office):
        for name in ("db", "job"):
            await office.register(office.n1, name)
            await office.set(office.n1, name, "fail")
            await office.deregister(office.n1, name)
        await asyncio.sleep(LIMIT_S / 2)
        await restart(office, office.n1)
        await asyncio.sleep(LIMIT_S / 2 + 20)
        [(_, summary)] = await office.problems(office.n1)
        assert summary.startswith("Service db is missing")
        resolutions = [message["Summary"] for message in office.messages if message["Status"] == "resolved"]
        assert resolutions == ["Service job is no longer registered, and no longer expected."]

    on_one_server(scenario, {"after": "10s"}, {"services": ["db"]})


@pytest.mark.gate
@pytest.mark.parametrize("end", ["deadline", "passed once", "neighbor fails"])
def test_slow_start_next_to_a_healthy_instance_is_only_a_warning(end):
    async def scenario(office):
        await office.register(office.n1, "web")
        await office.register(office.n1, "web", "critical", "new")
        await office.set(office.n1, "new", "fail")
        await asyncio.sleep(LIMIT_S - 20)
        assert await office.problems(office.n1) == [("warning", "Service web has an instance that is still starting.")]
        assert office.messages == []
        if end == "deadline":
            await asyncio.sleep(25)
        elif end == "passed once":
            await office.set(office.n1, "new", "pass")
            await office.set(office.n1, "new", "fail")
        else:
            await office.set(office.n1, "web", "fail")
        await office.until_sent(1, within_s=10)

    on_one_server(scenario, {"after": "5s", "severity": "critical"})


@pytest.mark.gate
@pytest.mark.parametrize("absence", ["none", "leave", "stop"])
def test_maintenance_is_listed_and_becomes_a_warning_even_for_a_listed_service(absence):
    async def scenario(office):
        client = await office.site.join(await office.site.token("client"))
        await office.register(client, "db")
        await office.ok(client, "PUT /v1/agent/maintenance?enable=true")
        if absence != "none":
            await getattr(client, absence)()
        await asyncio.sleep(LIMIT_S - 15)
        name = "db" if absence == "none" else client.name
        reply = await office.ok(office.n1, "GET /v1/status/problems")
        assert reply["Problems"] == [] and [row["Name"] for row in reply["Maintenance"]] == [name]
        await restart(office, office.n1)
        await asyncio.sleep(LIMIT_S - 5)
        assert [(message["Severity"], message["Name"]) for message in office.messages] == [("warning", name)]

    on_one_server(scenario, {"after": "20s", "services": ["db"]})
