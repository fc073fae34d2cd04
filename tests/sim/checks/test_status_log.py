"""What the log says about the status of checks."""

import asyncio
import re

from tests.sim.single import send, with_agents


def test_each_change_of_status_is_logged_once():
    async def scenario(run):
        lines = []
        run.cluster.log = lambda node, text: lines.append(text)
        await send(run, "/v1/agent/check/register", {"Name": "closed", "TCP": "127.0.0.1:9", "Interval": "1s"})
        await send(run, "/v1/agent/check/register", {"Name": "job", "TTL": "5s"})
        for number, verb in enumerate(("pass", "pass", "warn", "warn")):
            await send(run, f"/v1/agent/check/{verb}/job?note={number}")
        await asyncio.sleep(15)
        await send(run, "/v1/agent/check/register", {"Name": "closed", "TCP": "127.0.0.1:9", "Interval": "1s"})
        await send(run, "/v1/agent/reload")
        await asyncio.sleep(3)
        log = "\n".join(lines)
        assert re.findall(r"Check is now (\w+).*closed", log) == ["critical"]
        assert re.findall(r"Check is now (\w+).*job", log) == ["passing", "warning", "critical"]

    with_agents(scenario)
