"""A server without enrollment saves backups if its configuration has a `backup` block."""

import asyncio
import io

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.wire import backup
from tests.support.acl_cluster import simulate

DATA = "/consul/data"


def files_of(api):
    return api.node.agent._env.files


def backups(api):
    files = files_of(api)
    return sorted(files.list_dir(f"{DATA}/backups")) if files.is_dir(f"{DATA}/backups") else []


def decrypted(api, name):
    keys = backup.decode_keys(files_of(api).read(f"{DATA}/backup.key"))
    return b"".join(backup.decrypt_backup([files_of(api).read(f"{DATA}/backups/{name}")], keys))


async def restart(site, api):
    await api.node.stop()
    api.node.start()
    await asyncio.sleep(30)


async def finding_kinds(api):
    return [finding["Kind"] for finding in (await api.ok("GET /v1/status/diagnosis"))["Findings"]]


@pytest.mark.parametrize(("flags", "count"), [({}, 0), ({"backup": {}}, 1), ({"backup": {"interval": "0s"}}, 0)])
def test_only_a_block_turns_backups_on(flags, count):
    async def scenario(site):
        api = await site.server(**flags)
        await asyncio.sleep(30)
        await restart(site, api)
        assert len(backups(api)) == count
        assert await finding_kinds(api) == []

    simulate(scenario)


def test_backups_are_rotated_and_restore_and_so_does_the_one_before_a_restore():
    async def scenario(site):
        api = await site.server(backup={"interval": "10s", "retain": 2})
        await api.ok("PUT /v1/kv/precious", "1")
        await asyncio.sleep(60)
        _, newest = backups(api)
        archive = decrypted(api, newest)
        await api.ok("DELETE /v1/kv/precious")
        await api.ok("PUT /v1/snapshot", archive)
        assert await api.ok("GET /v1/kv/precious?raw") == 1
        (before,) = (name for name in backups(api) if "before-restore" in name)
        await api.ok("PUT /v1/snapshot", decrypted(api, before))
        assert (await api.said("GET /v1/kv/precious"))[0] == 404

    simulate(scenario)


def test_backup_can_be_verified_with_a_file_of_several_keys(tmp_path):
    async def scenario(site):
        api = await site.server(backup={"interval": "10s"})
        await api.ok("PUT /v1/kv/precious", "1")
        await asyncio.sleep(30)
        name = backups(api)[-1]
        (tmp_path / "copy").write_bytes(files_of(api).read(f"{DATA}/backups/{name}"))
        other_key = backup.encode_keys([bytes(backup.KEY_BYTES)])
        (tmp_path / "keys").write_bytes(other_key + files_of(api).read(f"{DATA}/backup.key"))

    simulate(scenario)
    out = io.StringIO()
    words = ["backup", "verify", f"-backup-key-file={tmp_path / 'keys'}", str(tmp_path / "copy")]
    assert main(words, out=out, err=out, stdin=io.BytesIO(), environ={}) == 0
    assert ["Keys", "1"] in [line.split() for line in out.getvalue().splitlines()]
    assert "can be restored with `snapshot restore`" in out.getvalue()


def test_new_cluster_does_not_rotate_the_backups_of_the_lost_one_away():
    async def scenario(site):
        api = await site.server(backup={"interval": "10s", "retain": 1})
        await asyncio.sleep(12)
        earlier_names = set(backups(api))
        files_of(api).remove(f"{DATA}/raft/backup-series")  # as when `raft` is deleted
        await restart(site, api)
        await asyncio.sleep(60)
        assert len(earlier_names) == 1 and earlier_names < set(backups(api))

    simulate(scenario)


def test_damaged_key_is_a_finding_and_is_not_replaced():
    async def scenario(site):
        api = await site.server(backup={"interval": "10s"})
        key = files_of(api).read(f"{DATA}/backup.key")
        files_of(api).write_atomic(f"{DATA}/backup.key", key[:20])
        await restart(site, api)
        assert await finding_kinds(api) == ["backup-failing"]
        assert files_of(api).read(f"{DATA}/backup.key") == key[:20]
        files_of(api).write_atomic(f"{DATA}/backup.key", key)
        await asyncio.sleep(120)
        assert await finding_kinds(api) == []

    simulate(scenario)
