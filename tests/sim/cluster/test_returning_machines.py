"""A machine that returns from a reboot or a partition revives no dead instance."""

import asyncio
import json

import pytest

from pyconsul_agent.agent.services.antientropy import AntiEntropy
from pyconsul_agent.agent.services.persist import BOOT_ID_FILE
from tests.sim.cluster_support import run_example

pytestmark = pytest.mark.gate

KEEP_SERVERS = {"autopilot": {"min_quorum": 3}}


async def register(run, node, service, ttl):
    body = json.dumps({"Name": service, "Check": {"TTL": ttl}}).encode()
    assert (await run.ask(node.name, "PUT", "/v1/agent/service/register", body)).status == 200
    assert (await run.ask(node.name, "PUT", f"/v1/agent/check/pass/service:{service}")).status == 200
    await until_statuses(run, node, {f"service:{service}": "passing", "serfHealth": "passing"}, 10)


async def checks_of(run, node):
    return {
        check["CheckID"]: check for check in await run.json(run.cluster.leader.name, f"/v1/health/node/{node.name}")
    }


async def until_statuses(run, node, statuses, within_s):
    async with asyncio.timeout(within_s):
        while True:
            checks = await checks_of(run, node)
            if statuses.items() <= {name: check["Status"] for name, check in checks.items()}.items():
                return checks
            await asyncio.sleep(0.2)


async def until_seen_alive(run, node):
    await run.cluster.until("its return", lambda: run.cluster.leader.statuses()[node.name] == "alive", 60)


def set_boot_id(node, boot_id):
    files = node.agent._env.files
    files.make_dirs(BOOT_ID_FILE.rpartition("/")[0])
    files.write_atomic(BOOT_ID_FILE, boot_id)


@pytest.mark.parametrize("role", ["client", "server"])
@pytest.mark.parametrize("absence", ["stop", "partition"])
def test_checks_are_corrected_before_the_node_counts_as_alive(role, absence):
    async def scenario(run):
        node = run.nodes["client1"] if role == "client" else run.follower()
        await register(run, node, "db", "10s")
        if absence == "stop":
            await node.stop()
            await asyncio.sleep(35)
            node.start()
        else:
            run.cluster.isolate(node)
            await asyncio.sleep(35)
            run.cluster.heal()
        await until_seen_alive(run, node)
        checks = await until_statuses(run, node, {"serfHealth": "passing"}, 3)
        assert checks["service:db"]["Status"] == "critical"
        assert checks["service:db"]["ModifyIndex"] < checks["serfHealth"]["ModifyIndex"]

    run_example(scenario, **KEEP_SERVERS)


async def return_without_reporting(run):
    node = run.nodes["client1"]
    await register(run, node, "db", "1h")
    await node.stop()
    await until_statuses(run, node, {"serfHealth": "critical"}, 20)
    node.start()
    await until_seen_alive(run, node)
    return node


def test_session_waits_for_a_report_that_never_comes_for_ten_seconds(monkeypatch):
    monkeypatch.setattr(AntiEntropy, "sync_now", lambda self, on_done: None)

    async def scenario(run):
        node = await return_without_reporting(run)
        await asyncio.sleep(9)
        assert (await checks_of(run, node))["serfHealth"]["Status"] == "critical"
        async with asyncio.timeout(1.5):
            assert await run.session(node.name)

    run_example(scenario)


@pytest.mark.parametrize(("boot_id", "status"), [(b"first", "passing"), (b"second", "critical")])
def test_only_a_restart_within_one_boot_keeps_statuses(boot_id, status):
    async def restart(run, node, boot_id):
        set_boot_id(node, boot_id)
        await node.stop()
        node.start()
        await run.cluster.until("its start", lambda: node.running, 5)

    async def scenario(run):
        node = run.nodes["client1"]
        await restart(run, node, b"first")
        await register(run, node, "db", "30s")
        await register(run, node, "nightly", "25h")
        await restart(run, node, boot_id)
        assert bool(node.agent._registry._persistence.load_statuses()[1]) == (status == "passing")
        await asyncio.sleep(0.5)
        await until_statuses(run, node, {"service:db": status, "service:nightly": "passing"}, 0.1)

    run_example(scenario)
