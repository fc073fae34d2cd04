"""Without enrollment, the key that the operator has stored opens the backups of servers that join later."""

import asyncio

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.wire import backup
from tests.support.acl_cluster import simulate

pytestmark = pytest.mark.gate

KEY = f"{DATA_DIR}/backup.key"


def files_of(api):
    return api.node.agent._env.files


def backups(api):
    names = sorted(files_of(api).list_dir(f"{DATA_DIR}/backups"))
    return [files_of(api).read(f"{DATA_DIR}/backups/{name}") for name in names]


def opens(key_file, data):
    try:
        return bool(b"".join(backup.decrypt_backup([data], backup.decode_keys(key_file))))
    except DecodeError as error:
        assert "another key" in str(error)
        return False


async def join(site, name, other, **flags):
    api = await site.agent(name, server=True, retry_join=[other.node.ip], **flags)
    await asyncio.sleep(30)
    return api


async def restart(api):
    await api.node.stop()
    api.node.start()
    await asyncio.sleep(40)


async def backup_findings(api):
    findings = (await api.ok("GET /v1/status/diagnosis"))["Findings"] or ()
    return [finding["Kind"] for finding in findings if finding["Kind"].startswith("backup")]


def test_first_key_opens_every_backup_after_all_servers_were_replaced():
    async def scenario(site):
        first = await site.server(backup={})
        await asyncio.sleep(10)
        stored_key = files_of(first).read(KEY)
        second = await join(site, "second", first, backup={})
        assert await first.node.leave()
        third = await join(site, "third", second, backup={})
        assert await second.node.leave()
        await restart(third)
        await third.ok("PUT /v1/snapshot", (await third.ask("GET /v1/snapshot")).body)
        assert len(backups(third)) == 2
        for data in backups(third):
            assert opens(stored_key, data) and opens(files_of(third).read(KEY), data)
        assert await backup_findings(third) == []
        assert stored_key.strip() not in "".join(site.log).encode()

    simulate(scenario)


def test_replaced_key_inherits_nothing_and_differing_keys_are_no_finding():
    async def scenario(site):
        first = await site.server(backup={"interval": "10s"})
        second = await join(site, "second", first, backup={"interval": "10s"})
        old_backup = backups(second)[-1]
        new_key = backup.encode_keys([bytes(range(32))])
        files_of(second).write_atomic(KEY, new_key)
        await restart(second)
        assert opens(files_of(first).read(KEY), old_backup)
        assert opens(new_key, backups(second)[-1]) and not opens(files_of(first).read(KEY), backups(second)[-1])
        assert backups(first)[-1].startswith(backup.FORMAT_2)
        assert await backup_findings(second) == []

    simulate(scenario)


def test_others_without_backups_are_no_finding():
    async def scenario(site):
        second = await join(site, "second", await site.server(), backup={})
        assert opens(files_of(second).read(KEY), backups(second)[0])
        assert await backup_findings(second) == []

    simulate(scenario)


def test_key_that_cannot_be_learned_is_a_finding_until_it_is():
    async def scenario(site):
        first = await site.server(backup={})
        await asyncio.sleep(10)
        first.node.server.core.evidence.backup_keys = None  # as an earlier release answers
        second = await join(site, "second", first, backup={})
        await restart(second)
        assert await backup_findings(second) == ["backup-key-unshared"]
        assert [opens(files_of(first).read(KEY), data) for data in backups(second)] == [False]
        await restart(first)
        await asyncio.sleep(30)
        assert await backup_findings(second) == []
        assert [opens(files_of(first).read(KEY), data) for data in backups(second)] == [False, True]

    simulate(scenario)
