"""The backups that each enrolled server saves by default."""

import asyncio
import errno
import hmac

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.ops.cluster.backup.backup_directory import RESERVE_BYTES_MAX
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.sim.env import SimBlocking
from pyconsul_agent.wire.backup import encode_keys, public_key_of
from tests.sim.backup_support import FOLDER, list_backups, node_findings, read_backup_state
from tests.sim.enrollment_support import ROUTES, simulate
from tests.support.acl_cluster import API

OFTEN = {"interval": "20s", "retain": 3}


@pytest.mark.heavy
def test_first_backup_is_encrypted_and_retaken_on_restart_only_if_damaged():
    async def scenario(site):
        node = await site.found()
        await asyncio.sleep(6)
        (path,) = list_backups(site, node)
        seed = site.grant(node)["Trust"]["Seeds"][0].encode()
        assert seed in read_backup_state(site, node, path)
        assert b"\x1f\x8b\x08" not in site.files(node).read(path)[:64]
        site.secrets.add(site.read(node, "backup.key").strip())
        for _ in range(3):
            node.kill(power_loss=True)
            node.start()
            await asyncio.sleep(10)
        assert list_backups(site, node) == [path]
        gauges = {gauge["Name"]: gauge["Value"] for gauge in (await site.ok("GET /v1/agent/metrics"))["Gauges"]}
        assert [20 < age_s < 35 for name, age_s in gauges.items() if name.endswith("backup.age_seconds")] == [True]
        node.kill()
        site.files(node).write_atomic(path, site.files(node).read(path)[:-1])
        node.start()
        await asyncio.sleep(10)
        assert seed in read_backup_state(site, node, list_backups(site, node)[1])

    simulate(scenario)


def test_shared_thread_never_lists_the_backup_directory(monkeypatch):
    listed = []
    listed_on_shared_thread = []
    list_dir = SimFiles.list_dir
    run_shared = SimBlocking.__call__

    def watched(function):
        count = len(listed)
        result = function()
        listed_on_shared_thread.extend(listed[count:])
        return result

    monkeypatch.setattr(SimFiles, "list_dir", lambda files, path: listed.append(path) or list_dir(files, path))
    monkeypatch.setattr(SimBlocking, "__call__", lambda self, function: run_shared(self, lambda: watched(function)))

    async def scenario(site):
        node = await site.found()
        await asyncio.sleep(6)
        node.kill()
        node.start()
        await asyncio.sleep(6)

    simulate(scenario)
    assert FOLDER in listed and FOLDER not in listed_on_shared_thread


def test_damaged_key_file_is_preserved():
    async def scenario(site):
        node = await site.found()
        await asyncio.sleep(6)
        original_key = site.read(node, "backup.key")
        node.kill()
        site.files(node).write_atomic(f"{DATA_DIR}/backup.key", f"{original_key}cut".encode())
        node.start()
        await asyncio.sleep(10)
        assert (site.read(node, "backup.key"), site.read(node, "backup.key.damaged")) == (
            original_key,
            f"{original_key}cut",
        )

    simulate(scenario)


@pytest.mark.heavy
def test_disk_failure_raises_backup_failing_finding_and_keeps_old_backups():
    async def scenario(site):
        node = await site.found(backup=OFTEN)
        files, disk = site.files(node), node.host.disk
        files.make_dirs(FOLDER)
        files.write_atomic(foreign := f"{FOLDER}/20200101T000000Z-n1-00000000.backup", b"of an earlier cluster")
        await asyncio.sleep(90)
        backups_before = list_backups(site, node)
        assert (len(backups_before), backups_before[0]) == (4, foreign)

        disk.fail("write", errno.EIO, prefix=FOLDER, count=1000)
        await asyncio.sleep(45)
        assert "seconds old, and backups are failing" in (await node_findings(site, node))["backup-failing"]
        disk.clear_faults()
        disk.free_bytes = RESERVE_BYTES_MAX
        await asyncio.sleep(65)
        assert "to leave room for raft" in (await node_findings(site, node))["backup-failing"]
        assert list_backups(site, node) == backups_before
        await site.serving(node)

        disk.free_bytes *= 2
        await asyncio.sleep(65)
        assert "backup-failing" not in await node_findings(site, node)
        assert len(list_backups(site, node)) == 4
        assert list_backups(site, node)[-1] > backups_before[-1]

    simulate(scenario)


def test_backup_failing_verification_replaces_nothing(monkeypatch):
    async def scenario(site):
        node = await site.found(backup={"interval": "10s", "retain": 1})
        await asyncio.sleep(8)
        backups_before, files = list_backups(site, node), type(site.files(node))
        append = files.append
        monkeypatch.setattr(
            files,
            "append",
            lambda self, path, data, **kwargs: append(
                self, path, data[::-1] if FOLDER in path and len(data) > 99 else data, **kwargs
            ),
        )
        await asyncio.sleep(30)
        assert list_backups(site, node) == backups_before
        assert "damaged" in (await node_findings(site, node))["backup-failing"]

    simulate(scenario)


@pytest.mark.heavy
def test_original_key_decrypts_backups_after_founder_removal():
    async def scenario(site):
        first, second, third, _ = await site.whole()
        (key,) = {site.read(node, "backup.key") for node in (first, second, third)}
        await site.ok(f"POST {ROUTES}rotation", {"Subject": "ca"})
        await site.settled()
        await asyncio.sleep(2)
        ca_key = site.grant(first)["Trust"]["Authorities"][0]["Key"].splitlines()[1].encode()
        assert ca_key in read_backup_state(site, second, list_backups(site, second)[-1], key)

        first.kill()
        await site.serving(second)
        assert (await site.ok(f"DELETE {ROUTES}machines", {"Subject": "n1"}))["KnewBackupKey"]
        await site.settled()
        new = await site.join(await site.token("server"), retry_join=[second.ip])
        await asyncio.sleep(10)
        seed = site.grant(new)["Trust"]["Seeds"][0].encode()
        for node in (second, new):
            assert site.read(node, "backup.key") == key
            assert seed in read_backup_state(site, node, list_backups(site, node)[-1], key)

    simulate(scenario)


def test_key_derived_by_0_3_0_is_kept():
    async def scenario(site):
        node = await site.found()
        await asyncio.sleep(6)
        legacy_key = encode_keys([hmac.digest(site.grant(node)["Trust"]["Seeds"][0].encode(), b"backup", "sha256")])
        assert site.read(node, "backup.key") == legacy_key.decode()
        assert read_backup_state(site, node, list_backups(site, node)[0], legacy_key.decode())

    simulate(scenario)


@pytest.mark.gate
def test_replaced_key_is_erased_and_not_revived_by_restore():
    async def scenario(site):
        node = await site.found(backup=OFTEN)
        await asyncio.sleep(6)
        old_key, snapshot, key = site.read(node, "backup.key"), await site.snapshot(), bytes(range(32))
        for invalid in ("", "no hex", "00" * 32):
            assert "X25519" in (await site.said(f"PUT {ROUTES}backup-key", {"Subject": invalid}))[1]
        await site.ok(f"PUT {ROUTES}backup-key", {"Subject": public_key_of(key).hex()})
        await asyncio.sleep(2)
        assert read_backup_state(site, node, list_backups(site, node)[-1], encode_keys([key]).decode())

        node.kill(power_loss=True)
        node.start()
        await site.serving(node)
        await site.ok("PUT /v1/snapshot", snapshot)
        await asyncio.sleep(25)
        newest = list_backups(site, node)[-1]
        assert public_key_of(key).hex().encode() in read_backup_state(site, node, newest, encode_keys([key]).decode())
        with pytest.raises(DecodeError, match="another key"):
            read_backup_state(site, node, newest, old_key)
        assert not site.files(node).exists(f"{DATA_DIR}/backup.key")
        assert site.read(node, "backup.key.old") == old_key
        assert not (await site.ok(f"GET {ROUTES}backup-key"))["PrivateKeys"]

    simulate(scenario)


@pytest.mark.long
def test_leaderless_server_skips_backup_and_reports_overdue():
    async def scenario(site):
        first, second, third, _ = await site.whole(backup=OFTEN)
        token = site.read(third, "recovery.token").strip()
        first.kill()
        second.kill()
        await asyncio.sleep(5)
        backups_before = list_backups(site, third)
        await asyncio.sleep(120)
        assert list_backups(site, third) == backups_before
        assert "backup-overdue" in (await site.said("GET /v1/status/diagnosis", at=third, token=token))[1]

    simulate(scenario)


def test_backups_use_configured_directory():
    async def scenario(site):
        node = await site.found(backup={"path": "/mnt/backups"})
        await asyncio.sleep(6)
        assert (len(site.files(node).list_dir("/mnt/backups")), list_backups(site, node)) == (1, [])

    simulate(scenario)


@pytest.mark.gate
def test_zero_interval_disables_backups():
    async def scenario(site):
        node = await site.found(backup={"interval": "0s"}, telemetry={"prometheus_retention_time": "60s"})
        await asyncio.sleep(130)
        assert not site.files(node).exists(f"{DATA_DIR}/backups")
        assert await node_findings(site, node) == {}
        status, metrics = await site.said("GET /v1/agent/metrics?format=prometheus")
        assert (status, "history_bytes" in metrics, "backup_age_seconds" in metrics) == (200, True, False)

    simulate(scenario)


@pytest.mark.gate
def test_deleted_backup_is_replaced_once_per_interval():
    async def scenario(site):
        node = await site.found(backup={"interval": "2m"})
        counts = []
        for wait_s in (8, 10, 100, 16, 10):
            await asyncio.sleep(wait_s)
            counts.append(len(list_backups(site, node)))
            if counts[-1]:
                site.files(node).remove_tree(FOLDER)
        assert counts == [1, 1, 0, 1, 1]

    simulate(scenario)


def test_age_is_that_of_the_newest_backup_that_is_left():
    async def scenario(site):
        node = await site.found(backup={"interval": "5m"})
        await asyncio.sleep(320)
        for _ in ("the second backup", "its replacement"):
            site.files(node).remove(list_backups(site, node)[-1])
            await asyncio.sleep(30)
        gauges = (await site.ok("GET /v1/agent/metrics"))["Gauges"]
        assert [350 < gauge["Value"] < 390 for gauge in gauges if "backup.age" in gauge["Name"]] == [True]

    simulate(scenario)


def test_backup_that_is_gone_has_no_age():
    async def scenario(site):
        node = await site.found()
        await asyncio.sleep(8)
        site.files(node).remove_tree(FOLDER)
        site.files(node).write_atomic(FOLDER, b"not a directory")
        await asyncio.sleep(60)
        assert (await node_findings(site, node))["backup-failing"].startswith("The server has no verified backup")
        gauges = (await site.ok("GET /v1/agent/metrics"))["Gauges"]
        assert not [gauge for gauge in gauges if gauge["Name"].endswith("backup.age_seconds")]

    simulate(scenario)


@pytest.mark.heavy
def test_detached_server_reports_it_and_saves_one_backup_without_a_leader():
    async def scenario(site):
        _, follower, _, _ = nodes = await site.whole()
        await site.ok("PUT /v1/kv/last-acknowledged", b"1")
        await asyncio.sleep(1)
        follower.raft.storage.detached_reason = "log.sqlite was deleted"
        for node in nodes:
            if node is not follower:
                node.kill()
        await asyncio.sleep(30)
        token = site.read(follower, "admin.token").strip()
        diagnosis = await API(site.env.net, follower).ok("GET /v1/status/diagnosis", token=token)
        assert ("log-detached", "critical") in [(item["Kind"], item["Severity"]) for item in diagnosis["Findings"]]
        assert b"last-acknowledged" in read_backup_state(site, follower, (paths := list_backups(site, follower))[-1])
        await asyncio.sleep(30)
        assert list_backups(site, follower) == paths

    simulate(scenario)
