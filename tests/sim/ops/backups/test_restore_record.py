"""What `snapshot restore` leaves behind: a backup of the replaced state, and a journal that says who restored."""

import asyncio
import errno

import pytest

from pyconsul_agent.errors import RaftError
from pyconsul_agent.server.history.folder import GAPS_FILE
from pyconsul_agent.server.snapshots import Snapshots
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.disk import SimFiles
from tests.sim import enrollment_support
from tests.sim.backup_support import FOLDER, read_backup_state
from tests.support import journal_api
from tests.support.acl_cluster import API, simulate
from tests.support.journal_api import ALL_VALUES, assert_gone, get_changes, journal_files, present, restart

DAY_S = 86400


async def restore_over_a_write(api):
    """Write `lost` after a snapshot, restore that, and write `later`. Return a position before the restore."""
    snapshot = (await api.ask("GET /v1/snapshot")).body
    await api.ok("PUT /v1/kv/lost", "secret")
    position = await present(api)
    await api.ok("PUT /v1/snapshot", snapshot)
    await api.ok("PUT /v1/kv/later", str(position))
    return position


async def change_summary(api, query=""):
    rows = await get_changes(api, f"kind=kv&kind=restore&{query}")
    return [row.get("Key", row["Action"]) for row in rows]


@pytest.mark.gate
@pytest.mark.parametrize("power_loss", [False, True])
def test_restore_is_journaled_with_actor_and_invalidates_earlier_positions(power_loss):
    async def scenario(site):
        api = await site.server(history=ALL_VALUES)
        accessor = (await api.ok("GET /v1/acl/token/self"))["AccessorID"]
        positions = [await restore_over_a_write(api) for _ in range(2)]
        for _ in range(2):
            assert await change_summary(api) == await change_summary(api, "newest") == ["lost", "restore", "later"] * 2
            assert [row["Actor"] for row in await get_changes(api) if row["Kind"] == "restore"] == [accessor] * 2
            assert [row["Value"] for row in await get_changes(api, "key=lost&values")] == ["c2VjcmV0"] * 2
            for position in positions:
                assert "replaced by a snapshot" in (await assert_gone(api, position))["Reason"]
                assert (await api.said(f"PUT /v1/changes/rollback?prefix=&index={position}"))[0] == 410
            since = (await api.ok("GET /v1/changes"))["Since"]["Index"]
            assert "restore" not in {row["Kind"] for row in await get_changes(api, f"index={since}")}
            await asyncio.sleep(2)
            await restart(site, api, power_loss=power_loss)

    simulate(scenario)


def test_restore_is_hidden_from_unauthorized_caller():
    async def scenario(site):
        api = await site.server()
        await restore_over_a_write(api)
        assert len(await get_changes(api, "kind=restore")) == 1
        assert (await api.ok("GET /v1/changes?kind=restore", token=""))["Changes"] == []

    simulate(scenario)


def test_pre_restore_position_is_rejected_without_gaps_file():
    """An earlier release does not read that list."""

    async def scenario(site):
        api = await site.server()
        position = await restore_over_a_write(api)
        files = SimFiles(api.node.host.disk)
        await restart(site, api, meanwhile=lambda: files.remove(f"{journal_api.FOLDER}/{GAPS_FILE}"))
        await assert_gone(api, position - 1)
        assert await change_summary(api) == ["restore", "later"]

    simulate(scenario)


@pytest.mark.parametrize("restarts", [False, True], ids=["a jump", "a start"])
def test_temporary_clock_jump_drops_no_history(restarts):
    async def scenario(site):
        api = await site.server(history=ALL_VALUES)
        position = await present(api)
        await api.ok("PUT /v1/kv/old", "v")
        await restart(site, api)
        api.node.host.wall_offset_s = 4 * DAY_S
        if restarts:
            await restart(site, api)
        for _ in range(3):
            await api.ok("PUT /v1/kv/new", "v")
            await asyncio.sleep(60)
        api.node.host.wall_offset_s = 0
        assert (await get_changes(api, f"index={position}&key=old&values"))[0]["Value"] == "dg=="

    simulate(scenario)


def test_unenrolled_server_saves_snapshot_before_restore():
    async def scenario(site):
        api = await site.server()
        await restore_over_a_write(api)
        files = SimFiles(api.node.host.disk)
        (name,) = files.list_dir(f"{DATA_DIR}/backups")
        await api.ok("PUT /v1/snapshot", files.read(f"{DATA_DIR}/backups/{name}"))
        assert await api.said("GET /v1/kv/lost?raw") == (200, "secret")

    simulate(scenario)


@pytest.mark.gate
def test_snapshot_without_acls_keeps_enrolled_cluster_secured():
    async def scenario(site):
        old = site.cluster.add("old", "10.0.0.21", server=True, bootstrap_expect=1)
        old.start()
        await asyncio.sleep(20)
        api = API(site.env.net, old)
        await api.ok("PUT /v1/kv/kept", "v", token="")
        snapshot = (await api.ask("GET /v1/snapshot", token="")).body
        old.kill()
        server = await site.found()
        await site.ok("PUT /v1/snapshot", snapshot)
        client = await site.join(await site.token(), retry_join=[server.ip])
        assert await site.said("GET /v1/kv/kept?raw", at=client) == (200, "v")
        assert (await site.said("PUT /v1/kv/kept", "w", at=client, token=""))[0] == 403
        assert (await site.said("PUT /v1/acl/bootstrap", token=""))[0] == 403

    enrollment_support.simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("role", ["server", "client"])
def test_agent_replaces_restored_instances_within_seconds(role):
    async def scenario(site):
        server = await site.found()
        agent = server if role == "server" else await site.join(await site.token(), retry_join=[server.ip])
        await site.ok("PUT /v1/agent/service/register", {"Name": "web", "ID": "stopped"}, at=agent)
        await asyncio.sleep(10)  # the syncs after the join are over
        snapshot = await site.snapshot()
        await site.ok("PUT /v1/agent/service/register", {"Name": "web", "ID": "running"}, at=agent)
        await site.ok("PUT /v1/agent/service/deregister/stopped", at=agent)
        for _ in range(2):
            await site.ok("PUT /v1/snapshot", snapshot)
            await asyncio.sleep(5)
            assert [row["ServiceID"] for row in await site.ok("GET /v1/catalog/service/web")] == ["running"]

    enrollment_support.simulate(scenario)


@pytest.mark.gate
def test_agents_resync_when_restore_fails_after_commit(monkeypatch):
    put_in_place = Snapshots._put_in_place

    async def fail_after_commit(*arguments):
        await put_in_place(*arguments)
        raise RaftError("leadership lost while committing log")

    async def scenario(site):
        server = await site.found()
        client = await site.join(await site.token(), retry_join=[server.ip])
        await site.ok("PUT /v1/agent/service/register", {"Name": "web"}, at=client)
        await asyncio.sleep(10)  # the syncs after the join are over
        snapshot = await site.snapshot()
        await site.ok("PUT /v1/agent/service/deregister/web", at=client)
        for _ in range(2):
            with pytest.raises(AssertionError, match="leadership lost"):
                await site.ok("PUT /v1/snapshot", snapshot)
            await asyncio.sleep(5)
            assert await site.ok("GET /v1/catalog/service/web") == []

    monkeypatch.setattr(Snapshots, "_put_in_place", fail_after_commit)
    enrollment_support.simulate(scenario)


@pytest.mark.gate
def test_failed_pre_restore_backup_aborts_restore_without_skip_backup_flag():
    async def scenario(site):
        node = await site.found()
        snapshot = await site.snapshot()
        await site.ok("PUT /v1/kv/kept", "v")
        node.host.disk.fail("write", errno.ENOSPC, prefix=FOLDER, count=1000)
        status, text = await site.said("PUT /v1/snapshot", snapshot)
        assert (status, "nothing was restored" in text, "-skip-backup" in text) == (500, True, True)
        assert (await site.said("GET /v1/kv/kept"))[0] == 200
        await site.ok("PUT /v1/snapshot?skip-backup", snapshot)
        assert (await site.said("GET /v1/kv/kept"))[0] == 404

    enrollment_support.simulate(scenario)


@pytest.mark.heavy
def test_restore_names_its_backup_and_only_leader_keeps_replaced_values():
    async def scenario(site):
        _, follower, _, client = await site.whole(history=ALL_VALUES, backup={"interval": "10s", "retain": 1})
        leader, snapshot = site.cluster.leader, await site.snapshot()
        await site.ok("PUT /v1/kv/lost", "replaced-value")
        await asyncio.sleep(2)
        response = await API(site.env.net, client).ask("PUT /v1/snapshot", snapshot, token=site.admin)
        name, _, path = response.headers["x-pyconsul-backup"].partition(":")
        await asyncio.sleep(30)
        assert name == leader.name
        assert b"replaced-value" in read_backup_state(site, leader, path)

        for node, has_value in ((leader, True), (follower, False)):
            rows = (await site.ok("GET /v1/changes?stale&kind=kv&kind=restore&newest&limit=2", at=node))["Changes"]
            assert [(row["Kind"], row.get("HasValue")) for row in rows] == [("kv", has_value), ("restore", None)]
            disk_bytes = b"".join(inode.data for inode in journal_files(API(site.env.net, node)).values())
            assert (b"replaced-value" in disk_bytes) == has_value

    enrollment_support.simulate(scenario)
