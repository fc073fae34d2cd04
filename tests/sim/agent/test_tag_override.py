"""With `EnableTagOverride`, the agent tells a real override from tags that are merely old."""

import asyncio

import pytest

from pyconsul_agent.config import build
from tests.sim.single import send, with_agents

pytestmark = pytest.mark.gate


async def register(run, tag):
    body = {"Name": "pg", "Tags": [tag], "EnableTagOverride": True}
    assert await send(run, "/v1/agent/service/register", body, node="client1") == (200, "")


async def override(run, tag):
    service = {"Service": "pg", "Tags": [tag], "EnableTagOverride": True}
    body = {"Node": "client1", "SkipNodeUpdate": True, "Service": service}
    assert await send(run, "/v1/catalog/register", body) == (200, "true")


async def restart(run):
    client = run.nodes["client1"]
    client.kill()
    client.start()
    await run.cluster.until("it has started", lambda: client.started, 30)


async def tags_after(run, delay_s):
    await asyncio.sleep(delay_s)
    return (await run.json("server1", "/v1/catalog/services"))["pg"]


@pytest.mark.parametrize("steps", ["restart register", "register register", "register restart"])
def test_tags_that_are_registered_during_an_outage_reach_the_catalog(steps):
    async def scenario(run):
        await register(run, "replica")
        assert await tags_after(run, 3) == ["replica"]
        await run.nodes["server1"].stop()
        for step in steps.split():
            await (restart(run) if step == "restart" else register(run, "primary"))
        run.nodes["server1"].start()
        assert await tags_after(run, 60) == ["primary"]

    with_agents(scenario)


def test_agents_tags_win_after_a_restore_and_a_later_override_stays():
    async def scenario(run):
        await register(run, "replica")
        assert await tags_after(run, 3) == ["replica"]
        snapshot = await run.ask("server1", "GET", "/v1/snapshot")
        await register(run, "primary")
        assert (await run.ask("server1", "PUT", "/v1/snapshot", snapshot.body)).status == 200
        assert await tags_after(run, 10) == ["primary"]
        await override(run, "drained")
        await restart(run)
        assert await tags_after(run, 10) == ["drained"]
        await register(run, "primary")
        assert await tags_after(run, 5) == ["drained"]

    with_agents(scenario)


def test_tags_that_were_edited_in_a_file_reach_the_catalog_after_a_restart():
    async def scenario(run):
        for tag in ("replica", "primary"):
            service = {"name": "pg", "tags": [tag], "enable_tag_override": True}
            run.nodes["client1"].flags.update(build.check({"services": [service]})[0])
            await restart(run)
            assert await tags_after(run, 5) == [tag]
        await override(run, "drained")
        await restart(run)
        assert await tags_after(run, 5) == ["drained"]

    with_agents(scenario)
