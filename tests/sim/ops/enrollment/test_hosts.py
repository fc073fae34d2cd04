"""Enrolled machines that are cloned, or started with a join token or a port that does not fit."""

import asyncio

import pytest

from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.wire.join_token import JoinToken
from tests.sim.enrollment_support import rotate, simulate

COPIED_FILES = ("node-id", "enrollment.json", "enrollment.key", "serf/local.snapshot", "serf/servers.json")


@pytest.mark.gate
@pytest.mark.parametrize("is_stopped_early", [False, True])
def test_clone_does_not_change_catalog(is_stopped_early):
    async def scenario(site):
        await site.found()
        token = await site.token()
        original = await site.join(token)
        await site.ok("PUT /v1/agent/service/register", {"Name": "db"}, at=original)
        await asyncio.sleep(5)
        before = await site.ok("GET /v1/health/service/db")
        assert [row["Node"]["Address"] for row in before] == [original.ip]

        clone = site.add(token, name=original.name)
        site.files(clone).make_dirs(f"{DATA_DIR}/serf")
        for name in COPIED_FILES:
            site.files(clone).write_atomic(f"{DATA_DIR}/{name}", site.files(original).read(f"{DATA_DIR}/{name}"))
        clone.start()
        if is_stopped_early:
            await asyncio.sleep(2)
            await clone.leave()
        else:
            await site.cluster.until("the clone stops", lambda: clone.exit_codes, 30)
            assert clone.exit_codes == [78]
            assert "is this data directory a copy" in await site.refusal(clone)
        await asyncio.sleep(5)
        assert await site.ok("GET /v1/health/service/db") == before

    simulate(scenario)


@pytest.mark.gate
def test_enrolled_agent_logs_why_join_token_is_ignored():
    async def scenario(site):
        await site.found()
        server = await site.join(await site.token("server"))
        client = await site.join(await site.token())
        await rotate(site, "ca")  # the client no longer knows the CA that its token names
        foreign = JoinToken("server", "ab" * 32, bytes(24)).text()
        for node, token, level, cause in (
            (client, client.join_token, "INFO", "already enrolled"),
            (server, server.join_token, "INFO", "already enrolled"),
            (server, foreign, "WARN", "is for another cluster"),
        ):
            await node.stop()
            node.join_token, log_start = token, len(site.log)
            node.start()
            await site.serving(node)
            (line,) = [line for line in site.log[log_start:] if "The join token is ignored" in line]
            assert level in line and cause in line

    simulate(scenario)


def test_join_address_with_port_gets_server_port_hint():
    async def scenario(site):
        await site.found()
        node = site.add(await site.token(), retry_join=["10.0.0.77:9300"], retry_max=1)
        assert "-server-port" in await site.refusal(node)

    simulate(scenario)
