"""Snapshots of real servers load, come out as they went in, and bring the state that the log brings."""

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.errors import DecodeError, StateTooLarge
from pyconsul_agent.fsm.chunking import ChunkAssembler
from pyconsul_agent.state.keys import row_id
from pyconsul_agent.state.row_sizes import key_size
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.wire.msgpack import encode
from pyconsul_agent.wire.raft import ChunkInfo, decode_chunk_info
from pyconsul_agent.wire.snapshot_records import iter_records
from tests.unit.fsm.fsm_snapshot_support import SNAPSHOTS, machine, read_state_stream, snapshot_bytes


def normalize(value):
    if isinstance(value, dict):
        return tuple(sorted((repr(key), normalize(item)) for key, item in value.items()))
    return tuple(map(normalize, value)) if isinstance(value, list) else value


def sorted_records(stream):
    return sorted(repr((kind, normalize(value))) for kind, value, _ in iter_records([stream], header=True))


@pytest.mark.parametrize("name", SNAPSHOTS[:2])
def test_consul_snapshot_round_trips_by_record(name):
    stream = read_state_stream(name)
    assert sorted_records(snapshot_bytes(machine(stream))) == sorted_records(stream)


def test_record_order_matches_consul():
    kinds = lambda stream: list(dict.fromkeys(kind for kind, _, _ in iter_records([stream])))  # noqa: E731
    assert kinds(snapshot_bytes(machine(read_state_stream("snapA")))) == kinds(read_state_stream("snapA"))


@pytest.mark.parametrize("name", SNAPSHOTS)
def test_round_trip_keeps_whole_state(name):
    fsm = machine(read_state_stream(name))
    assert machine(snapshot_bytes(fsm)).state_digest() == fsm.state_digest()


def test_fragmented_snapshot_loads():
    stream = read_state_stream("snapB")
    fsm = machine()
    fsm.restore(stream[offset : offset + 7] for offset in range(0, len(stream), 7))()
    assert fsm.state_digest() == machine(stream).state_digest()


def stream_of_keys(*rows):
    return b"\x80" + b"".join(bytes([CommandType.KVS]) + encode(row) for row in rows)


def test_keys_load_in_any_order_and_the_last_duplicate_wins():
    session, other_session = (f"0000000{digit}-0000-0000-0000-000000000000" for digit in "12")
    replaced = DirEntry(key=b"b", value=b"a long value", session=other_session)
    a, b, c = DirEntry(key=b"a", session=session), DirEntry(key=b"b", value=b"v"), DirEntry(key=b"c", session=session)
    table = machine(stream_of_keys(c, replaced, a, b)).store.tables.kvs
    assert table.scan() == [a, b, c]
    assert table.lookup("session", row_id(session)) == [a, c]
    assert table.lookup("session", row_id(other_session)) == []
    assert table.size_bytes == sum(map(key_size, (a, b, c)))


def test_keys_count_toward_the_size_limit_while_they_load():
    row = DirEntry(key=b"a", value=bytes(100_000))
    machine().restore([stream_of_keys(row)], key_size(row))
    with pytest.raises(StateTooLarge):  # before the damage is reached
        machine().restore([stream_of_keys(row), b"\x02\xc1"], key_size(row) - 1)


def test_node_names_differing_in_case_are_merged():
    fsm = machine(read_state_stream("snap_case_rename"))
    spellings = {row.node for row in fsm.store.tables.nodes.scan()}
    assert {row.node for row in fsm.store.tables.services.scan()} <= spellings
    assert {row.node for row in fsm.store.tables.checks.scan()} <= spellings


def test_restored_index_table_matches_snapshot():
    rows = {
        value[b"Key"]: value[b"Value"]
        for kind, value, _ in iter_records([read_state_stream("snapA")])
        if kind == CommandType.INDEX
    }
    assert machine(read_state_stream("snapA")).store.tables.index.rows == rows


@pytest.mark.parametrize(
    "stream",
    [b"", b"\x80" + b"\x63\x80", read_state_stream("snapB")[:-3], b"\x81\xa9LastIndex\xa1x", b"\x80\x02\xa1a", b"\xc1"],
    ids=["empty", "unknown type", "cut", "header text", "wrong form", "not msgpack"],
)
def test_invalid_snapshot_changes_nothing(stream):
    fsm = machine(read_state_stream("snapA"))
    before = fsm.state_digest()
    with pytest.raises(DecodeError):
        fsm.restore([stream])()
    assert fsm.state_digest() == before


@settings(max_examples=60, deadline=None)
@given(st.binary(max_size=60), st.integers(0, 255))
def test_fuzzed_snapshot_record_raises_only_decode_error(junk, kind):
    with contextlib.suppress(DecodeError):
        machine().restore([b"\x80" + bytes([kind]) + junk])


def test_restore_wakes_all_watchers():
    from pyconsul_agent.state.watch import WatchSet

    fsm, woken, watch = machine(), [], WatchSet()
    watch.row("kvs", b"never written")
    fsm.store.watchers.register(watch, lambda: woken.append(1))
    fsm.restore([read_state_stream("snapB")])()
    assert woken == [1]


# --- chunks ---------------------------------------------------------------------------------------------------


def test_chunks_of_older_term_are_dropped():
    assembler = ChunkAssembler()
    assert assembler.add(ChunkInfo(1, 0, 2), 3, b"a") is None
    assert assembler.add(ChunkInfo(1, 1, 2), 4, b"b") is None
    assert assembler.add(ChunkInfo(1, 0, 2), 4, b"a") == b"ab"


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=40))
def test_fuzzed_chunk_info_raises_only_decode_error(data):
    with contextlib.suppress(DecodeError):
        decode_chunk_info(data)


def test_reset_fsm_equals_new_one():
    fsm = machine(read_state_stream("snapA"))
    assert fsm.state_digest() != machine().state_digest()
    fsm.blank()()
    assert fsm.state_digest() == machine().state_digest()
