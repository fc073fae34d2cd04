"""What checks keep when their service is registered again or the agent reloads, in virtual time."""

import asyncio

import pytest

from tests.sim.single import send, with_agents
from tests.support.check_target import TARGET, Target

REGISTER = "/v1/agent/service/register?replace-existing-checks=true"


def service(**check_fields):
    return {"Name": "web", "Check": {"HTTP": f"http://{TARGET}/", "Interval": "10s", **check_fields}}


def with_target(scenario):
    async def whole(run):
        async with Target(run.world) as target:
            await scenario(run, target)

    with_agents(whole)


async def check_status(run):
    return (await run.json("server1", "/v1/agent/checks"))["service:web"]["Status"]


@pytest.mark.gate
@pytest.mark.parametrize("again", [REGISTER, "/v1/agent/reload"])
def test_unchanged_check_keeps_counter_and_schedule(again):
    async def scenario(run, target):
        await send(run, REGISTER, service(FailuresBeforeCritical=4))
        await asyncio.sleep(6)
        target.status, started_at = 500, run.world.loop.time()
        while await check_status(run) == "passing" and run.world.loop.time() < started_at + 60:
            assert (await send(run, again, service(FailuresBeforeCritical=4)))[0] == 200
            await asyncio.sleep(1)
        assert (await check_status(run), len(target.asked["/"])) == ("critical", 1 + 4)
        assert run.world.loop.time() > started_at + 30

    with_target(scenario)


@pytest.mark.gate
def test_reregistration_does_not_prevent_check_timeout():
    async def scenario(run, target):
        await send(run, REGISTER, service())
        await asyncio.sleep(6)
        target.before_answer = lambda: asyncio.sleep(11)
        for _ in range(25):
            await send(run, REGISTER, service())
            await asyncio.sleep(1)
        assert await check_status(run) == "critical"
        await send(run, "/v1/agent/service/deregister/web")
        await asyncio.sleep(12)

    with_target(scenario)


def test_changed_check_replaces_running_one():
    async def scenario(run, target):
        await send(run, REGISTER, service())
        await send(run, REGISTER, service(HTTP=f"http://{TARGET}/new"))
        await asyncio.sleep(20)
        assert set(target.asked) == {"/new"}

    with_target(scenario)


@pytest.mark.parametrize("again", [REGISTER, "/v1/agent/reload"])
def test_reregistration_keeps_maintenance_mode(again):
    async def scenario(run, target):
        await send(run, REGISTER, service())
        await send(run, "/v1/agent/service/maintenance/web?enable=true")
        await send(run, again, service())
        assert "_service_maintenance:web" in await run.json("server1", "/v1/agent/checks")

    with_target(scenario)


def test_first_expectation_failure_syncs_immediately():
    async def scenario(run, target):
        target.status = 500
        await send(run, REGISTER, service(Expect={"Status": [204]}))
        await asyncio.sleep(10)
        (row,) = await run.json("server1", "/v1/health/checks/web")
        assert "500" in row["Output"]

    with_target(scenario)
