"""A client agent that restarts within seconds keeps its passing instances, and nothing that it has not seen pass."""

import asyncio
import errno
import json

import pytest

from pyconsul_agent.agent.checks.saved_statuses import AGE_S_MAX, FIRST_RUN_S, RESTORED_OUTPUT, inherited_key
from pyconsul_agent.agent.services.persist import STATUSES_FILE, encode_statuses, read_boot_id
from pyconsul_agent.config import build
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.disk import SimFiles
from tests.sim.single import send, with_agents

SECRET = "00000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": SECRET, "default": SECRET}}
CHECK = {"http": "http://10.0.0.99/", "interval": "60s", "timeout": "5s", "success_before_passing": 3}
SERVICE = {"name": "web", "check": CHECK}


class Web:
    """What the check asks. It answers with `status` after two seconds, so that a kept status can be seen."""

    def __init__(self, run):
        self.status, self.asked = 200, 0
        self._process = run.world.process("10.0.0.99", self._main)

    async def _main(self, env):
        await serve_streams(env.net, self._answer, "0.0.0.0", 80)
        await asyncio.Event().wait()

    async def _answer(self, reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        self.asked += 1
        await asyncio.sleep(2)
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % self.status)
        writer.close()

    def end(self):
        self._process.kill()


def with_web(scenario, **flags):
    async def whole(run):
        web = Web(run)
        await scenario(run, web)
        web.end()

    with_agents(whole, **flags)


def for_http(block):
    """A block of a file with the names of the HTTP API."""
    return {
        name.replace("_", ""): for_http(value) if isinstance(value, dict) else value for name, value in block.items()
    }


async def register(run, what, body):
    assert await send(run, f"/v1/agent/{what}/register", for_http(body), node="client1") == (200, "")


async def restart(run, *, kill=True, after_s=0.0, **flags):
    client = run.nodes["client1"]
    client.kill() if kill else await client.stop()
    await asyncio.sleep(after_s)
    client.flags.update(build.check(flags)[0])
    client.start()
    await run.cluster.until("it has started", lambda: client.started, 10)


async def check_statuses(run):
    return {name: row["Status"] for name, row in (await run.json("client1", "/v1/agent/checks")).items()}


async def passing_instances(run):
    return await run.json("server1", "/v1/health/service/web?passing")


async def registered_and_passing(run):
    await register(run, "service", SERVICE)
    await asyncio.sleep(35)
    assert await passing_instances(run)


async def stays_passing(run):
    for _ in range(120):
        assert await passing_instances(run)
        await asyncio.sleep(0.05)


@pytest.mark.heavy
@pytest.mark.parametrize("kill", [True, False], ids=["killed", "stopped"])
@pytest.mark.parametrize("source", ["file", "http", "http with ACLs"])
def test_instance_stays_healthy_and_is_checked_right_after_restart(source, kill):
    async def scenario(run, web):
        alias = {"name": "alias", "service_id": "web", "alias_service": "web"}
        remote = {"name": "remote", "service_id": "web", "alias_node": "server1"}
        if source == "file":
            await restart(run, services=[SERVICE], checks=[alias, remote])
        else:
            for kind, body in (("service", SERVICE), ("check", alias), ("check", remote)):
                await register(run, kind, body)
        await asyncio.sleep(85)  # longer than a status is kept, and the check has not run again
        probes_before = web.asked
        await restart(run, kill=kill)
        await stays_passing(run)
        assert web.asked == probes_before + 1
        assert RESTORED_OUTPUT not in {check["Output"] for check in (await passing_instances(run))[0]["Checks"]}

    with_web(scenario, **({"acl": ACL} if "ACLs" in source else {}))


def test_first_result_overrides_restored_status_despite_thresholds():
    async def scenario(run, web):
        await register(run, "service", {"name": "web", "check": {**CHECK, "failures_before_critical": 3}})
        await asyncio.sleep(35)
        web.status = 500
        await restart(run)
        assert await check_statuses(run) == {"service:web": "passing"}
        await asyncio.sleep(FIRST_RUN_S + 2.5)
        assert not await passing_instances(run)
        await restart(run)
        assert await check_statuses(run) == {"service:web": "critical"}

    with_web(scenario)


@pytest.mark.parametrize("trouble", ["full", "read-only"])
def test_failed_status_write_leaves_no_stale_status(trouble):
    async def scenario(run, web):
        disk = run.nodes["client1"].host.disk
        await register(run, "service", {"name": "web", "check": {**CHECK, "interval": "3s"}})
        await register(run, "check", {"name": "beat", "ttl": "5m"})
        await send(run, "/v1/agent/check/pass/beat", node="client1")
        await asyncio.sleep(25)
        assert set((await check_statuses(run)).values()) == {"passing"}
        disk.full, web.status = True, 500
        if trouble == "read-only":
            disk.fail("remove", errno.EROFS, count=100)
        await run.ask("client1", "PUT", "/v1/agent/check/fail/beat")
        await asyncio.sleep(8)
        disk.full = trouble == "read-only"
        await restart(run)
        assert set((await check_statuses(run)).values()) == {"critical"}

    with_web(scenario)


def test_statuses_from_consul_last_until_the_first_result_or_for_one_ttl():
    async def scenario(run, web):
        await registered_and_passing(run)
        for name in ("heartbeat", "failing"):
            await register(run, "check", {"name": name, "ttl": "10s"})
        await run.nodes["client1"].stop()
        files = SimFiles(run.nodes["client1"].host.disk)
        inherited = {"service:web": "passing", "heartbeat": "warning", "failing": "critical"}
        statuses = {inherited_key(check_id): status for check_id, status in inherited.items()}
        written_ns = json.loads(files.read(f"{DATA_DIR}/{STATUSES_FILE}"))["Written"]
        content = encode_statuses(written_ns, read_boot_id(files), statuses)
        files.write_atomic(f"{DATA_DIR}/{STATUSES_FILE}", content)
        web.status = 500
        await restart(run)
        assert await check_statuses(run) == inherited
        await asyncio.sleep(11)
        assert set((await check_statuses(run)).values()) == {"critical"}

    with_web(scenario)


@pytest.mark.parametrize("why", ["too late", "twice", "damaged file", "registered anew", "registered otherwise"])
def test_stale_or_damaged_status_is_not_restored(why):
    async def scenario(run, web):
        await registered_and_passing(run)
        if why == "damaged file":
            await run.nodes["client1"].stop()
            SimFiles(run.nodes["client1"].host.disk).write_atomic(f"{DATA_DIR}/{STATUSES_FILE}", b'{"Written": []}')
        await restart(run, after_s=AGE_S_MAX + 1 if why == "too late" else 0)
        if why == "twice":
            await restart(run, kill=False)
        elif why == "registered anew":
            await send(run, "/v1/agent/service/deregister/web", node="client1")
            await register(run, "service", SERVICE)
        elif why == "registered otherwise":
            await register(run, "service", {"name": "web", "check": {**CHECK, "http": "http://10.0.0.99/other"}})
        assert await check_statuses(run) == {"service:web": "critical"}

    with_web(scenario)


def test_config_checks_keep_ttl_reports_and_the_status_of_unchanged_probes():
    async def scenario(run, web):
        def checks(other):
            probes = [{"name": "same", **CHECK}, {"name": "other", **CHECK, "method": other}]
            return [*probes, {"name": "same ttl", "ttl": "5m"}, {"name": "other ttl", "ttl": "5m", "notes": other}]

        await restart(run, checks=checks("GET"))
        for name in ("same%20ttl", "other%20ttl"):
            assert await send(run, f"/v1/agent/check/pass/{name}", node="client1") == (200, "")
        await asyncio.sleep(35)
        assert set((await check_statuses(run)).values()) == {"passing"}
        await restart(run, checks=checks("HEAD"))
        expected = {"same": "passing", "same ttl": "passing", "other": "critical", "other ttl": "passing"}
        assert await check_statuses(run) == expected

    with_web(scenario)


def test_early_reload_keeps_status_of_unchanged_checks_only():
    async def scenario(run, web):
        def checks(method):
            return [{"name": "same", **CHECK}, {"name": "other", **CHECK, "method": method}]

        await restart(run, checks=checks("GET"))
        await asyncio.sleep(35)
        await restart(run)
        run.nodes["client1"].flags.update(build.check({"checks": checks("HEAD")})[0])
        assert await send(run, "/v1/agent/reload", node="client1") == (200, "")
        assert await check_statuses(run) == {"same": "passing", "other": "critical"}

    with_web(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("after_s", [0, 4], ids=["before the first result", "after it"])
def test_reregistration_after_restart_keeps_instances_visible(after_s):
    async def scenario(run, web):
        async def register_all():
            await register(run, "service", {"name": "web"})
            await register(run, "check", {"name": "up", "service_id": "web", **CHECK})

        await register_all()
        await asyncio.sleep(35)
        await restart(run)
        await asyncio.sleep(after_s)
        await register_all()
        await stays_passing(run)
        assert (await run.json("client1", "/v1/agent/checks"))["up"]["Output"] != RESTORED_OUTPUT

    with_web(scenario)
