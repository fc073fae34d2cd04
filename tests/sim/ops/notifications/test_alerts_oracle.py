"""Every long outage that is visible from outside reaches the receiver, and routine work causes no critical message.

The oracle knows no fault. It resolves every service, writes through every agent, and reads the receiver's messages.
"""

import asyncio
import json
import math
import re

import pytest

from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.ops.monitoring.notifications import alarms
from pyconsul_agent.ops.monitoring.notifications.alarms import Alarms, Timer
from pyconsul_agent.ops.monitoring.notifications.dispatcher import Dispatcher
from pyconsul_agent.ops.monitoring.notifications.heartbeat import Heartbeat
from pyconsul_agent.ops.monitoring.problems import check_history
from pyconsul_agent.ops.monitoring.problems.expected import ExpectationTracker
from pyconsul_agent.server.evidence import links
from pyconsul_agent.sim.http_client import NoAnswer
from tests.sim.alerts_support import HEARTBEAT_INTERVAL_S, in_office
from tests.support.acl_cluster import API
from tests.support.tiers import seed_params

OUTAGE_S = 120
FAULT_S = 170
PROBE_S = 10
SERVICES = ("db", "web")


@pytest.fixture(autouse=True)
def fewer_link_checks(monkeypatch):
    """Check working links less often, to save TLS handshakes. This can only delay the report of an outage."""
    monkeypatch.setattr(links, "INTERVAL_S", 30.0)
    monkeypatch.setattr(links, "RESULT_TTL_S", 40.0)


class Unreported(AssertionError):
    """An outage has no open incident, although the heartbeat continues."""


class FalseAlarm(AssertionError):
    """Routine work has caused a critical message or a lasting problem."""


def is_usable(instance):
    """Return whether DNS serves an instance by default. Unlike `?passing`, it accepts warnings."""
    return all(check["Status"] != "critical" for check in instance["Checks"])


class Oracle:
    """Measures the outages of services and machines, and compares them with the open incidents."""

    def __init__(self, office):
        self._office = office
        self._down_since = {}
        self._reported = set()
        self._earlier_messages = list(office.messages)
        """What was sent before an outage does not report it."""
        self.long_outages = set()

    async def watch(self, duration_s):
        until = self._office.now() + duration_s
        while self._office.now() < until:
            probes = [*map(self._write_through, self._office.machines), *map(self._resolve, SERVICES)]
            await run_all([asyncio.sleep(PROBE_S), *probes])

    async def _try_request(self, node, line):
        try:
            response = await API(self._office.site.env.net, node).ask(line, token=self._office.token, timeout_s=4)
        except NoAnswer:
            return None
        return json.loads(response.body) if response.status == 200 else None

    async def _write_through(self, node):
        self._judge(node.name, is_up=await self._try_request(node, f"PUT /v1/kv/oracle/{node.name}"))

    async def _resolve(self, name):
        for node in self._office.servers:
            instances = await self._try_request(node, f"GET /v1/health/service/{name}")
            if instances is not None:
                break
        self._judge(name, is_up=any(map(is_usable, instances or ())))

    def _judge(self, subject, *, is_up):
        office = self._office
        if is_up:
            self._down_since.pop(subject, None)
            self._reported.discard(subject)
            return
        down_s = office.now() - self._down_since.setdefault(subject, office.now())
        if down_s > OUTAGE_S:
            self.long_outages.add(subject)
        messages = [message for message in office.open_incidents() if message not in self._earlier_messages]
        if any(re.search(rf"\b{subject}\b", message["Summary"]) for message in messages):
            self._reported.add(subject)
        elif office.now() - max(office.heartbeats, default=0) > 3 * HEARTBEAT_INTERVAL_S:
            return
        elif subject in self._reported:
            raise Unreported(f"the incident of {subject} was resolved during its outage")
        elif down_s > OUTAGE_S:
            raise Unreported(f"{subject} has been down for {down_s:.0f} s")


# --- outages ----------------------------------------------------------------------------------------------------------


async def shut_down_machine(office, draw):
    await office.n4.leave()


async def cut_power_of_machine(office, draw):
    draw.choice(office.machines).kill(power_loss=True)


async def cut_power_of_server(office, draw):
    draw.choice(office.servers).kill(power_loss=True)


async def lose_client_in_power_cut(office, draw):
    for node in office.machines:
        node.kill(power_loss=True)
    await asyncio.sleep(draw.uniform(1, 10))
    for node in (*office.servers, office.n5):
        node.start()


async def lose_client_and_restart_servers(office, draw):
    office.n4.kill()
    await asyncio.sleep(draw.uniform(20, 70))
    await restart_servers(office, draw)


async def isolate_machine(office, draw):
    office.site.cluster.isolate(draw.choice(office.machines))


async def remove_failing_service(office, draw):
    await office.set(office.n4, "db", "fail")
    await asyncio.sleep(draw.uniform(1, 60))
    await office.deregister(office.n4, "db")


async def restart_service_repeatedly(office, draw, check):
    for _ in range(10):
        await office.deregister(office.n4, "db")
        await asyncio.sleep(draw.uniform(5, 20))
        await office.ok(office.n4, "PUT /v1/agent/service/register", {"Name": "db", "Check": check})
        await asyncio.sleep(draw.uniform(1, 5))


async def crash_service_repeatedly(office, draw):
    await restart_service_repeatedly(office, draw, {"TCP": "127.0.0.1:5432", "Interval": "1s"})


async def crash_service_before_each_check(office, draw):
    """Not in OUTAGES: this looks like `run_short_jobs`, so it is a warning, which never pauses the heartbeat."""
    await restart_service_repeatedly(office, draw, {"TTL": "10h"})


async def lose_instances_one_by_one(office, draw):
    await office.set(office.n5, "web", "fail")
    await asyncio.sleep(draw.uniform(1, 45))
    await office.n4.leave()


async def lose_quorum(office, draw):
    for node in draw.sample(office.servers, draw.choice([2, 3])):
        node.kill()


async def hang_disks(office, draw):
    for node in office.servers:
        node.host.disk.sync_delay_s = math.inf


OUTAGES = (
    shut_down_machine,
    cut_power_of_machine,
    lose_client_in_power_cut,
    lose_client_and_restart_servers,
    isolate_machine,
    remove_failing_service,
    crash_service_repeatedly,
    lose_instances_one_by_one,
    lose_quorum,
    hang_disks,
    cut_power_of_server,
)

# --- incidents that are open before an outage -------------------------------------------------------------------------


async def fail_checks_of_servers(office):
    for node in office.servers:
        await office.ok(node, "PUT /v1/agent/check/register", {"Name": "updates", "TTL": "10h"})


async def warn_on_all_machines(office):
    for node in office.machines:
        await office.ok(node, "PUT /v1/agent/check/register", {"Name": "disk", "TTL": "10h", "Status": "warning"})


async def fail_spare_instances(office):
    for name in SERVICES:
        await office.register(office.n5, name, service_id=f"{name}-spare")
        await office.set(office.n5, f"{name}-spare", "fail")


async def lose_another_service(office):
    await office.register(office.n4, "cache")
    await office.set(office.n4, "cache", "fail")
    await office.deregister(office.n4, "cache")


async def revoke_webhook(office):
    await office.set(office.n5, "web", "warn")
    await office.until_sent(1)
    office.response = "404 Not Found"


OPEN_INCIDENTS = (
    fail_checks_of_servers,
    warn_on_all_machines,
    fail_spare_instances,
    lose_another_service,
    revoke_webhook,
)

# --- routine work -----------------------------------------------------------------------------------------------------


async def deploy(office, draw):
    """Start eight instances one after the other. Together they are critical for longer than `after`."""
    for number in range(8):
        await office.register(office.n5, "web", "critical", f"web-{number}")
        await asyncio.sleep(draw.uniform(5, 12))
        await office.set(office.n5, f"web-{number}", "pass")
    for number in range(8):
        await office.deregister(office.n5, f"web-{number}")


async def run_batch_jobs(office, draw):
    for _ in range(4):
        duration_s = draw.uniform(3, 40)
        await office.register(office.n5, "report", "critical")
        await asyncio.sleep(2)
        await office.set(office.n5, "report", "pass")
        await asyncio.sleep(duration_s)
        await office.deregister(office.n5, "report")
        await asyncio.sleep(58 - duration_s)


async def start_slowly(office, draw):
    await office.register(office.n5, "web", "critical", "web-new")
    await office.set(office.n5, "web-new", "fail")
    await asyncio.sleep(draw.uniform(40, 90))
    await office.set(office.n5, "web-new", "pass")
    await office.deregister(office.n5, "web-new")


async def run_short_jobs(office, draw):
    for _ in range(5):
        await office.register(office.n5, "import", draw.choice(["passing", "critical"]))
        await asyncio.sleep(draw.uniform(2, 8))
        await office.deregister(office.n5, "import")
        await asyncio.sleep(draw.uniform(2, 8))
    await asyncio.sleep(45)  # the warning may last for 90 s, including the pause after each task


async def correct_a_name(office, draw):
    await office.register(office.n5, "stcok", "critical")
    await asyncio.sleep(draw.uniform(3, 20))
    await office.deregister(office.n5, "stcok")
    await office.register(office.n5, "stock")


async def scale_to_zero(office, draw):
    for node in (office.n4, office.n5):
        await office.deregister(node, "web")
    await asyncio.sleep(draw.uniform(40, 70))
    for node in (office.n4, office.n5):
        await office.register(node, "web")


async def reboot_quickly(office, draw):
    node = draw.choice([office.n4, office.n5])
    await node.leave()
    await asyncio.sleep(draw.uniform(2, 15))
    node.start()
    await office.site.serving(node)


async def restart_servers(office, draw):
    for node in draw.sample(office.servers, 3):
        await node.stop()
        await asyncio.sleep(draw.uniform(1, 8))
        node.start()
        await office.site.serving(node)
        await asyncio.sleep(15)


async def drain_and_shut_down(office, draw):
    node = draw.choice(office.machines)
    await office.ok(node, "PUT /v1/agent/maintenance?enable=true")
    await asyncio.sleep(2)
    await (node.stop() if node in office.servers else node.leave())
    await asyncio.sleep(draw.uniform(60, 90))
    node.start()
    await office.site.cluster.until("the agent runs", lambda: node.running, 60)
    await asyncio.sleep(30)
    await office.ok(node, "PUT /v1/agent/maintenance?enable=false")


ROUTINE_WORK = (
    deploy,
    start_slowly,
    run_batch_jobs,
    run_short_jobs,
    correct_a_name,
    scale_to_zero,
    reboot_quickly,
    restart_servers,
    drain_and_shut_down,
)


def run_outage(seed, outage=None, open_incident=None, **receiver):
    async def scenario(office):
        if open_incident:
            print(open_incident.__name__)
            await open_incident(office)
            await office.until_sent(1)
            await asyncio.sleep(3)
        oracle, draw = Oracle(office), office.site.world.draw("outage")
        cause = outage or OUTAGES[seed % len(OUTAGES)]
        print(cause.__name__)
        await run_all([cause(office, draw), oracle.watch(FAULT_S + 50)])
        assert oracle.long_outages
        for node in office.servers:
            node.host.disk.sync_delay_s = 0.0

    in_office(scenario, seed, **receiver)


def run_routine_work(seed, tasks=None):
    async def scenario(office):
        draw = office.site.world.draw("routine")
        for task in tasks or draw.sample(ROUTINE_WORK, 2):
            print(task.__name__)
            await task(office, draw)
            await asyncio.sleep(35)
        if critical := [message["Summary"] for message in office.messages if message["Severity"] == "critical"]:
            raise FalseAlarm(critical)
        if problems := await office.problems():
            raise FalseAlarm(problems)

    in_office(scenario, seed)


@pytest.mark.parametrize("seed", seed_params([2], pytest.mark.heavy, long=140))
def test_long_outage_is_reported_until_it_ends(seed):
    run_outage(seed)


@pytest.mark.parametrize("seed", seed_params([10, 9101, 9114, 681836224], pytest.mark.heavy, long=55))
def test_open_incident_hides_no_independent_outage(seed):
    """Any 55 consecutive seeds draw every pair."""
    run_outage(seed, open_incident=OPEN_INCIDENTS[seed % len(OPEN_INCIDENTS)])


@pytest.mark.long
@pytest.mark.parametrize("open_incident", [incident for incident in OPEN_INCIDENTS if incident is not revoke_webhook])
def test_open_incident_hides_no_unchecked_crash_loop(open_incident):
    run_outage(9136, crash_service_before_each_check, open_incident)


@pytest.mark.heavy
def test_undelivered_unchecked_crash_loop_of_a_listed_service_stops_the_heartbeat():
    async def revoke_after_startup(office):
        """Listed services are reported as missing while the cluster is set up."""
        await office.site.cluster.until("no incident is open", lambda: not office.open_incidents(), 60)
        office.messages.clear()
        await revoke_webhook(office)

    run_outage(9114, crash_service_before_each_check, revoke_after_startup, services=list(SERVICES))


@pytest.mark.parametrize("seed", seed_params([1], pytest.mark.heavy, long=60))
def test_routine_operations_send_no_critical_notification(seed):
    run_routine_work(seed)


@pytest.mark.long
def test_oracle_detects_unreported_missing_service(monkeypatch):
    monkeypatch.setattr(ExpectationTracker, "committed", lambda self, index, replaced_rows: None)
    with pytest.raises(Unreported, match="db has been down"):
        run_outage(1, shut_down_machine)


@pytest.mark.long
def test_oracle_detects_an_early_resolution(monkeypatch):
    monkeypatch.setattr(Timer, "has_lasted", lambda self, duration_s: 30 <= self.lasted_s < 32)
    monkeypatch.setattr(
        Alarms,
        "is_resolved",
        lambda self, topic: all(timer.lasted_s > 60 for timer in self._topics[topic].timers.values()),
    )
    with pytest.raises(Unreported, match="was resolved during its outage"):
        run_outage(1, shut_down_machine)


@pytest.mark.long
def test_oracle_detects_heartbeat_sent_without_commit(monkeypatch):
    async def beat_without_commit(self):
        await self._call(self.url)
        return True

    monkeypatch.setattr(Heartbeat, "_beat", beat_without_commit)
    with pytest.raises(Unreported, match="has been down"):
        run_outage(1, hang_disks)


@pytest.mark.long
def test_oracle_detects_premature_notification(monkeypatch):
    monkeypatch.setattr(Timer, "has_lasted", lambda self, duration_s: True)
    with pytest.raises(FalseAlarm):
        run_routine_work(1, [correct_a_name])


@pytest.mark.long
def test_oracle_detects_an_incident_that_hides_an_outage(monkeypatch):
    monkeypatch.setattr(alarms, "is_covered", lambda condition, reported: bool(reported))
    with pytest.raises(Unreported, match="has been down"):
        run_outage(1, cut_power_of_server, fail_checks_of_servers)


@pytest.mark.long
def test_oracle_detects_a_heartbeat_that_ignores_delivery(monkeypatch):
    monkeypatch.setattr(Dispatcher, "is_blocked", lambda self: False)
    with pytest.raises(Unreported, match="has been down"):
        run_outage(1, shut_down_machine, revoke_webhook)


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "task"),
    [
        (check_history, "is_unchecked", correct_a_name),
        (check_history.CheckHistory, "is_starting", start_slowly),
        (ExpectationTracker, "_has_expired", run_short_jobs),
    ],
)
def test_oracle_detects_a_false_alarm_after_routine_work(monkeypatch, owner, name, task):
    monkeypatch.setattr(owner, name, lambda *_: False)
    with pytest.raises(FalseAlarm):
        run_routine_work(1, [task])
