"""Ephemeral machines: they are retired automatically, and a living one is never lost."""

import asyncio

import pytest

from pyconsul_agent.app.exit_codes import EXIT_REMOVED
from pyconsul_agent.ops.cluster.enrollment.server.presence import ARRIVAL_GRACE_S
from tests.sim.enrollment_support import ROUTES, YEAR_S, remove, simulate
from tests.sim.fleet_support import accepted_credentials, copy_credentials, list_machines, retirement_lines
from tests.sim.takeover_support import QUIET, cut_off, restore, wait_until_leader


@pytest.mark.heavy
def test_retired_machine_reenrolls_despite_expired_token():
    async def scenario(site):
        server = await site.found(**QUIET)
        node = await site.join(await site.token(RetireAfter=40, TTL=20))
        disk, trust = copy_credentials(site, node), site.grant(server)["Trust"]
        assert await accepted_credentials(site, disk) == {"token", "certificate"}
        await node.leave()
        await asyncio.sleep(30)
        assert "n2" in await list_machines(site)
        await asyncio.sleep(25)
        assert set(await list_machines(site)) == set(server.statuses()) == {"n1"}
        assert await accepted_credentials(site, disk) == set()
        assert "has expired" in await site.refusal(site.add(node.join_token))
        node.join_token = None
        node.start()
        await site.serving(node)
        assert copy_credentials(site, node).key != disk.key
        assert await accepted_credentials(site, disk) == set()
        assert site.grant(server)["Trust"] == trust

    simulate(scenario)


@pytest.mark.gate
def test_name_is_reusable_only_after_holder_is_gone():
    async def scenario(site):
        await site.found(**QUIET)
        token = await site.token(RetireAfter=3600, Uses=1)
        old = await site.join(token, name="web")
        disk = copy_credentials(site, old)
        assert "taken by a running machine" in await site.refusal(site.add(token, name="web"))
        old.kill(power_loss=True)
        assert "the name web is taken" in await site.refusal(site.add(await site.token(RetireAfter=60), name="web"))
        new = site.add(token, name="web")
        new.start()
        await site.serving(new, within_s=25)
        assert await accepted_credentials(site, disk) == set()
        old.start()
        await site.cluster.until("the old one stops", lambda: not old.process.running, 60)
        await site.serving(new)
        assert len(retirement_lines(site)) == 1

    simulate(scenario)


@pytest.mark.gate
def test_first_machine_wins_name_conflict():
    async def scenario(site):
        await site.found(**QUIET)
        token = await site.token(RetireAfter=1)
        twins = [site.add(token, name="web") for _ in range(2)]
        for node in twins:
            node.start()
        await asyncio.sleep(ARRIVAL_GRACE_S + 10)
        assert sorted(node.process.running for node in twins) == [False, True]
        assert retirement_lines(site) == []

    simulate(scenario)


@pytest.mark.heavy
def test_faults_never_retire_live_machine():
    async def scenario(site):
        *servers, _ = await site.whole(**QUIET)
        node = await site.join(await site.token(RetireAfter=20))
        for skewed_node, jump_s in ((site.cluster.leader, YEAR_S), (node, -YEAR_S)):
            skewed_node.host.wall_offset_s += jump_s
            await asyncio.sleep(30)
            skewed_node.host.wall_offset_s -= jump_s
        await site.serving(node)
        first = site.cluster.leader
        cut_off(site, first)
        await asyncio.sleep(60)
        site.world.network.heal()
        await asyncio.sleep(1)
        for other in servers:
            if other is not first:
                await other.stop()
                other.start()
        await site.serving(node)
        for server in servers:
            server.kill()
        await asyncio.sleep(60)
        for server in servers:
            server.start()
        await site.serving(node)
        await asyncio.sleep(ARRIVAL_GRACE_S + 10)
        assert retirement_lines(site) == []

    simulate(scenario)


@pytest.mark.heavy
def test_long_partitioned_machine_reenrolls_without_restart():
    async def scenario(site):
        await site.found(**QUIET)
        node = await site.join(await site.token(RetireAfter=10))
        cut_off(site, node)
        await site.cluster.until("it is retired", lambda: retirement_lines(site), 40)
        site.world.network.heal()
        await site.serving(node, within_s=90)

    simulate(scenario)


@pytest.mark.heavy
def test_restore_keeps_live_machines_and_revives_no_retired_key():
    async def scenario(site):
        await site.found(**QUIET)
        before_token = await site.snapshot()
        token = await site.token(RetireAfter=20)
        old = await site.join(token, name="web")
        other = await site.join(token)
        with_old, disks = await site.snapshot(), [copy_credentials(site, old), copy_credentials(site, other)]
        await old.leave()
        await other.leave()
        new = await site.join(token, name="web")
        await site.cluster.until("both are retired", lambda: len(retirement_lines(site)) == 2, 40)
        await site.ok(f"POST {ROUTES}rotation", {"Subject": "admin"})
        await asyncio.sleep(1)
        for archive in (with_old, before_token):
            await site.ok("PUT /v1/snapshot", archive)
            await asyncio.sleep(2)
            assert set(await list_machines(site)) == {"n1", "web"}
            assert [await accepted_credentials(site, disk) for disk in disks] == [set(), set()]
            await site.serving(new)
        await site.join(token)
        assert new.exit_codes == []

    simulate(scenario)


@pytest.mark.heavy
def test_live_machine_reclaims_name_after_restore_to_new_cluster():
    async def scenario(site):
        server = await site.found(**QUIET)
        token = await site.token(RetireAfter=3600)
        old = await site.join(token, name="web")
        archive = await site.snapshot()
        await old.leave()
        new = await site.join(token, name="web", retry_join=[server.ip, "10.0.0.4"])
        server.kill()
        await wait_until_leader(site, restore(site, site.add(), archive))
        await site.serving(new, within_s=120)
        assert (await list_machines(site))["web"]["RetireAfter"] == 3600

    simulate(scenario)


@pytest.mark.gate
def test_removed_machine_cannot_reenroll_even_after_restore():
    async def scenario(site):
        await site.found(**QUIET)
        token = await site.token(RetireAfter=60)
        node = await site.join(token)
        archive = await site.snapshot()
        await remove(site, "n2")
        await site.settled()
        assert node.exit_codes == [EXIT_REMOVED]
        await site.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(2)
        assert "was revoked" in await site.refusal(site.add(token))

    simulate(scenario)


def test_only_clients_can_be_ephemeral():
    async def scenario(site):
        await site.found(**QUIET)
        await asyncio.sleep(2)
        body = {"Subject": "server", "TTL": 60, "RetireAfter": 60}
        assert "for clients only" in (await site.said(f"POST {ROUTES}tokens", body))[1]

    simulate(scenario)
