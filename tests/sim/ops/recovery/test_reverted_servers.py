"""What the findings say after all servers were reverted to older disks."""

import asyncio
import copy

import pytest

from tests.sim.enrollment_support import simulate
from tests.sim.takeover_support import QUIET, recover, wait_until_leader


async def reverts_reported(site, node):
    """Return the summaries of the `log-reverted` findings that this machine shows."""
    findings = (await site.ok("GET /v1/status/diagnosis", at=node))["Findings"] or ()
    return [finding["Summary"] for finding in findings if finding["Kind"] == "log-reverted"]


async def power_cycle(site, servers, images=None):
    """Restart the servers together, from their current logs or from `images`, and wait for a minute."""
    for server in servers:
        server.kill(power_loss=True)
    await asyncio.sleep(1)
    for server in servers:
        if images:
            server.host.disk.store["raft"] = images[server]
        server.start()
    await asyncio.sleep(60)
    assert site.cluster.leader


async def save_disks_and_write(site, servers):
    """Return copies of the servers' logs, which lack the key `later`."""
    images = {server: copy.deepcopy(server.host.disk.store["raft"]) for server in servers}
    await site.ok("PUT /v1/kv/later", "1")
    await asyncio.sleep(12)
    return images


@pytest.mark.heavy
@pytest.mark.parametrize("later_restarts", [0, 2], ids=["later term", "earlier term"])
def test_client_distinguishes_cluster_revert_from_restart(later_restarts):
    async def scenario(site):
        *servers, client = await site.whole(**QUIET)
        images = await save_disks_and_write(site, servers)
        for _ in range(later_restarts):
            await power_cycle(site, servers)
        assert await reverts_reported(site, client) == []

        await power_cycle(site, servers, images)
        assert (await site.said("GET /v1/kv/later"))[0] == 404
        for node in (client, servers[0]):
            (summary,) = await reverts_reported(site, node)
            assert f"may be lost: {client.name} saw index" in summary
        assert sum("lacks log entries that were committed" in line for line in site.log) == 1

        await client.leave()
        client.start()
        await asyncio.sleep(15)
        assert await reverts_reported(site, servers[0]) == []

    simulate(scenario)


@pytest.mark.heavy
def test_recovery_from_an_older_log_is_not_reported_as_a_revert():
    async def scenario(site):
        survivor, *lost_servers, client = await site.whole(**QUIET)
        images = await save_disks_and_write(site, [survivor])
        for server in (survivor, *lost_servers):
            server.kill()
        await asyncio.sleep(1)
        survivor.host.disk.store["raft"] = images[survivor]
        recover(site, survivor)
        survivor.start()
        await wait_until_leader(site, survivor)
        await site.serving(client, within_s=60)
        await asyncio.sleep(60)
        assert (await site.said("GET /v1/kv/later"))[0] == 404
        assert await reverts_reported(site, client) == []

    simulate(scenario)
