"""An unexpected error in any lasting task makes its work run again, or stops its agent. Use `-s` to see the counts."""

import asyncio
from collections import Counter

import pytest

from pyconsul_agent.aio import defect_record
from pyconsul_agent.sim.cluster import DATA_DIR
from tests.sim import alerts_support
from tests.sim.alerts_support import in_office
from tests.sim.defects.planting_support import label_of, plant, take_planted, tasks_of

LASTING_S = 70
RESUME_S = 30
SETTINGS = {
    "enrollment": {"certificate_ttl": "2m"},
    "backup": {"interval": "1m"},
    "connect": {"enabled": True},
    "external_checks": {"enabled": True},
    "auto_reload_config": True,
    "disable_coordinates": False,
    "autopilot": {"cleanup_dead_servers": False},
}
"""Optional tasks are on, and renewals and backups are frequent enough to be seen."""
VITAL_TASKS = {
    "raft pump",
    "raft storage",
    "raft apply",
    "raft snapshots",
    "raft snapshots by size",
    "raft file checks",
}
CONNECTION_TASKS = {"rpc", "session", "yamux receive", "raft connection of", "raft lane to", "grpc"}
"""These end with their connection. A new one is opened when it is needed."""


def node_with(office, role):
    if role == "client":
        return office.n4
    return next(node for node in office.servers if node.is_leader == (role == "leader"))


async def outcome_of_error(office, node, task):
    cluster = office.site.cluster
    label = label_of(task)
    bystanders = set(tasks_of(node)) - {task}
    await plant(task)
    await asyncio.sleep(1)
    records = take_planted(cluster)
    assert any("Traceback" in record and ".py:" in record for record in records), f"{label} logged no traceback"
    if node.agent.finished.is_set():
        await node.process.wait()
        assert (node.exit_codes[-1], node.left) == (1, False)
        node.start()
        await office.site.serving(node)
        return "stops the agent"
    if label[1] == "Refresher.run":
        assert task.done()
        return "drops its cache entry"
    if label[0] in CONNECTION_TASKS or label[1].startswith("Lane."):
        assert task.done()
        return "ends its connection"
    await cluster.until(
        f"{label} runs again", lambda: label in map(label_of, set(tasks_of(node)) - bystanders), RESUME_S
    )
    return "runs again"


def backups_of(site, node):
    return set(site.files(node).list_dir(f"{DATA_DIR}/backups"))


async def assert_cluster_works(office, node):
    site = office.site
    certificate = site.grant(node)["Certificate"]
    backups = {server: backups_of(site, server) for server in office.servers}
    office.messages.clear()
    await office.ok(node, "PUT /v1/agent/check/pass/service:beat")
    await asyncio.sleep(5)
    assert await site.ok("GET /v1/health/service/beat?passing")
    await asyncio.sleep(150)
    assert not await site.ok("GET /v1/health/service/beat?passing")
    assert ("firing", "service", "beat") in office.sent()
    assert office.now() - office.heartbeats[-1] <= alerts_support.HEARTBEAT_INTERVAL_S + 1
    assert site.grant(node)["Certificate"] != certificate
    assert all(backups_of(site, server) - backups[server] for server in office.servers)
    assert (await office.ok(node, "GET /v1/status/diagnosis"))["Findings"] == []


@pytest.mark.heavy
@pytest.mark.parametrize("role", ["leader", "follower", "client"])
def test_every_lasting_task_runs_again_or_stops_its_agent(role, monkeypatch):
    monkeypatch.setattr(defect_record, "REPEAT_AFTER_S", 0)  # several tasks run the same function
    monkeypatch.setattr(alerts_support, "SETTINGS", alerts_support.SETTINGS | SETTINGS)

    async def keep_reporting(office, node):
        while True:
            await office.ok(node, "PUT /v1/agent/check/pass/service:beat")
            await asyncio.sleep(20)

    async def scenario(office):
        node = node_with(office, role)
        probe = {"Name": "probe", "HTTP": f"http://{node.ip}:8500/v1/status/leader", "Interval": "10s"}
        await office.ok(node, "PUT /v1/agent/check/register", probe)
        await office.ok(node, "PUT /v1/agent/service/register", {"Name": "beat", "Check": {"TTL": "1m"}})
        reporter = asyncio.create_task(keep_reporting(office, node))
        early_tasks = tasks_of(node)
        await asyncio.sleep(LASTING_S)
        labels = dict.fromkeys(label_of(task) for task in early_tasks if not task.done())
        outcomes = {}

        async def try_tasks(*, are_vital):
            for label in labels:
                if (label[0] in VITAL_TASKS) == are_vital:
                    target = node_with(office, role) if are_vital else node

                    def find(target=target, label=label):
                        return [task for task in tasks_of(target) if label_of(task) == label]

                    await office.site.cluster.until(f"{label} exists", find, RESUME_S)
                    outcomes[label] = await outcome_of_error(office, target, find()[0])

        await try_tasks(are_vital=False)
        reporter.cancel()
        await assert_cluster_works(office, node)  # before a restart could hide any damage
        await try_tasks(are_vital=True)
        await office.site.serving(*office.machines)
        print(role, dict(Counter(outcomes.values())))
        stopping_tasks = {name for (name, _), outcome in outcomes.items() if outcome == "stops the agent"}
        assert stopping_tasks == (set() if role == "client" else VITAL_TASKS)
        assert {"anti-entropy", "check probe", "enrollment", "findings"} <= {name for name, _ in outcomes}

    in_office(scenario)
