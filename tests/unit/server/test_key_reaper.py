"""The guards that keep the leader from deleting an expired key that is being written, or aging a restored one."""

import asyncio

import pytest

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.server.leader import key_expiry
from pyconsul_agent.server.leader.key_expiry import KeyReaper
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest, TxnRequest
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp
from pyconsul_agent.wire.msgpack import decode, encode
from pyconsul_agent.wire.raft import ChunkInfo, encode_chunk_info, single_chunk_extensions
from tests.unit.server.blocking_support import run


def command(kind, request, extensions=None):
    return LogEntry(index=1, type=EntryType.COMMAND, data=bytes([kind]) + encode(request), extensions=extensions)


def put(key, extensions=None, **fields):
    return command(CommandType.KVS, KVSRequest(op="set", dir_ent=DirEntry(key=key), **fields), extensions)


def transaction(verb, key):
    return command(CommandType.TXN, TxnRequest(ops=(TxnOp(), TxnOp(kv=TxnKVOp(verb=verb, dir_ent=DirEntry(key=key))))))


class Leader:
    """A leader's log that records proposals. Its state has the key `lease`, which has expired."""

    def __init__(self):
        self.store = Store()
        StateMachine(self.store, lambda: 0.0).apply(put(b"lease", expire_after=duration(1.0)))
        self.applied_index, self.settled, self.accepts = 1, True, True
        self.pending, self.proposed, self.applied = [], [], []
        self.reaper = KeyReaper(self.store, self, lambda: 10.0)

    def unapplied(self, bytes_max):
        return self.pending

    def propose(self, data, ended, extensions=None):
        self.proposed.append([op.kv.dir_ent.key for op in decode(TxnRequest, data[1:]).ops or ()])
        if self.accepts:
            asyncio.get_running_loop().call_later(60, ended, None, 0.0)
        return self.accepts

    async def apply(self, kind, body):
        self.applied.append(kind)

    def run_for(self, duty, seconds, midway=lambda: None):
        async def scenario():
            task = asyncio.create_task(duty())
            await asyncio.sleep(seconds / 2)
            midway()
            await asyncio.sleep(seconds / 2)
            assert not task.done()
            task.cancel()

        run(scenario())


@pytest.mark.parametrize(
    ("pending", "is_deleted"),
    [
        pytest.param([], True, id="nothing"),
        pytest.param([put(b"other", single_chunk_extensions("actor"))], True, id="another key"),
        pytest.param([transaction("get", b"lease")], True, id="a read of the key"),
        pytest.param([LogEntry(type=EntryType.COMMAND)], True, id="an empty command"),
        pytest.param([LogEntry(type=EntryType.CONFIGURATION, data=b"\x02\xc1")], True, id="a configuration"),
        pytest.param([put(b"lease")], False, id="a write of the key"),
        pytest.param([transaction("set", b"lease")], False, id="a transaction that writes the key"),
        pytest.param([put(b"other", encode_chunk_info(ChunkInfo(7, 0, 2)))], False, id="a chunk of a large write"),
        pytest.param(None, False, id="too many entries to read"),
    ],
)
def test_expired_key_deletion_waits_for_pending_writes(pending, is_deleted):
    leader = Leader()
    leader.pending = pending
    leader.run_for(leader.reaper.delete_expired, 1)
    assert leader.proposed == ([[b"lease"]] if is_deleted else [])


def test_nothing_is_deleted_while_a_restore_may_be_undone():
    leader = Leader()
    leader.settled = False
    leader.run_for(leader.reaper.delete_expired, 1)
    assert leader.proposed == []


def test_rejected_deletion_is_proposed_again():
    leader = Leader()
    leader.accepts = False
    leader.run_for(leader.reaper.delete_expired, 1)
    assert len(leader.proposed) > 1


@pytest.mark.parametrize("event", ["nothing", "restore", "backlog"])
def test_elapsed_time_is_not_recorded_after_restore_or_backlog(event):
    leader = Leader()

    def midway():
        if event == "restore":
            leader.store.generation += 1
        elif event == "backlog":
            leader.pending = None

    leader.run_for(leader.reaper.record_time, key_expiry.AGE_INTERVAL_S + 1, midway)
    assert len(leader.applied) == (event == "nothing")
