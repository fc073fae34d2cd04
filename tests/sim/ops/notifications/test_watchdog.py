"""The heartbeat vouches for monitoring and delivery, and monitoring sleeps while nothing changes."""

import asyncio
from unittest.mock import Mock, patch

import pytest

from pyconsul_agent.ops.monitoring.findings import observations
from pyconsul_agent.ops.monitoring.findings.ledger import FindingTracker
from pyconsul_agent.ops.monitoring.notifications.channel import Channel
from pyconsul_agent.ops.monitoring.notifications.outbox import RETRY_S_MAX
from pyconsul_agent.ops.monitoring.problems.catalog import CatalogRules
from pyconsul_agent.ops.monitoring.problems.expected import ExpectationTracker
from pyconsul_agent.server import metadata_tables
from tests.sim.alerts_support import HEARTBEAT_INTERVAL_S, URL, in_office, on_one_server

QUICK = {"after": "2s"}
REVOKED = {**QUICK, "url": f"{URL}/revoked"}


async def is_beating(office):
    await asyncio.sleep(2 * HEARTBEAT_INTERVAL_S)
    return office.now() - max(office.heartbeats, default=0) <= HEARTBEAT_INTERVAL_S + 1


@pytest.mark.gate
@pytest.mark.parametrize(
    ("status", "receivers", "beats"),
    [
        ("critical", [REVOKED], False),
        ("warning", [REVOKED], True),
        ("critical", [REVOKED, QUICK], True),
        ("critical", [REVOKED, {**QUICK, "services": ["consul"]}], False),
    ],
)
def test_heartbeat_pauses_while_a_critical_message_has_reached_nobody(status, receivers, beats):
    async def scenario(office):
        await office.register(office.n1, "db", status)
        assert await is_beating(office) is beats
        await office.set(office.n1, "db", "pass")
        assert await is_beating(office) is beats

    on_one_server(scenario, *receivers)


@pytest.mark.heavy
@pytest.mark.parametrize("has_ended", [False, True])
def test_new_leader_sends_no_heartbeat_before_it_has_delivered_its_backlog(has_ended):
    async def scenario(office):
        office.response = "404 Not Found"
        await office.set(office.n4, "db", "fail")
        await asyncio.sleep(10)
        if has_ended:
            await office.set(office.n4, "db", "pass")
        assert not await is_beating(office)
        heartbeats = list(office.heartbeats)
        office.response_delay_s = 3
        await office.ok(office.n5, "POST /v1/operator/raft/transfer-leader")
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)
        assert office.heartbeats == heartbeats
        office.response = "200 OK"
        assert await is_beating(office)
        assert ("firing", "service", "db") in office.sent()

    in_office(scenario, **QUICK)


@pytest.mark.gate
@pytest.mark.parametrize("restarts", [False, True])
def test_heartbeat_continues_while_a_slow_receiver_accepts_messages(restarts):
    async def scenario(office):
        office.response_delay_s = 9
        for number in range(10):
            await office.register(office.n1, f"db{number}", "critical")
        await office.until_sent(1)
        if restarts:
            await office.n1.stop()
            office.n1.start()
        assert await is_beating(office)
        assert len(office.messages) < 10
        await office.until_sent(10)
        await asyncio.sleep(1)

    on_one_server(scenario, QUICK)


@pytest.mark.gate
def test_heartbeat_resumes_before_a_recovered_receiver_has_its_whole_backlog():
    async def scenario(office):
        office.response = "503 Unavailable"
        for number in range(10):
            await office.register(office.n1, f"db{number}", "critical")
        await asyncio.sleep(5 * RETRY_S_MAX)
        office.response, office.response_delay_s = "200 OK", 9
        await office.until_sent(1)
        assert await is_beating(office)
        assert len(office.messages) < 10
        await office.until_sent(10)
        await asyncio.sleep(30)

    on_one_server(scenario, QUICK)


@pytest.mark.gate
@pytest.mark.parametrize("response", ["503 Unavailable", "404 Not Found", "429 Too Many Requests"])
def test_heartbeat_resumes_before_older_incidents_that_got_worse_during_an_outage(response):
    async def scenario(office):
        for number in range(10):
            await office.register(office.n1, f"web{number}", "warning")
        await office.until_sent(10)
        office.response = response
        await office.register(office.n1, "db", "critical")
        await asyncio.sleep(10)
        for number in range(10):
            await office.set(office.n1, f"web{number}", "fail")
        await asyncio.sleep(RETRY_S_MAX)
        office.response, office.response_delay_s = "200 OK", 9
        await office.until_sent(11)
        assert await is_beating(office)
        assert len(office.messages) < 21
        await office.until_sent(21)
        await asyncio.sleep(30)

    on_one_server(scenario, QUICK)


@pytest.mark.gate
def test_refused_message_does_not_delay_older_incidents_that_get_worse():
    async def scenario(office):
        for number in range(10):
            await office.register(office.n1, f"web{number}", "warning")
        await office.until_sent(10)
        office.refused_prefix = "db"
        await office.register(office.n1, "db", "critical")
        await asyncio.sleep(10)
        for number in range(10):
            await office.set(office.n1, f"web{number}", "fail")
        await office.until_sent(11)
        await asyncio.sleep(1)
        assert sum(message["Severity"] == "critical" for message in office.messages) == 10

    on_one_server(scenario, QUICK)


@pytest.mark.gate
@pytest.mark.parametrize("receivers", [[QUICK], [QUICK, {**QUICK, "url": f"{URL}/second"}]], ids=["one", "two"])
@pytest.mark.parametrize("has_ended", [False, True])
def test_accepted_warnings_do_not_hide_a_refused_critical_message(has_ended, receivers):
    async def scenario(office):
        office.refused_prefix = "db"
        await office.register(office.n1, "db", "critical")
        await asyncio.sleep(10)
        if has_ended:
            await office.set(office.n1, "db", "pass")
        assert not await is_beating(office)
        heartbeats = list(office.heartbeats)
        office.response_delay_s = 3
        for number in range(10):
            await office.register(office.n1, f"web{number}", "warning")
            await asyncio.sleep(11)
        assert ("firing", "service", "web0") in office.sent()
        assert office.heartbeats == heartbeats
        office.refused_prefix, office.response_delay_s = None, 0
        await asyncio.sleep(RETRY_S_MAX)
        assert await is_beating(office)

    on_one_server(scenario, *receivers)


@pytest.mark.gate
def test_accepted_warnings_do_not_hide_two_critical_messages_that_fail_slowly():
    async def scenario(office):
        office.refused_prefix, office.refusal, office.response_delay_s = "db", "500 Error", 3
        await office.register(office.n1, "db1", "critical")
        await office.register(office.n1, "db2", "critical")
        await asyncio.sleep(10)
        assert not await is_beating(office)
        heartbeats = list(office.heartbeats)
        for number in range(10):
            await office.register(office.n1, f"web{number}", "warning")
            await asyncio.sleep(21)
        assert ("firing", "service", "web0") in office.sent()
        assert office.heartbeats == heartbeats
        office.refused_prefix, office.response_delay_s = None, 0
        await asyncio.sleep(RETRY_S_MAX)
        assert await is_beating(office)

    on_one_server(scenario, QUICK)


@pytest.mark.gate
def test_heartbeat_resumes_when_identical_receivers_accept_their_messages():
    async def scenario(office):
        office.response = "500 Error"
        await office.register(office.n1, "db", "critical")
        assert not await is_beating(office)
        office.response = "200 OK"
        assert await is_beating(office)
        assert office.sent().count(("firing", "service", "db")) == 2

    on_one_server(scenario, QUICK, QUICK)


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (Channel, "observe"),
        (Channel, "record"),
        (Channel, "_deliver"),
        (ExpectationTracker, "store"),
        (FindingTracker, "evaluate"),
    ],
)
def test_failing_task_is_a_finding_and_pauses_the_heartbeat_until_it_works(owner, method):
    async def scenario(office):
        with patch.object(owner, method, side_effect=RuntimeError("a bug")):
            await office.register(office.n1, "db", "warning")
            assert not await is_beating(office)
        findings = (await office.ok(office.n1, "GET /v1/status/diagnosis"))["Findings"]
        assert [finding["Kind"] for finding in findings] == ["monitoring-stopped"]
        office.site.cluster.bug_log_lines.clear()
        await asyncio.sleep(20)
        assert await is_beating(office)
        assert (await office.ok(office.n1, "GET /v1/status/diagnosis"))["Findings"] == []

    on_one_server(scenario, QUICK)


def test_heartbeat_alone_can_be_tested():
    async def scenario(office):
        reply = await office.ok(office.n1, "POST /v1/operator/notifications/test")
        assert reply["Results"] == [{"Receiver": "heartbeat (10.0.9.9)", "Error": ""}]
        assert len(office.heartbeats) == 1

    on_one_server(scenario)


@pytest.mark.gate
def test_unreadable_rows_of_monitoring_stop_no_message_and_are_deleted():
    async def scenario(office):
        for name in ("INCIDENTS", "MISSING_SERVICES", "ABSENT_MACHINES", "SERVER_COUNT", "MAINTENANCE_STARTS"):
            table = getattr(metadata_tables, name)
            writer = metadata_tables.MetadataTable(
                table.prefix, metadata_tables.TEXT_CODEC, content="", bound="", on_restore=""
            )
            await writer.put(office.n1.raft, "{", "db" if table.id_name else "")
        await office.register(office.n1, "db", "critical")
        assert await is_beating(office)
        assert office.sent() == [("firing", "service", "db")]
        assert (await office.ok(office.n1, "GET /v1/status/diagnosis"))["Findings"] == []

    on_one_server(scenario, {})


@pytest.mark.gate
@pytest.mark.parametrize("status", ["passing", "critical"])
def test_unchanged_catalog_is_not_evaluated_again(monkeypatch, status):
    async def scenario(office):
        await office.register(office.n1, "db", status)
        await asyncio.sleep(60)
        work = Mock()
        monkeypatch.setattr(CatalogRules, "failures", work)
        monkeypatch.setattr(Channel, "observe", work)
        monkeypatch.setattr(ExpectationTracker, "clean_up", work)
        for scan in ("unattended_nodes", "unknown_peers", "unreadable_rows"):
            monkeypatch.setattr(observations, scan, work)
        await office.ok(office.n1, "PUT /v1/kv/key")
        assert await is_beating(office)
        monkeypatch.undo()
        work.assert_not_called()

    on_one_server(scenario, QUICK)


@pytest.mark.heavy
@pytest.mark.parametrize(("isolated", "is_real"), [("a follower", False), ("the leader", False), ("followers", True)])
def test_undelivered_no_leader_alarm_is_sent_late_only_if_it_was_true(isolated, is_real):
    async def scenario(office):
        cluster = office.site.cluster
        office.response = "500 Error"
        followers = [node for node in office.servers if not node.is_leader]
        for node in {"a follower": followers[:1], "the leader": [cluster.leader], "followers": followers}[isolated]:
            cluster.isolate(node)
        await asyncio.sleep(40)
        cluster.heal()
        await cluster.until("a leader", lambda: all(node.raft.leader_id for node in office.servers), 60)
        await asyncio.sleep(2)
        office.response = "200 OK"
        await asyncio.sleep(40)
        assert (("firing", "finding", "no-leader") in office.sent()) is is_real

    in_office(scenario, after="15s")
