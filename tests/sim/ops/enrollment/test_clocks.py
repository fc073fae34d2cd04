"""One wrong clock does no lasting harm to an enrolled cluster."""

import asyncio

import pytest

from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.server.agreed_time import JUMP_HOLD_S
from tests.sim.backup_support import list_backups
from tests.sim.enrollment_support import ROUTES, YEAR_S, rotate, simulate, trust_secrets

DAY_S = 86400


async def finding_kinds(site):
    return {finding["Kind"] for finding in (await site.ok("GET /v1/status/diagnosis"))["Findings"] or ()}


@pytest.mark.heavy_variants
@pytest.mark.parametrize("restarts", [False, True], ids=["a jump", "a start"])
def test_single_server_with_fast_clock_keeps_ca_and_join_tokens(restarts):
    async def scenario(site):
        node = await site.found()
        token, before = await site.token(), trust_secrets(site, node)
        if restarts:
            node.kill()
        node.host.wall_offset_s += 4 * YEAR_S
        if restarts:
            node.start()
        await asyncio.sleep(30)
        await site.token()
        node.host.wall_offset_s -= 4 * YEAR_S
        await asyncio.sleep(5)
        assert trust_secrets(site, node) == before
        await site.join(token)

    simulate(scenario)


@pytest.mark.heavy
def test_fast_leader_clock_affects_neither_ca_nor_backup_dates():
    async def scenario(site):
        await site.whole(backup={"interval": "60s"})
        leader = site.cluster.leader
        before = trust_secrets(site, leader)
        leader.host.wall_offset_s += 4 * YEAR_S
        await asyncio.sleep(JUMP_HOLD_S + 30)
        assert site.cluster.leader is leader
        assert trust_secrets(site, leader) == before
        assert len({path.rpartition("/")[2][:4] for path in list_backups(site, leader)}) == 1

    simulate(scenario)


@pytest.mark.heavy
def test_clock_jump_past_ca_expiry_delays_rotation_only_briefly():
    async def scenario(site):
        nodes = await site.whole()

        def succession():
            return site.grant(nodes[0])["Trust"]["Succession"]

        site.jump(6 * YEAR_S)
        await asyncio.sleep(JUMP_HOLD_S - 20)
        await site.serving(*nodes, within_s=1)
        assert len(succession()) == 1
        await site.cluster.until("the CA is replaced", lambda: len(succession()) == 2, 20)

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("ahead_s", [3 * DAY_S, 30 * DAY_S, 6 * YEAR_S])
def test_cluster_created_with_fast_clock_works_after_correction(ahead_s):
    async def scenario(site):
        site.offset_s = ahead_s
        node = await site.found()
        early_client = await site.join(await site.token())
        site.jump(-ahead_s)
        await asyncio.sleep(60)
        await site.serving(early_client, await site.join(await site.token()))
        in_state = node.server._enrolling._rows.trust()
        assert certificates.valid_from(in_state.authorities[0].certificate) < site.now
        await rotate(site, "ca")
        await site.settled()
        await site.serving(early_client)
        assert await finding_kinds(site) == {"connect-ca-not-yet-valid"}
        new_root = {"Provider": "consul", "Config": {"PrivateKeyBits": 384}, "ForceWithoutCrossSigning": True}
        await site.ok("PUT /v1/connect/ca/configuration", new_root)
        await asyncio.sleep(10)
        assert await finding_kinds(site) == set()

    simulate(scenario)


@pytest.mark.gate
def test_upcoming_ca_replacement_is_reported_until_rotation():
    async def scenario(site):
        node = await site.found()
        node.kill()
        site.jump(3 * YEAR_S - 20 * DAY_S)
        node.start()
        await site.serving(node)
        await asyncio.sleep(10)
        assert await finding_kinds(site) == {"ca-replacement-due"}
        await site.ok(f"POST {ROUTES}rotation", {"Subject": "ca"})
        await site.settled()
        await asyncio.sleep(10)
        assert await finding_kinds(site) == set()

    simulate(scenario)
