"""Commands that become several Raft entries: how they are cut, and how stored chunks are applied."""

import random

import pytest

from pyconsul_agent.errors import RaftError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.runtime.raft.proposals import CHUNK_BYTES, COMMAND_BYTES_MAX, split_command
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.entry_mark import from_consul
from pyconsul_agent.wire.raft import ChunkInfo, encode_chunk_info, encode_journal_note
from tests.support.consul_logs import chunks_at_fixed_offsets, kv_command

LOOKALIKES = pytest.mark.parametrize("byte", [b"\x29", b"\xa9"])


class Server:
    def __init__(self):
        self.warnings = []
        self.machine = StateMachine(Store(), lambda: 0.0, warn=self.warnings.append)
        self.index = 0

    def apply(self, parts, convert=lambda entry: entry):
        for data, extensions in parts:
            self.index += 1
            self.machine.apply(convert(LogEntry(index=self.index, term=2, data=data, extensions=extensions)))

    def value(self, key):
        row = self.machine.store.tables.kvs.get(key)
        return row and row.value


@pytest.mark.parametrize("seed", range(6))
def test_our_leader_writes_no_chunk_that_starts_like_a_checkpoint(seed):
    """Consul 1.16.4 with `raft_logstore.verification` refuses one: "invalid extension data"."""
    draw = random.Random(seed)
    runs = (draw.choice((b"\x29", b"\xa9", b"\x29\xa9", b"x")) * draw.choice((1, 9, 200_000)) for _ in range(20))
    value = b"\x29" * CHUNK_BYTES + b"".join(runs)
    parts = split_command(CommandType.KVS, kv_command(b"k", value), 7)
    assert [data[0] for data, _ in parts if data[0] in b"\x29\xa9"] == []
    server = Server()
    server.apply(parts)
    assert (server.value(b"k") == value, server.warnings) == (True, [])


@LOOKALIKES
def test_chunk_that_an_earlier_release_skipped_stays_skipped(byte):
    server = Server()
    server.apply([(kv_command("état".encode(), b"first"), None)])
    server.apply(chunks_at_fixed_offsets(kv_command("état".encode(), byte * CHUNK_BYTES)))
    assert server.value("état".encode()) == b"first"


def test_text_in_a_note_cannot_pass_for_the_mark():
    mark = encode_chunk_info(ChunkInfo(0, 0, 0, is_marked=True))
    first, (data, _) = chunks_at_fixed_offsets(kv_command(b"k", b"\x29" * CHUNK_BYTES))
    server = Server()
    server.apply([first, (data, encode_chunk_info(ChunkInfo(7, 1, 2, note=encode_journal_note("actor", mark))))])
    assert server.value(b"k") is None


@LOOKALIKES
def test_all_chunks_of_consul_are_applied_and_its_checkpoints_are_not(byte):
    value = byte * (2 * CHUNK_BYTES)
    first, *others = chunks_at_fixed_offsets(kv_command(b"k", value))
    checkpoint = (b"\xa9\xc0", bytes.fromhex("03a59203d6f9d1af") + bytes(16))
    server = Server()
    server.apply([first, checkpoint, (b"\xa9\xc0", None), *others], from_consul)
    assert (server.value(b"k") == value, server.warnings) == (True, [])


@pytest.mark.parametrize("kind", [CommandType.KVS, CommandType.TXN])
def test_command_that_cannot_be_replicated_is_refused_with_its_size_and_the_limit(kind):
    with pytest.raises(RaftError, match=f"has {COMMAND_BYTES_MAX + 1} bytes.* at most {COMMAND_BYTES_MAX}"):
        split_command(kind, bytes(COMMAND_BYTES_MAX + 1), 7)
