"""A restored or recovered server takes over machines after a real disaster, and never by accident."""

import asyncio

import pytest

from pyconsul_agent.app.exit_codes import EXIT_REMOVED
from pyconsul_agent.ops.cluster.recovery.leader_polls import POLL_S
from pyconsul_agent.ops.cluster.recovery.leader_record import RECORD_FILE
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from tests.sim.backup_support import node_findings
from tests.sim.enrollment_support import ROUTES, remove, rotate, simulate
from tests.sim.takeover_support import QUIET, attempt, authority, cut_off, recover, restore, wait_until_leader


async def start_small_cluster(site):
    """Return a server, its client, and a snapshot from before the key `later`."""
    site.flags = QUIET
    server = await site.found()
    client = await site.join(await site.token())
    archive = await site.snapshot()
    await site.ok("PUT /v1/kv/later", "1")
    return server, client, archive


async def has_later(site, node):
    return (await site.said("GET /v1/kv/later", at=node))[0] == 200


@pytest.mark.heavy
@pytest.mark.parametrize("clock_s", [300, -300])
def test_clients_do_not_join_drill_cluster_after_power_loss(clock_s):
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        for node in (server, client):
            node.kill()
        drill = site.add()
        drill.host.wall_offset_s += clock_s
        await wait_until_leader(site, restore(site, drill, archive))
        drill.kill()
        for node in (server, client):
            node.start()
        await site.serving(server, client)
        await asyncio.sleep(5)
        for node in (server, client):
            node.kill(power_loss=True)
        site.world.power_on(server.host)
        for node in (drill, client):
            node.start()
        await site.cluster.until("the drill stops", lambda: drill.exit_codes[-1:] == [EXIT_REMOVED], 30)
        assert "(according to n2), so this server will remain stopped" in await site.refusal(drill)
        server.start()
        await site.serving(server, client)
        assert await has_later(site, client)

    simulate(scenario)


@pytest.mark.heavy
def test_client_joins_restored_server_only_after_takeover_is_confirmed():
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        server.kill(power_loss=True)
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await asyncio.sleep(40)
        assert authority(site, client) == authority(site, server)
        assert any("run `cluster recover`" in line for line in site.log)
        await site.ok(f"POST {ROUTES}takeover")
        await site.serving(client, within_s=20)
        assert not await has_later(site, client)

    simulate(scenario)


@pytest.mark.gate
def test_client_partitioned_with_drill_stays_in_production():
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        drill = site.add()
        cut_off(site, server)
        await wait_until_leader(site, restore(site, drill, archive))
        await asyncio.sleep(30)
        site.world.network.heal()
        await site.cluster.until("the drill stops", lambda: not drill.process.running, 30)
        await site.serving(client)
        assert await has_later(site, client)

    simulate(scenario)


@pytest.mark.gate
def test_removal_in_drill_does_not_stop_production_servers():
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        drill, admin = site.add(), site.admin
        site.cluster.isolate(drill)
        await wait_until_leader(site, restore(site, drill, archive))
        assert await attempt(site, drill, f"DELETE {ROUTES}machines", {"Subject": "n1"}, admin) == 200
        await asyncio.sleep(10)
        site.world.network.heal()
        await site.cluster.until("the drill stops", lambda: not drill.process.running, 30)
        await site.serving(server, client)
        assert server.exit_codes == [] and await has_later(site, client)

    simulate(scenario)


@pytest.mark.heavy
def test_offline_client_rejoins_but_removed_server_cannot():
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        for node in (server, client):
            node.kill(power_loss=True)
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await remove(site, "n1")
        await site.settled()
        await asyncio.sleep(60)
        client.start()
        await site.serving(client, within_s=25)
        server.start()
        await site.cluster.until("the removed server stops", lambda: server.exit_codes == [EXIT_REMOVED], 30)
        await site.serving(new, client)

    simulate(scenario)


@pytest.mark.heavy
def test_trial_restore_stays_isolated_across_restart(monkeypatch):
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        checks = [{"name": "web", "tcp": f"{server.ip}:8500", "interval": "1s"}]
        trial, admin, reached_hosts = site.add(retry_join=[server.ip], checks=checks), site.admin, set()
        original_reaches = site.world.network.reaches

        def noting(source, target):
            if source is trial.host is not target:
                reached_hosts.add(target.name)
            return original_reaches(source, target)

        monkeypatch.setattr(site.world.network, "reaches", noting)
        await wait_until_leader(site, restore(site, trial, archive, trial=True))
        trial.kill()
        trial.init, trial.init_flags = False, {}
        server.kill()
        trial.start()
        await asyncio.sleep(30)
        assert (await trial.agent.ask("GET", "/v1/kv/up?raw", token=admin)).body == b"1"
        assert (await trial.agent.ask("GET", "/v1/agent/checks", token=admin)).body.strip() == b"{}"
        assert b'"trial"' in (await trial.agent.ask("GET", "/v1/status/diagnosis", token=admin)).body
        assert trial.agent.options.resolved.http == ("127.0.0.1",)
        assert sum("This is a trial" in line for line in site.log) == 2
        assert reached_hosts == set() and authority(site, client) == authority(site, server)

    simulate(scenario)


def test_init_is_rejected_if_retry_join_finds_live_server():
    async def scenario(site):
        server = await site.found()
        second_founder = site.add(name="n1", retry_join=[server.ip])
        assert "a cluster already exists, with a server at 10.0.0.1:8300" in await site.refusal(second_founder)
        assert not site.files(second_founder).exists(f"{DATA_DIR}/enrollment.json")

    simulate(scenario)


@pytest.mark.heavy
def test_drill_snapshot_restores_data_but_not_ca():
    async def scenario(site):
        server, client, archive = await start_small_cluster(site)
        drill, before = site.add(), authority(site, server)
        site.cluster.isolate(drill)
        await wait_until_leader(site, restore(site, drill, archive))
        drill_archive = (await drill.agent.ask("GET", "/v1/snapshot", token=site.admin)).body
        drill.kill()
        await site.ok("PUT /v1/snapshot", drill_archive)
        await asyncio.sleep(10)
        await site.serving(server, client)
        assert authority(site, server) == authority(site, client) == before

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("role", ["server", "client"])
def test_offline_machine_newer_than_snapshot_can_be_removed(role):
    async def scenario(site):
        first = await site.found(**QUIET)
        archive = await site.snapshot()
        young = await site.join(await site.token(role))
        await young.leave()
        first.kill(power_loss=True)
        first.start()
        await wait_until_leader(site, first)
        await site.ok("PUT /v1/snapshot", archive)
        await remove(site, young.name)
        await site.settled()
        young.start()
        await site.cluster.until("it stops", lambda: young.exit_codes[-1] == EXIT_REMOVED, 30)

    simulate(scenario)


@pytest.mark.heavy
def test_removed_name_unknown_to_snapshot_cannot_rejoin():
    async def scenario(site):
        server, _, archive = await start_small_cluster(site)
        young = await site.join(await site.token())
        for node in (server, young):
            node.kill()
        server.host.disk.wipe()
        await wait_until_leader(site, restore(site, server, archive))
        assert "can no longer return" in (await site.said(f"DELETE {ROUTES}machines", {"Subject": young.name}))[1]
        young.start()
        await site.cluster.until("it stops", lambda: young.exit_codes == [EXIT_REMOVED], 30)

    simulate(scenario)


@pytest.mark.heavy
def test_removed_servers_stop_even_after_forming_own_quorum():
    async def scenario(site):
        left, *lost_servers, client = await site.whole(**QUIET)
        for node in (left, *lost_servers):
            node.kill(power_loss=True)
        recover(site, left)
        left.start()
        await wait_until_leader(site, left)
        for node in lost_servers:
            await remove(site, node.name)
            await site.settled()
        await site.serving(client)
        cut_off(site, *lost_servers)
        for node in lost_servers:
            node.start()
        await site.cluster.until("they elect one", lambda: any(node.is_leader for node in lost_servers), 20)
        site.world.network.heal()
        await site.cluster.until(
            "both stop", lambda: all(node.exit_codes == [EXIT_REMOVED] for node in lost_servers), 20
        )
        left.kill()
        for node in lost_servers:
            assert "was removed from the cluster" in await site.refusal(node)

    simulate(scenario)


@pytest.mark.heavy
def test_new_server_records_first_leader_within_one_poll():
    async def scenario(site):
        site.flags = QUIET
        await site.found()
        node = site.add(await site.token("server"))
        node.start()
        await site.cluster.until("it has a leader", lambda: node.running and node.raft.leader_address, 20)
        await asyncio.sleep(POLL_S + 0.05)
        node.kill(power_loss=True)
        assert make_env(site.world, node.host).files.exists(f"{DATA_DIR}/{RECORD_FILE}")

    simulate(scenario)


@pytest.mark.heavy
def test_recovered_server_regains_clients_after_missed_rotations():
    async def scenario(site):
        *lost_servers, left, client = await site.whole(**QUIET)
        left.kill()
        for subject in ("ca", "gossip"):
            await rotate(site, subject)
            await site.settled(200)
        for node in lost_servers:
            node.kill()
        await asyncio.sleep(3)
        recover(site, left)
        left.start()
        await site.serving(left, client, within_s=30)
        lost_servers[0].start()
        await site.serving(lost_servers[0])
        assert "data-set-aside" in await node_findings(site, lost_servers[0])

    simulate(scenario)


@pytest.mark.long
def test_survivors_converge_on_trust_and_keep_data():
    async def scenario(site):
        site.flags = QUIET
        servers = [await site.found()]
        servers += [await site.join(await site.token("server")) for _ in range(4)]
        await asyncio.sleep(15)
        servers[4].kill()
        await rotate(site, "ca")
        await site.settled(200)
        await site.ok("PUT /v1/kv/later", "1")
        await asyncio.sleep(1)
        for node in servers:
            node.kill()
        recover(site, *servers[3:])
        for node in servers[3:]:
            node.start()
        await site.serving(*servers[3:], within_s=30)
        assert await has_later(site, servers[4])
        assert [node.exit_codes for node in servers[3:]] == [[], []]

    simulate(scenario)


@pytest.mark.heavy
def test_recovery_aborts_when_quorum_exists():
    async def scenario(site):
        *other_servers, victim, client = await site.whole(**QUIET)
        victim.kill()
        recover(site, victim)
        victim.start()
        await site.serving(victim)
        assert any("The recovery was cancelled" in line for line in site.log)

        victim.kill()
        cut_off(site, victim, client)
        recover(site, victim)
        victim.start()
        await wait_until_leader(site, victim)
        await site.ok("PUT /v1/kv/later", "1", at=other_servers[0])
        site.world.network.heal()
        await site.cluster.until("it stops", lambda: victim.exit_codes == [EXIT_REMOVED], 30)
        await site.serving(*other_servers, client)
        assert await has_later(site, client)

    simulate(scenario)
