"""The journal of changes on a state machine and a simulated disk, without raft."""

import asyncio
import os
import stat
import tarfile
import tracemalloc
from pathlib import Path

import msgpack
import pytest

from pyconsul_agent.acl.authorizer import MANAGE_ALL, Authorizer
from pyconsul_agent.acl.rules import Rule, Rules
from pyconsul_agent.aio.defect_record import DefectRecord
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.server.history import blocks
from pyconsul_agent.server.history import journal as module
from pyconsul_agent.server.history.folder import JournalFiles, Segment
from pyconsul_agent.server.history.journal import Journal
from pyconsul_agent.server.history.pages import Page, Reader
from pyconsul_agent.server.history.recorder import JournalRecorder
from pyconsul_agent.server.history.row_types import KEY_SET, KEYS_DELETED, as_keys_deleted
from pyconsul_agent.server.history.rows import CommitRowBuilder, deleted_version, value_bytes_of
from pyconsul_agent.server.history.selection import Selection
from pyconsul_agent.sim.disk import SimDisk, SimFiles
from pyconsul_agent.sim.world import World
from pyconsul_agent.state import kv
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.history import ChangesRequest
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire.msgpack import encode
from pyconsul_agent.wire.raft import single_chunk_extensions

NOW_NS = 1_800_000_000 * 10**9


class Lines(list):
    def __init__(self):
        self.defects = DefectRecord(lambda: 0)

    def warn(self, message, **pairs):
        self.append(message)

    info = error = warn


async def soon(work):
    await asyncio.sleep(0.001)
    return work()


class Server:
    """Entry N sets the key `k<N>`; every other one with flags, which takes a transaction."""

    def __init__(self, files, path="/history", max_bytes=2**24, max_age_s=3600, prefixes=(b"",)):
        self.index, self.log = 0, Lines()
        self.machine = StateMachine(Store(), lambda: 0.0)
        config = HistoryConfig(max_age_s=max_age_s, max_bytes=max_bytes, kv_prefixes=prefixes)
        self.journal = Journal(
            config, JournalFiles(files, path, soon), self.log, applied=lambda: self.index, wall_ns=lambda: NOW_NS
        )
        self.recorder = JournalRecorder(
            self.journal, config, self.machine.store, self.log, caught_up_index=lambda: 0, wall_ns=lambda: NOW_NS
        )
        self.machine.observe(self.recorder)

    async def start(self, last_index=10**6, snapshot=0):
        await self.journal.load()
        self.journal.start(last_index)
        if snapshot:
            self.index = snapshot
            self.recorder.on_state_replaced(snapshot, at_start=True)
        return self

    def write(self, count=1, value=b"v" * 300, at=GoTime(1_700_000_000), actor=""):  # noqa: B008 -- frozen
        for index in range(self.index + 1, self.index + count + 1):
            request = KVSRequest(op="set", dir_ent=DirEntry(key=b"k%d" % index, value=value, flags=index % 2))
            data = bytes([CommandType.KVS]) + encode(request)
            entry = LogEntry(index=index, term=1, type=EntryType.COMMAND, data=data, appended_at=at)
            self.machine.apply(replace(entry, extensions=single_chunk_extensions(actor)) if actor else entry)
            self.index = index

    async def read(self, after=0, rights=MANAGE_ALL, **overrides):
        """None if changes are gone."""
        request = ChangesRequest(**{"limit": 10_000, **overrides})
        page, reader = (
            Page(request, Selection(request, rights, self.journal.values, 0, lists=False)),
            Reader(self.journal),
        )
        if request.newest:
            await reader.read_backward(page, after, self.journal.head)
        elif not await reader.forward(page, after, self.journal.head):
            return None
        return page.changes

    async def indexes(self, after=0, **overrides):
        changes = await self.read(after, **overrides)
        return None if changes is None else [change.index for change in changes]


def encode_rows(rows, size, through_index):
    return blocks.encode(block for block, _ in blocks.encode_write(rows, size, through_index))


def run_with_disk(scenario, seed=1):
    with World(seed) as world:
        disk = SimDisk(world.draw("disk"))
        world.run(scenario(disk))


@pytest.mark.parametrize("seed", range(12))
def test_replay_after_power_loss_has_no_duplicates_or_gaps(seed, monkeypatch):
    monkeypatch.setattr(module, "TAIL_BYTES", 3000)

    async def scenario(disk):
        dead = False
        server = await Server(SimFiles(disk, lambda: dead), max_bytes=2**17).start()
        for step in range(8 + seed):
            server.write(5)
            if step == 5:
                server.machine.snapshot()
            await asyncio.sleep(0.7)
        dead, last = True, server.index
        disk.crash()
        await server.journal.stop()
        server = await Server(SimFiles(disk), max_bytes=2**17).start(last, snapshot=30)
        server.write(last - 30 + 3)
        await asyncio.sleep(2)
        assert await server.indexes() == list(range(1, last + 4))
        assert await server.indexes(17, limit=9) == list(range(18, 27))
        assert await server.indexes(newest=True, limit=40) == list(range(last - 36, last + 4))
        assert await server.indexes(newest=True, key=b"k3") == [3]
        await server.journal.stop()

    run_with_disk(scenario, seed)


def test_replay_beyond_memory_limit_loses_nothing(monkeypatch):
    async def scenario(disk):
        server = await Server(SimFiles(disk)).start()
        server.write(200)
        await server.journal.stop()
        monkeypatch.setattr(module, "UNWRITTEN_BYTES_MAX", 20_000)
        monkeypatch.setattr(module, "WRITE_AFTER_BYTES", 10_000)
        server = await Server(SimFiles(disk)).start()
        server.write(202)
        assert await server.indexes() == list(range(1, 203))
        await server.journal.stop()

    run_with_disk(scenario)


@pytest.mark.parametrize(("last_index", "snapshot", "since"), [(5, 0, 0), (20, 15, 15)])
def test_journal_resets_on_gap_to_log(last_index, snapshot, since):
    async def scenario(disk):
        server = await Server(SimFiles(disk)).start()
        server.write(10, b"of another history")
        await server.journal.stop()
        server = await Server(SimFiles(disk)).start(last_index, snapshot)
        server.write(2, b"v")
        assert [change.value for change in await server.read(since, values=True)] == [b"v", b"v"]
        assert server.journal.since == since
        await server.journal.stop()

    run_with_disk(scenario)


def test_full_disk_bounds_memory_and_reports_gap(monkeypatch):
    monkeypatch.setattr(module, "UNWRITTEN_BYTES_MAX", 20_000)
    monkeypatch.setattr(module, "WRITE_AFTER_BYTES", 10_000)

    async def scenario(disk):
        server = await Server(SimFiles(disk)).start()
        server.write(3)
        await asyncio.sleep(2)
        disk.full = True
        for _ in range(20):
            server.write(10)
            await asyncio.sleep(1)
            assert len(server.journal.tail(0, server.index)) < 50
        assert await server.indexes(3) is None
        disk.full, since = False, server.journal.since
        await server.journal.stop()
        server = await Server(SimFiles(disk)).start(snapshot=203)
        assert await server.indexes(since) == list(range(since + 1, 204)) != []
        await server.journal.stop()

    run_with_disk(scenario)


def test_journal_bug_does_not_fail_commit(monkeypatch):
    async def scenario(disk):
        server = await Server(SimFiles(disk)).start()
        server.write(2)
        with monkeypatch.context() as broken:
            broken.setattr(CommitRowBuilder, "derive", lambda commit, *_: commit._add(()))
            server.write()
        server.write()
        assert len(server.machine.store.tables.kvs) == 4
        assert server.log == ["the journal cannot record a commit", "starting a new journal"]
        assert (await server.indexes(2), await server.indexes(3)) == (None, [4])
        await server.journal.stop()

    run_with_disk(scenario)


def test_missing_segment_drops_earlier_segments():
    async def scenario(disk):
        files = SimFiles(disk)
        server = await Server(files, max_bytes=2**16).start()
        for _ in range(4):
            server.write(15)
            await asyncio.sleep(2)
            server.write(1)
            await asyncio.sleep(2)
        await server.journal.stop()
        files.remove("/history/" + [name for name in files.list_dir("/history") if name.endswith(".v2")][1])
        server = await Server(files, max_bytes=2**16).start(snapshot=64)
        assert await server.indexes() is None
        assert await server.indexes(server.journal.since) == list(range(33, 65))
        await server.journal.stop()

    run_with_disk(scenario)


def test_entry_without_timestamp_uses_server_time():
    async def scenario(disk):
        server = await Server(SimFiles(disk)).start()
        for timestamp in (GoTime(1_700_000_000, 5), GoTime(), GoTime(2**40)):
            server.write(at=timestamp)
        assert [change.time_ns for change in await server.read()] == [1_700_000_000 * 10**9 + 5, NOW_NS, NOW_NS]
        await server.journal.stop()

    run_with_disk(scenario)


async def test_only_the_owner_can_read_the_files(tmp_path):
    server = await Server(RealFiles(), f"{tmp_path}/history").start()
    server.write()
    await server.journal.stop()
    paths = [tmp_path / "history", *(tmp_path / "history").iterdir()]
    folder, *files = (stat.S_IMODE(os.stat(path).st_mode) for path in paths)
    assert folder == 0o700 and len(files) > 1 and set(files) == {0o600}


def test_large_delete_transaction_records_bounded_net_effect():
    store, derived_rows = Store(), []
    for number in range(3000):
        kv.set_value(store, 1, b"t/%04d" % number, b"v" * 100)
    kv.set_value(store, 1, b"a", b"v")

    class Recorder:
        def committed(self, index, replaced, cleared):
            assert cleared
            derived_rows.extend(CommitRowBuilder(index, 0, (b"",), 100_000, "", store.tables).derive(replaced, cleared))

    store.recorder = Recorder()
    with store.begin(2) as txn:
        kv.put(txn, DirEntry(key=b"t/never seen", value=b"x"))
        kv.put(txn, DirEntry(key=b"t/0001", value=b"never seen"))
        kv.delete_tree(txn, b"t/")
        kv.put(txn, DirEntry(key=b"t/0007", value=b"again"))
        kv.delete(txn, b"a")
    assert derived_rows[0][3:] == (b"t/0007", 0, "", b"again", (1, 0, b"v" * 100), "", "")
    stored_rows = [row for block in blocks.decode(encode_rows(derived_rows, 10**6, 2)) for row in block.rows()]
    assert {row[2] for row in stored_rows[1:]} == {KEYS_DELETED}
    assert [key for row in stored_rows[1:] for key in row[3]] == [b"a", *(b"t/%04d" % n for n in range(3000) if n != 7)]
    deletions = [as_keys_deleted(row) for row in stored_rows[1:]]
    versions = [
        version for row in deletions for position in range(len(row.keys)) if (version := deleted_version(row, position))
    ]
    assert versions[2] == (1, 0, b"v" * 100) and 500 < len(versions) < 1000


def test_torn_write_is_discarded():
    row = (1, 0, KEYS_DELETED, [b"k"] * 6000, (), "")
    first, second = encode_rows([], 0, 0), encode_rows([row, row], 10**6, 1)
    assert {len(blocks.decode(first + second[:end])) for end in range(0, len(second), 97)} == {1}
    assert len(blocks.decode(first + second + bytes(100))) == 3


async def test_format_1_journal_loads_completely(tmp_path):
    with tarfile.open(Path(__file__).parents[3] / "conformance/released/0.2.0/g.tar.gz") as archive:
        files = {
            Path(member.name).name: archive.extractfile(member).read()
            for member in archive
            if "history/" in member.name
        }
    (tmp_path / "history").mkdir()
    for name, data in files.items():
        (tmp_path / "history" / name).write_bytes(data)
    (segment,) = (name for name in files if name.endswith(".v1"))
    rows = [row for block in blocks.decode(files[segment]) for row in msgpack.unpackb(block.packed)]
    expected_indexes = [row[0] for row in rows for _ in (row[3] if row[2] == KEYS_DELETED else [1])]
    values = [row[6] for row in rows if row[2] == KEY_SET and row[6] is not None]
    for _ in range(2):  # without its index, and then with it beside a segment of today
        server = await Server(RealFiles(), f"{tmp_path}/history", max_age_s=10**9).start()
        changes = await server.read(server.journal.since, values=True)
        assert [change.index for change in changes] == expected_indexes and server.journal.since == int(segment[:20])
        assert [change.value for change in changes if change.has_value] == values != []
        assert {change.actor for change in changes} == {""}
        await server.journal.stop()
    assert (tmp_path / "history" / segment).read_bytes() == files[segment]
    assert (tmp_path / "history" / f"{segment}.index").exists()


async def test_pre_upgrade_values_are_not_rebuilt_from_log(tmp_path):
    (tmp_path / "prefixes").write_bytes(b"\n")  # all keys, since nobody knows when
    (tmp_path / f"{0:020d}-{NOW_NS}.v1").write_bytes(encode_rows([], 0, 2))
    await (await Server(RealFiles(), str(tmp_path)).start()).journal.stop()
    for path in tmp_path.glob("*.v*"):
        path.unlink()
    server = await Server(RealFiles(), str(tmp_path)).start()
    server.write(3, at=GoTime(NOW_NS // 10**9))
    assert [change.has_value for change in await server.read()] == [False, False, True]
    await server.journal.stop()


def make_authorizer(*rules):
    rules_by_kind = {
        kind: tuple(Rule(name, level, "") for rule_kind, name, level in rules if rule_kind == kind)
        for kind, _, _ in rules
    }
    return Authorizer(Rules(rules_by_kind, {}), default_allow=False)


@pytest.mark.heavy_variants
@pytest.mark.parametrize(
    ("rules", "asked", "indexes"),
    [
        ([("key", "k77", "read"), ("key_prefix", "k400", "read")], {}, [77, 400, *range(4000, 4010)]),
        ([("key_prefix", "", "read"), ("key_prefix", "k", "deny"), ("key", "k5", "read")], {}, [5]),
        ([("key_prefix", "", "read")], {"prefix": b"k333"}, [333, *range(3330, 3340)]),
        ([("key_prefix", "", "read")], {"actor": "leader:members"}, []),
        ([("key_prefix", "", "read")], {"since_ns": 1_700_000_000 * 10**9 + 10**10}, []),
    ],
)
def test_narrow_read_decodes_few_rows_even_after_index_loss(rules, asked, indexes, monkeypatch):
    monkeypatch.setattr(module, "SEGMENT_BYTES", 20_000)
    decoded_blocks, rows_of = [], blocks.Block.rows
    monkeypatch.setattr(blocks.Block, "rows", lambda block: decoded_blocks.append(block) or rows_of(block))

    async def scenario(disk):
        files = SimFiles(disk)
        server = await Server(files).start()
        for _ in range(20):
            server.write(300, b"v", actor="a token")
            await asyncio.sleep(2)
        for spoil in (lambda path: None, files.remove, lambda path: files.write_atomic(path, files.read(path)[:-9])):
            await server.journal.stop()
            for name in files.list_dir("/history"):
                if name.endswith(".index"):
                    spoil(f"/history/{name}")
            server = await Server(files).start(snapshot=6000)
            assert await server.indexes(rights=make_authorizer(*rules), **asked) == indexes
            await asyncio.sleep(300)
            decoded_blocks.clear()
            assert await server.indexes(newest=True, rights=make_authorizer(*rules), **asked) == indexes
            assert len(decoded_blocks) <= 4  # of 200
        await server.journal.stop()

    run_with_disk(scenario)


@pytest.mark.parametrize(("prefix", "warning_count"), [(b"k1", 1), (b"k", 0)])
def test_narrower_prefixes_warn_once_if_values_are_erased(prefix, warning_count):
    async def scenario(disk):
        server = await Server(SimFiles(disk)).start()
        server.write(3, at=GoTime(NOW_NS // 10**9))
        await server.journal.stop()
        lines = []
        for _ in range(2):
            server = await Server(SimFiles(disk), prefixes=(prefix,)).start()
            await asyncio.sleep(2)
            await server.journal.stop()
            lines += server.log
        assert ["no longer covers" in line for line in lines] == [True] * warning_count

    run_with_disk(scenario)


@pytest.mark.parametrize("place", ["memory", "files", "both"])
@pytest.mark.parametrize(("prefixes", "missed_entries"), [((b"",), True), ((b"",), False), ((), True)])
def test_catching_up_from_snapshot_warns_once_if_values_are_erased(place, prefixes, missed_entries):
    async def scenario(disk):
        server = await Server(SimFiles(disk), prefixes=prefixes).start()
        server.write(3, at=GoTime(NOW_NS // 10**9))
        if place == "both":
            await asyncio.sleep(2)
        elif place == "files":
            await server.journal.stop()
            server = await Server(SimFiles(disk), prefixes=prefixes).start()
        server.index = 10
        server.recorder.on_state_replaced(10, at_start=False, missed_entries=missed_entries)
        await asyncio.sleep(2)
        assert ["a snapshot replaced" in line for line in server.log] == [True] * bool(prefixes and missed_entries)
        await server.journal.stop()

    run_with_disk(scenario)


@pytest.mark.parametrize(("prefix", "size", "warning_count"), [(b"", 3000, 1), (b"", 300, 0), (b"other", 3000, 0)])
def test_commits_beyond_value_budget_warn_once(prefix, size, warning_count):
    async def scenario(disk):
        server = await Server(SimFiles(disk), max_bytes=2**16, prefixes=(prefix,)).start()
        data = bytes([CommandType.KVS]) + encode(KVSRequest(op="delete-tree", dir_ent=DirEntry(key=b"k")))
        for _ in range(2):
            server.write(20, b"v" * size, at=GoTime(NOW_NS // 10**9))
            server.machine.apply(LogEntry(index=server.index + 1, term=1, type=EntryType.COMMAND, data=data))
            server.index += 1
        assert ["large commit" in line for line in server.log] == [True] * warning_count
        await server.journal.stop()

    run_with_disk(scenario)


async def test_large_deletion_is_written_without_a_copy_of_its_values(tmp_path):
    store = Store()
    entries = [DirEntry(key=b"k%05d" % number, value=bytes(2000)) for number in range(7000)]
    builder = CommitRowBuilder(1, NOW_NS, (b"",), 2**24, "", store.tables)
    rows = builder.derive([], [(store.tables.kvs, [entry.key for entry in entries], entries, 0)])
    segment = Segment(0, NOW_NS, 0)
    tracemalloc.start()
    try:
        await JournalFiles(RealFiles(), str(tmp_path), soon).append(segment, rows, builder.size, 1, sync=False)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < segment.size / 2
    stored_rows = [row for block in blocks.decode((tmp_path / segment.name).read_bytes()) for row in block.rows()]
    assert value_bytes_of(stored_rows) == 7000 * 2000
