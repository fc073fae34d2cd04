"""`migrate data-dir` on written directories. `conformance/mixed/test_data_dir.py` converts those of real servers."""

import asyncio
import errno
import fcntl
import io
import os
import shutil
import sqlite3
import sys
from contextlib import closing, nullcontext

import msgpack
import pytest

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.installer import way_back
from pyconsul_agent.cli.main import main
from pyconsul_agent.errors import DecodeError, StorageError
from pyconsul_agent.fsm import snapshot
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft import consul_marker, log_file
from pyconsul_agent.runtime.raft.file_access import FileAccess
from pyconsul_agent.runtime.raft.snapshot_files import SnapshotFiles, verify_snapshot
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.state import dropped_data
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, Server, SnapshotMeta
from pyconsul_agent.wire.msgpack import encode
from pyconsul_agent.wire.snapshot import write_archive
from tests.support.consul_logs import CANDIDATE, chunks_at_fixed_offsets, kv_command, write_bolt_log, write_wal
from tests.support.memory_net import Recorder
from tests.unit.cli.installer.systemd_support import command, fake_system

TERM = 3
BACKENDS = pytest.mark.parametrize("write_log", [write_bolt_log, write_wal], ids=["boltdb", "wal"])
KVS_COMMAND = b"\x02"


def put(index, term=TERM):
    request = {"Op": "set", "DirEnt": {"Key": f"key{index}", "Value": b"value"}}
    data = KVS_COMMAND + msgpack.packb(request, use_bin_type=False)
    return LogEntry(index=index, term=term, data=data, appended_at=GoTime(1_700_000_000, index))


def puts(first, last, term=TERM):
    return [put(index, term) for index in range(first, last + 1)]


async def on_this_thread(work):
    return work()


def write_snapshot(raft, index, more_records=()):
    machine = StateMachine(Store(), lambda: 0.0)
    for entry in puts(1, index):
        machine.apply(entry)
    configuration = Configuration(servers=(Server(id="a", address=CANDIDATE.decode()),))
    meta = SnapshotMeta(index=index, term=TERM, configuration=configuration, configuration_index=1)
    files = SnapshotFiles(str(raft / "snapshots"), blocking=on_this_thread, wall_ns=lambda: 10**18, log=Recorder())
    files.prepare()
    asyncio.run(files.create(meta, lambda: [*machine.snapshot()(), *more_records]))


@pytest.fixture
def raft(tmp_path, monkeypatch):
    """The Raft directory of a Consul server, with a snapshot at index 5 and no log yet."""
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # no test here cuts the power
    directory = tmp_path / "data" / "raft"
    directory.mkdir(parents=True)
    write_snapshot(directory, 5)
    return directory


def migrate(raft, *flags):
    code, out, err = command("migrate", "data-dir", *flags, str(raft.parent))
    return code, out + err


def contents(directory):
    return {str(path.relative_to(directory)): path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def load(raft, log=None):
    """Return the term and vote, the snapshot's index and the entries with which a server starts."""

    async def run():
        storage = SqliteRaftStorage(str(raft), blocking=on_this_thread, wall_ns=lambda: 0, log=log or Recorder())
        try:
            state = await storage.load()
            entries = storage.reader.entries(state.first_index, state.last_index, 1 << 20)
            return state.hard_state, state.snapshot and state.snapshot.index, entries
        finally:
            await storage.close()

    return asyncio.run(run())


CONVERTED = (HardState(term=TERM, vote_term=TERM, voted_for=CANDIDATE), 5, puts(6, 12))


def assert_refused(raft, text):
    before = contents(raft.parent)
    for flags in ((), ("-dry-run",)):
        code, output = migrate(raft, *flags)
        assert (code, text in output) == (1, True), output
        assert contents(raft.parent) == before


@BACKENDS
def test_server_keeps_its_term_vote_and_entries(raft, write_log):
    write_log(raft, puts(2, 12), TERM)
    original = contents(raft)
    with pytest.raises(StorageError, match="convert it with `pyconsul migrate data-dir "):
        load(raft)
    code, output = migrate(raft, "-dry-run")
    assert (code, contents(raft.parent).keys() - {"raft"}) == (0, {f"raft/{name}" for name in original})
    assert "up to index 12" in output and "Nothing found that would stop working" in output
    code, output = migrate(raft)
    assert code == 0 and "Nothing found that would stop working" in output
    assert contents(raft.parent / "raft.consul") == original
    assert sorted(os.listdir(raft)) == ["log.sqlite", "raft.db", "snapshots"]
    converted = contents(raft.parent)
    assert (migrate(raft)[0], contents(raft.parent)) == (0, converted)
    assert load(raft) == CONVERTED


@pytest.mark.gate
@BACKENDS
def test_run_that_is_killed_at_any_step_can_be_repeated(raft, write_log, tmp_path):
    write_log(raft, puts(2, 12), TERM)
    original = contents(raft)
    copies = []

    def copying_first(function):
        def copy_and_call(*arguments, **options):
            if not sys._getframe(1).f_globals["__name__"].startswith(("os", "shutil")):
                copies.append(shutil.copytree(raft.parent, tmp_path / f"killed{len(copies)}"))
            return function(*arguments, **options)

        return copy_and_call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "link", "mkdir", "remove", "fsync"):
            patch.setattr(os, name, copying_first(getattr(os, name)))
        assert migrate(raft)[0] == 0
    shut_out_count = 0
    for copy in copies:
        directory = copy / "raft"
        if consul_marker.has_marker(str(directory)):
            shut_out_count += 1
        else:
            assert contents(directory).items() >= original.items(), "Consul opens its whole log"
        if not (directory / "log.sqlite").exists():
            with pytest.raises(StorageError, match="migrate data-dir"):
                load(directory)
        assert migrate(directory)[0] == 0
        assert sorted(os.listdir(copy)) == ["raft", "raft.consul"]
        assert sorted(os.listdir(directory)) == ["log.sqlite", "raft.db", "snapshots"]
        assert contents(copy / "raft.consul") == original
        assert load(directory) == CONVERTED
    assert 3 < shut_out_count < len(copies) - 3


def test_converted_entries_are_written_once_and_synced(raft, monkeypatch):
    write_wal(raft, puts(2, 12), TERM)
    insert, settings = log_file.insert, set()

    def note_and_insert(writer, entries):
        settings.add(writer.execute("SELECT * FROM pragma_journal_mode, pragma_synchronous").fetchone())
        insert(writer, entries)

    monkeypatch.setattr(log_file, "insert", note_and_insert)
    assert (migrate(raft)[0], settings) == (0, {("off", 2)})  # 2 is FULL
    with closing(sqlite3.connect(raft / "log.sqlite")) as connection:
        assert connection.execute("SELECT * FROM pragma_journal_mode, pragma_auto_vacuum").fetchone() == ("wal", 2)
    assert load(raft) == CONVERTED


def test_writes_of_consul_after_an_interrupted_run_are_converted(raft, monkeypatch, tmp_path):
    write_bolt_log(raft, puts(2, 8), TERM)
    killed = tmp_path / "killed"
    with monkeypatch.context() as patch:
        patch.setattr(consul_marker, "write", lambda *_: shutil.copytree(raft.parent, killed))
        migrate(raft)
    assert (killed / "raft/converted.sqlite").exists()
    write_bolt_log(killed / "raft", puts(2, 12), TERM)
    assert migrate(killed / "raft")[0] == 0
    assert load(killed / "raft") == CONVERTED


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        pytest.param(puts(1, 2) + puts(6, 12), puts(6, 12), id="a gap that the snapshot covers"),
        pytest.param(puts(1, 5, term=1) + puts(6, 12), puts(6, 12), id="a deposed leader's entries before it"),
        pytest.param(puts(1, 9, term=1), [], id="a deposed leader's entries after it"),
        pytest.param([], [], id="no entries"),
    ],
)
def test_entries_that_an_installed_snapshot_supersedes_are_left_out(raft, entries, expected):
    write_bolt_log(raft, entries, TERM)
    assert migrate(raft)[0] == 0
    assert load(raft)[1:] == (5, expected)


@BACKENDS
def test_large_value_is_converted_whatever_its_chunks_start_with(raft, write_log):
    value = b")" * 2**19
    chunks = enumerate(chunks_at_fixed_offsets(kv_command(b"state", value)), 6)
    write_log(raft, [replace(put(index), data=data, extensions=info) for index, (data, info) in chunks], TERM)
    assert migrate(raft)[0] == 0
    machine = StateMachine(Store(), lambda: 0.0)
    for entry in load(raft)[2]:
        machine.apply(entry)
    assert machine.store.tables.kvs.get(b"state").value == value


@BACKENDS
@pytest.mark.parametrize("term", [2, TERM, 9], ids=["term below", "term equal", "term above"])
def test_log_that_was_created_after_the_snapshot_is_refused_with_a_remedy(raft, write_log, term):
    write_log(raft, puts(6, 12, term=2), term)
    assert_refused(raft, "has lower terms than an earlier snapshot")
    assert "move everything in raft/snapshots away" in migrate(raft)[1]


def test_later_snapshot_with_a_lower_term_is_refused(raft):
    write_bolt_log(raft, [], TERM)
    (raft / "snapshots/2-9-1").mkdir()
    assert_refused(raft, "has lower terms than an earlier snapshot")


def test_torn_write_is_left_out_and_named(raft):
    write_wal(raft, [*puts(2, 12), replace(put(13), data=b"x" * 2000)], TERM)
    (path,) = raft.glob("wal/*1.wal")
    path.write_bytes(path.read_bytes()[:1024].ljust(path.stat().st_size, b"\0"))
    for flags in (("-dry-run",), ()):
        code, output = migrate(raft, *flags)
        assert code == 0 and "Left out an incomplete write at the end of the log, where entry 13" in output
    assert load(raft) == CONVERTED


@pytest.mark.parametrize(
    ("entries", "text"),
    [
        (puts(6, 7) + puts(10, 12), "entries 8 to 9 are missing"),
        (puts(7, 12), "entries 6 to 6 are missing"),
        ([put(6), put(7, term=2)], "entry 7 is damaged"),
        ([put(5), put(6, term=2)], "entry 6 is damaged"),
        ([put(6, term=TERM + 1)], "ahead of the server's term"),
        ([replace(put(6), data=KVS_COMMAND + b"\xc1")], "entry 6 is damaged or unsupported"),
        ([replace(put(6), data=b"\x7f")], "unknown command type 127"),
        ([replace(put(6), type=5)], "configuration entry 6"),
    ],
)
def test_log_that_cannot_be_replayed_is_refused(raft, entries, text):
    write_bolt_log(raft, entries, TERM)
    assert_refused(raft, text)


@pytest.mark.parametrize(
    ("pattern", "damage", "text"),
    [
        ("wal/wal-meta.db", lambda data: b"", "not a BoltDB file"),
        ("wal/wal-meta.db", lambda data: data.replace(b"0001-01-01T", b"0001-01-01U"), "the last one is sealed"),
        ("wal/wal-meta.db", lambda data: data.replace(b'"MaxIndex": 6', b'"MaxIndex": 4'), "does not end where"),
        ("wal/wal-meta.db", lambda data: data.replace(b'm{"Next', b'l{"Next'), "does not list the segment"),
        ("wal/*0.wal", lambda data: data.replace(b"key6", b"key?"), "is damaged"),
        ("wal/*1.wal", lambda data: data.replace(b"key12", b"key1?"), "is damaged"),
        ("wal/*1.wal", lambda data: data[:-1], "is shorter than its log says"),
        ("wal/*1.wal", lambda data: data[:100] + b"?" + data[101:], "is damaged"),
        ("wal/*0.wal", None, "is missing"),
        ("wal/*1.wal", None, "is missing"),
        ("snapshots/*/state.bin", lambda data: data[:-1], "is damaged. Start Consul"),
    ],
)
def test_damaged_file_is_refused(raft, pattern, damage, text):
    write_wal(raft, puts(2, 12), TERM)
    (path,) = raft.glob(pattern)
    if damage is None:
        path.unlink()
    else:
        path.write_bytes(damage(path.read_bytes()))
    assert_refused(raft, text)


@BACKENDS
def test_directory_of_a_running_consul_is_refused(raft, write_log):
    write_log(raft, puts(2, 12), TERM)
    (bolt_path,) = raft.rglob("*.db")
    with bolt_path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert_refused(raft, "is in use: stop Consul")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has file leases")
def test_consul_that_waits_for_the_lock_stops_the_conversion(raft):
    write_bolt_log(raft, puts(2, 12), TERM)
    before = contents(raft.parent)
    with (raft / "raft.db").open():
        code, output = migrate(raft)
    assert (code, "is in use" in output, contents(raft.parent)) == (1, True, before)


def test_two_logs_are_refused_with_both_names(raft):
    load(raft)
    write_bolt_log(raft, puts(2, 12), TERM)
    assert_refused(raft, f"{raft}/raft.db is a log of Consul, and {raft}/log.sqlite belongs to one of pyconsul")
    (raft / "log.sqlite").unlink()
    assert_refused(raft, f"{raft}/reached belongs")
    (raft / "reached").unlink()
    write_wal(raft, puts(2, 12), TERM)
    assert_refused(raft, f"{raft}/raft.db and {raft}/wal are both logs of Consul")


def test_original_of_an_earlier_conversion_is_never_replaced(raft):
    write_bolt_log(raft, puts(2, 12), TERM)
    (raft.parent / "raft.consul").mkdir()
    assert_refused(raft, "raft.consul is left from an earlier conversion")


@pytest.mark.parametrize(
    ("owner", "name", "error", "text"),
    [
        (log_file, "insert", sqlite3.OperationalError("database or disk is full"), "disk is full"),
        (os, "mkdir", OSError(errno.ENOSPC, "No space left on device"), "No space left"),
        (consul_marker, "fsync", OSError(errno.ENOSPC, "No space left on device"), "No space left"),
    ],
)
def test_full_disk_changes_nothing(raft, monkeypatch, owner, name, error, text):
    def fail(*_):
        raise error

    write_wal(raft, puts(2, 12), TERM)
    before = contents(raft.parent)
    monkeypatch.setattr(owner, name, fail)
    code, output = migrate(raft)
    assert (code, contents(raft.parent)) == (1, before)
    assert "nothing was changed" in output and text in output


def test_output_that_cannot_be_written_does_not_interrupt_or_deny_the_conversion(raft):
    class BrokenOutput(io.StringIO):
        def write(self, text):
            raise OSError(errno.EIO, "Input/output error")

    write_wal(raft, puts(2, 12), TERM)
    err = io.StringIO()
    main(["migrate", "data-dir", str(raft.parent)], out=BrokenOutput(), err=err, environ={})
    assert "nothing was changed" not in err.getvalue()
    assert load(raft) == CONVERTED


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("has_hard_links", [True, False])
def test_files_keep_the_owner_of_the_directory(raft, monkeypatch, has_hard_links):
    def refuse_link(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    write_wal(raft, puts(2, 12), TERM)
    original = contents(raft)
    for path in raft.parent.rglob("*"):
        os.chown(path, 100, 1000)
    if not has_hard_links:
        monkeypatch.setattr(os, "link", refuse_link)
    assert migrate(raft)[0] == 0
    assert {(path.stat().st_uid, path.stat().st_gid) for path in raft.parent.rglob("*")} == {(100, 1000)}
    assert contents(raft.parent / "raft.consul") == original


@BACKENDS
@pytest.mark.parametrize(("old_mode", "new_mode"), [(0o644, 0o600), (0o660, 0o660), (0o666, 0o666)])
def test_those_who_could_write_consuls_log_can_write_ours_and_nobody_else_can_read_it(
    raft, write_log, old_mode, new_mode
):
    write_log(raft, puts(2, 12), TERM)
    next(raft.rglob("*.db")).chmod(old_mode)
    assert migrate(raft)[0] == 0
    assert [(raft / name).stat().st_mode & 0o777 for name in ("log.sqlite", "raft.db")] == [new_mode, new_mode]
    assert (raft.parent / "raft.consul").stat().st_mode & 0o777 == {0o600: 0o700, 0o660: 0o770, 0o666: 0o777}[new_mode]


def test_only_a_data_directory_is_accepted(raft):
    assert_refused(raft, "has no log")
    shutil.rmtree(raft)
    assert_refused(raft, "is not a data directory")
    (raft.parent / "serf").mkdir()
    code, output = migrate(raft)
    assert code == 0 and "belongs to a client agent" in output
    assert migrate(raft / "none" / "raft")[0] == 1


# --- the marker -------------------------------------------------------------------------------------------------


def test_server_marks_its_directory_and_starts_there_without_its_log(raft):
    log = Recorder()
    load(raft, log)
    assert (raft / "raft.db").read_bytes() == consul_marker.MARKER
    (raft / "log.sqlite").unlink()
    assert load(raft, log)[1] == 5
    assert log.messages("warn") == []


@BACKENDS
def test_consul_log_next_to_ours_is_kept_and_reported(raft, write_log):
    load(raft)
    (raft / "raft.db").unlink()
    write_log(raft, puts(2, 12), TERM)
    consul_files = {name: data for name, data in contents(raft).items() if name.startswith(("raft.db", "wal"))}
    log = Recorder()
    load(raft, log)
    assert contents(raft).items() >= consul_files.items()
    assert ["its writes are not in this state" in message for message in log.messages("warn")] == [True]


def test_server_starts_if_it_cannot_write_the_marker(raft):
    (raft / "raft.db.tmp").mkdir()
    log = Recorder()
    assert load(raft, log)[1] == 5
    assert [message.startswith("cannot write the file") for message in log.messages("warn")] == [True]


@BACKENDS
def test_data_that_would_stop_working_needs_force(raft, write_log):
    entry = {"Kind": "service-defaults", "Name": "web", "EnvoyExtensions": [{"Name": "builtin/lua", "Required": True}]}
    body = b"".join(
        msgpack.packb(part, use_bin_type=False) for part in (entry["Kind"], {"Op": "upsert", "Entry": entry})
    )
    write_log(raft, [*puts(2, 11), replace(put(12), data=b"\x16" + msgpack.packb(body, use_bin_type=False))], TERM)
    before = contents(raft.parent)
    code, output = migrate(raft)
    assert code == 2 and "service-defaults/web" in output and "-force" in output
    assert contents(raft.parent) == before
    code, output = migrate(raft, "-force")
    assert code == 0 and "service-defaults/web" in output
    assert consul_marker.has_marker(str(raft))


@pytest.mark.parametrize(("mode", "new_mode"), [(0o755, 0o750), (0o2775, 0o2770), (0o711, 0o710), (0o777, 0o777)])
def test_those_who_could_only_read_consuls_snapshots_are_shut_out(raft, mode, new_mode):
    write_bolt_log(raft, puts(2, 12), TERM)
    raft.chmod(mode)
    assert migrate(raft)[0] == 0
    assert raft.stat().st_mode & 0o7777 == new_mode
    raft.chmod(mode)  # as an earlier release has left it
    assert load(raft) == CONVERTED
    assert raft.stat().st_mode & 0o7777 == new_mode


def test_log_with_another_device_than_its_folder_is_converted(raft, monkeypatch):
    """Every file on an overlay file system looks like that."""
    write_bolt_log(raft, puts(2, 12), TERM)
    monkeypatch.setattr(os.path, "ismount", os.path.isfile)
    assert migrate(raft)[0] == 0


@pytest.fixture
def check_configuration(tmp_path):
    """Run `migrate check` on an empty state and a configuration file with this text."""
    state = b"".join(StateMachine(Store(), lambda: 0.0).snapshot()())
    archive = write_archive(SnapshotMeta(index=1, term=1, size=len(state)), [state], 0)
    (tmp_path / "state.snap").write_bytes(b"".join(archive))

    def check(text):
        (tmp_path / "a.hcl").write_text(f'bind_addr = "127.0.0.1"\n{text}')
        return command("migrate", "check", f"-snapshot={tmp_path}/state.snap", f"{tmp_path}/a.hcl")[:2]

    return check


@pytest.mark.parametrize("key", ["retry_join", "retry_join_wan"])
def test_join_that_cannot_work_would_stop_working(check_configuration, key):
    code, out = check_configuration(f'server = true\n{key} = ["provider=linode tag_name=consul"]')
    assert code == 2 and out.count(f"{key}: cloud auto-join will find no servers") == 1
    assert check_configuration(f'server = true\n{key} = ["provider=aws tag_key=a tag_value=b"]')[0] == 0


def test_scripts_may_be_enabled_in_a_file_that_was_not_named(check_configuration):
    code, out = check_configuration('check { name = "a", args = ["/bin/true"], interval = "1s" }')
    assert code == 0 and "Scripts are disabled" not in out


def later_record(kind):
    """Return a record or command of a type that Consul added after 1.16.4. Its fields are made up."""
    return bytes([kind]) + msgpack.packb({"Policy": {"ModifyIndex": 35}}, use_bin_type=False)


@pytest.mark.parametrize("kind", [45, 45 | 0x80])
def test_feature_gates_stop_neither_a_conversion_nor_a_restore(raft, kind):
    write_snapshot(raft, 6, [later_record(kind)])
    write_bolt_log(raft, [replace(put(7), data=later_record(kind)), put(8)], TERM)
    code, output = migrate(raft)
    assert code == 0 and "Nothing found that would stop working." in output
    machine = StateMachine(Store(), lambda: 0.0)
    machine.apply(put(1))
    header, *records = machine.snapshot()()
    store = Store()
    StateMachine(store, lambda: 0.0).restore([header, later_record(kind), *records])()
    assert list(store.tables.kvs.rows) == [b"key1"]


@pytest.mark.parametrize(
    ("records", "data", "loss"),
    [
        ([later_record(44)], put(7).data, "records of the unknown type 44"),
        ([], later_record(46 | 0x80), "commands of the unknown type 46"),
        (
            [b"\x03" + msgpack.packb({"ID": "0" * 8 + "-0000" * 4 + "0" * 8, "Mood": "fine"})],
            put(7).data,
            "Session.Mood",
        ),
    ],
)
def test_other_unknown_data_is_named_and_needs_force(raft, records, data, loss):
    write_snapshot(raft, 6, records)
    write_bolt_log(raft, [replace(put(7), data=data)], TERM)
    code, output = migrate(raft)
    assert code == 2 and loss in output
    assert migrate(raft, "-force")[0] == 0


def test_only_a_state_that_the_cluster_already_has_may_lose_unknown_records():
    store = Store()
    machine = StateMachine(store, lambda: 0.0)
    machine.apply(put(1))
    state = [*machine.snapshot()(), later_record(44)]
    with pytest.raises(DecodeError, match="type: 44"):
        machine.restore(state)
    machine.restore(state, drops_unknown=True)()
    assert dropped_data.findings(store) == ["not applied since index 1: records of the unknown type 44"]


@pytest.fixture
def go_back(raft, tmp_path, monkeypatch):
    """Run `install -remove` on a stopped server whose last configuration has these IDs. Its own is `a`."""
    fake_system(tmp_path, monkeypatch)
    monkeypatch.setattr(way_back, "become_directory_owner", lambda _: nullcontext())
    monkeypatch.setattr(FileAccess, "grant", lambda *_: None)
    monkeypatch.setattr(way_back, "_require_storable", lambda *_: None)
    monkeypatch.setattr(way_back, "_wait_for_consul", lambda *_: 0)
    (raft.parent / "node-id").write_text("a")
    (tmp_path / "consul.before-pyconsul").write_text("Consul")

    def run(ids, *flags, step="switched"):
        configuration = Configuration(servers=tuple(Server(id=name, address=f"{name}:8300") for name in ids))
        change = LogEntry(index=13, term=TERM, type=EntryType.CONFIGURATION, data=encode(configuration))
        write_bolt_log(raft, [*puts(2, 12), change], TERM)
        assert migrate(raft)[0] == 0
        places = {"unit": "consul.service", "program": str(tmp_path / "consul"), "data_dir": str(raft.parent)}
        switched.save(switched.Machine(**places, settings=(), step=step, servers=("b 10.0.0.2:8301",)))
        return command("install", "-remove", *flags)[0]

    return run


def test_single_server_goes_back_with_a_snapshot_of_all_entries(raft, go_back):
    assert go_back("a") == 0
    (name,) = os.listdir(raft / "snapshots")
    meta = verify_snapshot(str(raft / "snapshots"), name)
    assert (os.listdir(raft), meta.term, meta.index, meta.configuration_index) == (["snapshots"], 1, 13, 13)
    store, _ = snapshot.read([(raft / "snapshots" / name / "state.bin").read_bytes()])
    assert len(store.tables.kvs) == 12
    assert load(raft.with_name("raft.pyconsul-1"))[2][-1].index == 13


def test_server_that_has_left_goes_back_empty_and_knows_the_others(raft, go_back):
    assert go_back("bc", step="leaving") == 0
    assert os.listdir(raft) == []
    assert (raft.parent / "serf/local.snapshot").read_text() == "alive: b 10.0.0.2:8301\n"


@pytest.mark.parametrize(("ids", "step"), [("abc", "leaving"), ("abc", "switched"), ("bc", "switched")])
def test_server_keeps_its_log_unless_this_command_has_made_it_leave(raft, go_back, ids, step):
    assert go_back(ids, step=step) == 1
    assert load(raft)[2][-1].index == 13 and switched.read().step == "switched"
    assert command("install", "-remove", "-force")[0] == 0
    assert os.listdir(raft) == []
