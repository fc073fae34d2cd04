"""The status that a check starts with, and how long a TTL report lasts, through edits, reloads and restarts."""

import asyncio

import pytest

from pyconsul_agent.agent.services.persist import BOOT_ID_FILE
from pyconsul_agent.config import build
from pyconsul_agent.lock_deadlines import RESTART_GRACE_S
from tests.support.acl_cluster import ROOT, simulate

pytestmark = pytest.mark.gate


def with_agent(scenario, **flags):
    async def whole(site):
        await scenario(await site.server(tokens={"default": ROOT}, **flags))

    simulate(whole)


def write_file(api, **definitions):
    api.node.flags.update(build.check(definitions)[0])


async def define(api, source, **fields):
    """Add or change the check `job`."""
    check = {"name": "job", **fields}
    if source == "check":
        await api.ok("PUT /v1/agent/check/register", check)
    elif source == "service":
        await api.ok("PUT /v1/agent/service/register", {"Name": "web", "Check": {"CheckID": "job", **check}})
    else:
        if source == "file":
            write_file(api, checks=[check])
        else:
            write_file(api, services=[{"name": "web", "check": {"id": "job", **check}}])
        await api.ok("PUT /v1/agent/reload")


async def restart(api, *, after_s=0.0, is_planned=False):
    await api.node.stop(for_restart=is_planned)
    await asyncio.sleep(after_s)
    api.node.start()
    await api.node.cluster.until("it leads", lambda: api.node.is_leader, 20)


async def report(api):
    await api.ok("PUT /v1/agent/check/pass/job?note=done")
    return asyncio.get_running_loop().time()


def status(api):
    return api.node.agent.state.check("job").status


async def expiry_time(api):
    await api.node.cluster.until("it expires", lambda: status(api) == "critical", 700)
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize(
    ("source", "ttl_s", "stop_s"),
    [
        *((source, 15, None) for source in ("file", "service in a file")),
        *((source, 601, 35) for source in ("check", "service", "file", "service in a file")),
    ],
)
def test_report_lasts_for_the_new_ttl_from_its_own_time(source, ttl_s, stop_s):
    async def scenario(api):
        await define(api, source, ttl="30s")
        reported_at = await report(api)
        await asyncio.sleep(10)
        await define(api, source, ttl=f"{ttl_s}s")
        if stop_s is not None:
            await restart(api, after_s=stop_s)
        assert await expiry_time(api) - reported_at == pytest.approx(ttl_s - 0.4, abs=0.7)

    with_agent(scenario)


@pytest.mark.parametrize(("source", "ttl_s", "is_planned"), [("check", 600, False), ("file", 30, True)])
def test_heartbeat_gets_a_whole_ttl_from_the_start_of_its_agent(source, ttl_s, is_planned):
    async def scenario(api):
        await define(api, source, ttl=f"{ttl_s}s")
        reported_at = await report(api)
        await asyncio.sleep(25)
        await restart(api, after_s=10, is_planned=is_planned)
        assert await expiry_time(api) - reported_at == pytest.approx(35 + ttl_s, abs=1)

    with_agent(scenario)


@pytest.mark.parametrize("is_planned", [False, True])
def test_repeated_restarts_do_not_keep_a_heartbeat_passing(is_planned):
    async def scenario(api):
        await define(api, "check", ttl="30s")
        await report(api)
        for expected in ("passing", "critical"):
            await asyncio.sleep(20)
            await restart(api, is_planned=is_planned)
            assert status(api) == expected

    with_agent(scenario)


def test_planned_restarts_add_only_one_grace_to_a_periodic_job():
    async def scenario(api):
        await define(api, "check", ttl="601s")
        reported_at = await report(api)
        for _ in range(2):
            await asyncio.sleep(20)
            await restart(api, is_planned=True)
        assert await expiry_time(api) - reported_at == pytest.approx(601 + RESTART_GRACE_S - 0.4, abs=0.7)

    with_agent(scenario)


@pytest.mark.parametrize("end", ["expiry", "removal", "shorter TTL", "other service", "reboot"])
def test_restart_revives_no_report_that_has_ended(end):
    async def scenario(api):
        await define(api, "file", ttl="30s")
        await report(api)
        check = {"name": "job", "ttl": "1h"}
        if end == "expiry":
            await asyncio.sleep(31)
            await define(api, "file", ttl="1h")
        elif end == "removal":
            await define(api, "file", name="other", ttl="1h")
        elif end == "shorter TTL":
            await asyncio.sleep(20)
            check["ttl"] = "15s"
        elif end == "other service":
            check["service_id"] = "web"
        else:
            files = api.node.agent._env.files
            files.make_dirs(BOOT_ID_FILE.rpartition("/")[0])
            files.write_atomic(BOOT_ID_FILE, b"next")
        write_file(api, checks=[check], services=[{"name": "web"}])
        await restart(api)
        assert status(api) == "critical"

    with_agent(scenario)


def test_registering_again_keeps_the_status_of_a_check():
    async def scenario(api):
        await define(api, "check", ttl="1h", status="critical")
        await report(api)
        for fields in ({"ttl": "2h", "status": "critical"}, {"ttl": "3h"}, {"tcp": "10.0.0.99:1", "interval": "9h"}):
            await define(api, "check", **fields)
            assert status(api) == "passing"
        await define(api, "check", ttl="1h", status="warning")
        assert status(api) == "passing"

    with_agent(scenario)


@pytest.mark.parametrize("source", ["check", "service"])
def test_repeated_registration_renews_a_heartbeat_before_and_after_a_restart(source):
    async def scenario(api):
        async def keep_registering():
            for _ in range(3):
                await define(api, source, ttl="10s", status="passing")
                await asyncio.sleep(6)
            assert status(api) == "passing"

        await keep_registering()
        await report(api)
        await keep_registering()
        await restart(api)
        await keep_registering()

    with_agent(scenario)


@pytest.mark.parametrize(("source", "ttl_s", "lasts_s"), [("service", 30, 50), ("file", 30, 30), ("service", 601, 601)])
def test_unchanged_definition_renews_only_a_heartbeat_and_only_over_http(source, ttl_s, lasts_s):
    async def scenario(api):
        await define(api, source, ttl=f"{ttl_s}s")
        reported_at = await report(api)
        await asyncio.sleep(20)
        await define(api, source, ttl=f"{ttl_s}s")
        assert await expiry_time(api) - reported_at == pytest.approx(lasts_s, abs=0.7)

    with_agent(scenario)


@pytest.mark.parametrize(
    ("source", "fields", "has_reported", "expires_at_s"),
    [
        ("check", {"ttl": "30s", "ServiceID": "web", "name": "other", "id": "job"}, True, 50),
        ("service", {"ttl": "15s"}, True, 35),
        ("service", {"ttl": "600s"}, True, 620),
        ("service", {"ttl": "30s", "notes": "new"}, False, 50),
        ("service", {"ttl": "601s"}, False, 601),
    ],
)
def test_changed_registration_renews_only_a_heartbeat(source, fields, has_reported, expires_at_s):
    async def scenario(api):
        await define(api, "service", ttl="30s", status="passing")
        started_at = await report(api) if has_reported else asyncio.get_running_loop().time()
        await asyncio.sleep(20)
        await define(api, source, status="passing", **fields)
        assert await expiry_time(api) - started_at == pytest.approx(expires_at_s, abs=0.7)

    with_agent(scenario)


def test_report_that_a_changed_registration_has_renewed_survives_a_restart():
    async def scenario(api):
        await define(api, "service", ttl="30s")
        await report(api)
        await asyncio.sleep(20)
        await define(api, "service", ttl="30s", notes="new")
        await restart(api, after_s=20)
        assert status(api) == "passing"

    with_agent(scenario)


@pytest.mark.parametrize("new_ttl", ["30s", "40s"])
@pytest.mark.parametrize(("verb", "wait_s"), [("pass", 31), ("fail", 1)])
def test_expired_or_failed_heartbeat_is_not_revived(verb, wait_s, new_ttl):
    async def scenario(api):
        await define(api, "service", ttl="30s", status="passing")
        await api.ok(f"PUT /v1/agent/check/{verb}/job")
        await asyncio.sleep(wait_s)
        await define(api, "service", ttl=new_ttl, status="passing")
        assert status(api) == "critical"
        await restart(api, is_planned=True)
        assert status(api) == "critical"

    with_agent(scenario)


def test_aliases_follow_node_checks_at_once_and_then_rest():
    async def scenario(api):
        await api.ok("PUT /v1/agent/service/register", {"Name": "web"})
        for name in ("job", "other"):
            await define(api, "check", name=name, AliasService="web")
        for enable, expected in (("true", "critical"), ("false", "passing")):
            await api.ok(f"PUT /v1/agent/maintenance?enable={enable}")
            await asyncio.sleep(0.1)  # virtual time passes only if the aliases stop waking each other
            assert status(api) == expected

    with_agent(scenario)


def test_crash_after_a_reload_does_not_bring_back_a_replaced_check():
    async def scenario(api):
        await define(api, "check", ttl="1h")
        await define(api, "file", ttl="1h")
        api.node.kill()
        write_file(api, checks=[])
        await restart(api)
        assert await api.ok("GET /v1/agent/checks") == {}

    with_agent(scenario)
