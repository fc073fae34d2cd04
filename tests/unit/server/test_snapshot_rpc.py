"""Byte 5 of the server port, both ends: the recorded conversations, routing, refusals, connections that break."""

import asyncio
import contextlib
import json
import random
from pathlib import Path

import pytest

from conformance.vectors.check_rpc_connections import World, read_all
from pyconsul_agent.errors import ConnectionLost, ConsulError, NoLeader, NotLeader, RaftError, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.runtime.rpc.snapshots import SnapshotPort, call
from pyconsul_agent.server.snapshots import JOB_BYTES, Snapshots, go_quote_character
from pyconsul_agent.state.dropped_data import record_loss
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.raft import Configuration, Server, SnapshotMeta
from pyconsul_agent.structs.requests import SnapshotRequest, SnapshotResponse
from pyconsul_agent.structs.snapshot import RESTORE, SAVE, ArchiveStream, SnapshotAnswer, empty_archive
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.snapshot import write_archive
from tests.support.formats import read_archive
from tests.support.memory_net import Recorder, run

VECTORS = Path(__file__).resolve().parents[3] / "conformance" / "vectors" / "rpc" / "snapshot-rpc.json"
CONVERSATIONS = {one["name"]: one for one in json.loads(VECTORS.read_text())["conversations"]}
SERVER = ServerAddress("srv1", "127.0.0.1", 8300, "dc1")
STATE = b"state" * 100_000
META = SnapshotMeta(
    id="2-75-1", index=75, term=2, size=len(STATE), configuration_index=1,
    configuration=Configuration(servers=(Server(id="a", address="127.0.0.1:8300"),)),
)  # fmt: skip
ARCHIVE = b"".join(write_archive(META, [STATE], 1))


async def run_inline(work):
    return work()


class Sink:
    def __init__(self):
        self.data, self.aborted = b"", False

    async def write(self, data):
        self.data += data

    async def finish(self):
        return META

    def chunks(self):
        return [self.data]

    async def abort(self):
        self.aborted = True


class Source:
    meta = META

    def __init__(self):
        self.closed = False

    def chunks(self):
        yield STATE[:1000]
        yield STATE[1000:]

    async def close(self):
        self.closed = True


class Raft:
    """What is asked of RaftNode, and who leads."""

    def __init__(self, leader="127.0.0.1:8300", is_leader=True):
        self.leader_address, self.is_leader, self.last_contact_s = leader, is_leader, 0.0 if is_leader else 0.02
        self.restored, self.scratches, self.sources, self.done = [], [], [], []
        self.problem = None
        self.has_caught_up = True
        self.hold = None

    def scratch(self):
        self.scratches.append(Sink())
        return self.scratches[-1]

    async def open_snapshot(self):
        if self.problem:
            raise self.problem
        self.sources.append(Source())
        return self.sources[-1]

    async def restore(self, chunks, saved, bytes_max):
        if self.hold:
            await self.hold.wait()
        if self.problem:
            raise self.problem
        self.restored.append((b"".join(chunks), saved))

    async def barrier(self):
        self.done.append("barrier")

    async def reassert(self):
        self.done.append("reassert")

    async def consistent(self):
        self.done.append("consistent")


class Servers:
    def __init__(self, leader=None, routes=None):
        self.leader, self.by_datacenter, self.bad = leader, routes or {}, []

    def server_at(self, address):
        return self.leader

    def has_datacenter(self, name):
        return name in self.by_datacenter

    def routes(self, name):
        server = self.by_datacenter.get(name)
        return [server] if server else []

    def failed(self, server):
        self.bad.append(server)


async def reach_first(servers):
    return servers[0]


async def everybody(secret):
    pass


def make_snapshots(raft, servers=None, remote=None, admit=everybody, log=None, worker=run_inline, **options):
    return Snapshots(
        raft, raft, servers or Servers(), remote, datacenter="dc1", worker=worker, wall_ns=lambda: 10**18,
        reach=reach_first,
        ensure_consistent=raft.consistent, reassert_leadership=raft.reassert,
        authorize=admit, log=log or Recorder(), **options,
    )  # fmt: skip


def port(raft, **options):
    return SnapshotPort(make_snapshots(raft, **options).answer, Recorder()).serve


async def iter_chunks(data, size=50_000):
    for offset in range(0, len(data), size):
        yield data[offset : offset + size]


async def drain_archive(answer):
    data = b"".join([chunk async for chunk in answer.archive])
    await answer.archive.aclose()
    return data


def make_request(op=SAVE, **fields):
    return SnapshotRequest(datacenter=fields.pop("datacenter", "dc1"), op=op, **fields)


def with_port(handler, test):
    async def main():
        async with World(snapshot=handler) as world:
            await test(world)

    run(main())


async def call_server(world, request, archive=b""):
    async with contextlib.aclosing(iter_chunks(archive)) as chunks:
        return await call(ServerDialer(world.net), world.log, SERVER, request, chunks)


# --- on the wire -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", CONVERSATIONS)
def test_responses_match_recorded_bytes(name):
    conversation, raft = CONVERSATIONS[name], Raft()

    async def test(world):
        reader, writer = await world.dial()
        stream = bytes.fromhex(conversation["request"]["stream_hex"])
        writer.write(b"\x05" + bytes.fromhex(conversation["request"]["header_hex"]) + stream)
        writer.write_eof()
        data, closed = await read_all(reader)
        writer.close()
        assert closed
        head = bytes.fromhex(conversation["response"]["header_hex"])
        index = conversation["response"]["header"]["Index"]
        head = head.replace(b"\xa5Index" + msgpack.pack(index), b"\xa5Index" + msgpack.pack(75 if index else 0))
        assert data[: len(head)] == head
        if conversation["request"]["header"]["Op"] == SAVE:
            assert read_archive(data[len(head) :]) == (META, STATE)
        else:
            assert data == head
            expected = [] if conversation["response"]["header"]["Error"] else [read_archive(stream)]
            assert [(meta, state) for state, meta in raft.restored] == expected

    with_port(port(raft), test)


def test_save_responds_without_waiting_for_half_close():
    async def test(world):
        reader, writer = await world.dial()
        writer.write(b"\x05" + msgpack.encode(make_request()))
        data, closed = await read_all(reader)
        writer.close()
        assert closed and data.endswith(ARCHIVE[-4:])

    with_port(port(Raft()), test)


@pytest.mark.parametrize("head", [b"\xc1", b"\x93\x01\x02\x03", b"\xdf\xff\xff\xff\xff", b"\x81"])
def test_invalid_header_closes_connection(head):
    async def test(world):
        reader, writer = await world.dial()
        writer.write(b"\x05" + head)
        writer.write_eof()
        assert await read_all(reader) == (b"", True)
        writer.close()

    with_port(port(Raft()), test)


def test_save_and_restore_round_trip():
    raft = Raft()

    async def test(world):
        answer = await call_server(world, make_request())
        assert (answer.response.index, answer.response.known_leader) == (75, True)
        assert read_archive(await drain_archive(answer)) == (META, STATE)
        assert raft.sources[0].closed
        restore_answer = await call_server(world, make_request(RESTORE), ARCHIVE)
        assert await drain_archive(restore_answer) == b""
        assert raft.restored == [(STATE, META)]
        assert raft.done == ["consistent", "barrier", "reassert"]
        assert raft.scratches[0].aborted

    with_port(port(raft), test)


def test_stale_save_skips_verification_and_reports_age():
    raft = Raft(is_leader=False)

    async def test(world):
        answer = await call_server(world, make_request(allow_stale=True))
        assert answer.response == SnapshotResponse(index=75, known_leader=True, last_contact=duration(0.02))
        await drain_archive(answer)
        assert raft.done == []

    with_port(port(raft), test)


def test_caller_receives_error_during_upload():
    async def test(world):
        with pytest.raises(RPCError) as refused:
            await call_server(world, make_request(RESTORE, allow_stale=True), bytes(3_000_000))
        assert str(refused.value) == "stale not allowed for restore"

    with_port(port(Raft()), test)


def test_truncated_archive_raises_in_reader():
    async def handler(reader, writer, peer):
        writer.write(msgpack.encode(SnapshotResponse(index=5)) + ARCHIVE[:100])
        await writer.drain()
        writer.transport.abort()

    async def test(world):
        answer = await call_server(world, make_request())
        with pytest.raises(ConnectionLost):
            await drain_archive(answer)

    with_port(handler, test)


def test_close_without_response_raises_error():
    async def handler(reader, writer, peer):
        await reader.read(10)

    async def test(world):
        with pytest.raises(RPCError, match="failed to decode response: EOF"):
            await call_server(world, make_request())

    with_port(handler, test)


def test_stalled_sender_times_out_and_is_cleaned_up():
    raft = Raft()

    async def test(world):
        reader, writer = await world.dial()
        writer.write(b"\x05" + msgpack.encode(make_request(RESTORE)) + ARCHIVE[:100])
        started = world.clock.monotonic()
        answer = msgpack.decode(SnapshotResponse, await reader.read(1000))
        assert answer.error == "failed to read snapshot: i/o timeout"
        assert 59 < world.clock.monotonic() - started < 61
        writer.close()
        assert raft.scratches[0].aborted and not raft.restored

    with_port(port(raft), test)


def test_stalled_receiver_is_disconnected():
    async def endless(request, archive):
        async def pieces():
            while True:
                yield bytes(60_000)

        async def close():
            closed.append(True)

        return SnapshotAnswer(SnapshotResponse(index=1), ArchiveStream(pieces(), close))

    closed = []

    async def test(world):
        reader, writer = await world.dial()
        writer.transport.pause_reading()
        writer.write(b"\x05" + msgpack.encode(make_request()))
        await asyncio.sleep(100)
        assert closed
        writer.transport.resume_reading()
        with pytest.raises(ConnectionResetError):
            while await reader.read(1 << 20):
                pass
        writer.close()

    with_port(SnapshotPort(endless, Recorder()).serve, test)


# --- routing ---------------------------------------------------------------------------------------------------


def handle_request(raft, request, archive=b"", **options):
    async def main():
        answer = await make_snapshots(raft, **options).answer(request, iter_chunks(archive))
        return answer.response, await drain_archive(answer)

    return run(main())


def rejection_message(raft, request, archive=b"", **options):
    with pytest.raises(ConsulError) as error:
        handle_request(raft, request, archive, **options)
    return str(error.value)


def test_revoked_permission_aborts_save_and_restore():
    for request, archive in ((make_request(), b""), (make_request(RESTORE), ARCHIVE)):
        raft, admissions = Raft(), []

        async def only_once(secret, admissions=admissions):
            if admissions:
                raise RPCError("ACL not found")
            admissions.append(secret)

        assert rejection_message(raft, request, archive, admit=only_once) == "ACL not found"
        assert "reassert" not in raft.done


def test_errors_match_consul():
    leader, follower = Raft(), Raft(is_leader=False)
    assert rejection_message(leader, make_request(5)) == "unrecognized snapshot op '\\x05'"
    assert (
        rejection_message(leader, make_request(RESTORE, allow_stale=True), ARCHIVE) == "stale not allowed for restore"
    )
    assert rejection_message(leader, make_request(datacenter="")) == "No path to datacenter"
    assert rejection_message(leader, make_request(datacenter="dc9")) == "No path to datacenter"
    unreachable = Servers(routes={"dc2": None})
    assert rejection_message(leader, make_request(datacenter="dc2"), servers=unreachable).startswith(
        "Remote DC has no server"
    )
    assert (
        rejection_message(follower, make_request()) == "No cluster leader"
    )  # at once, and also where gossip does not know it
    assert rejection_message(Raft(leader="", is_leader=False), make_request()) == "No cluster leader"
    leader.problem = RaftError("nothing new to snapshot")
    assert rejection_message(leader, make_request()) == "Raft error when taking snapshot: nothing new to snapshot"
    leader.problem = NotLeader()
    assert (
        rejection_message(leader, make_request(RESTORE), ARCHIVE)
        == "Raft error when restoring snapshot: node is not the leader"
    )


@pytest.mark.parametrize("op", [SAVE, RESTORE])
@pytest.mark.parametrize("elsewhere", ["leader", "datacenter"])
def test_request_is_forwarded_unchanged_and_error_is_not_wrapped(op, elsewhere):
    forwarded = []

    async def remote(server, request, archive):
        forwarded.append((server, request, b"".join([chunk async for chunk in archive])))
        if len(forwarded) > 1:
            raise RPCError("failed to decompress snapshot: EOF")
        return SnapshotAnswer(SnapshotResponse(index=3), empty_archive())

    servers = Servers(leader=SERVER, routes={"dc2": SERVER})
    request = make_request(op, token="t", datacenter="dc1" if elsewhere == "leader" else "dc2")
    raft = Raft(is_leader=elsewhere == "datacenter")
    options = {"servers": servers, "remote": remote}
    assert handle_request(raft, request, b"bytes", **options) == (SnapshotResponse(index=3), b"")
    assert rejection_message(raft, request, b"bytes", **options) == "failed to decompress snapshot: EOF"
    assert forwarded[0] == (SERVER, request, b"bytes")
    assert servers.bad == ([SERVER] if elsewhere == "datacenter" else [])


def test_damaged_archive_and_concurrent_restore_are_rejected():
    raft = Raft()
    words = rejection_message(raft, make_request(RESTORE), ARCHIVE[:-1])
    assert words == "unexpected EOF"
    assert not raft.restored and raft.scratches[0].aborted

    async def main():
        raft.hold = asyncio.Event()
        endpoint = make_snapshots(raft)
        first = asyncio.ensure_future(endpoint.answer(make_request(RESTORE), iter_chunks(ARCHIVE)))
        await asyncio.sleep(1)
        with pytest.raises(RPCError, match="a snapshot is already being restored"):
            await endpoint.answer(make_request(RESTORE), iter_chunks(ARCHIVE))
        raft.hold.set()
        await first

    run(main())
    assert len(raft.restored) == 1


def restore_with_jobs(state):
    """Restore this state, and return what each job of the worker returned."""
    raft, results = Raft(), []

    async def worker(work):
        results.append(work())
        return results[-1]

    archive = b"".join(write_archive(replace(META, size=len(state)), [state], 1))
    handle_request(raft, make_request(RESTORE), archive, worker=worker)
    assert raft.restored[0][0] == state
    return results


def test_upload_is_validated_in_few_jobs():
    assert len(restore_with_jobs(random.Random(1).randbytes(2 * JOB_BYTES))) <= 10


def test_upload_that_inflates_is_not_validated_in_one_job():
    text = random.Random(1).randbytes(1000)
    sizes = [len(result) for result in restore_with_jobs(text * 10_000) if result]
    assert max(sizes) < 4 * JOB_BYTES


def test_file_that_is_no_archive_is_refused_before_more_arrives():
    async def upload():
        yield b"this is no archive"
        raise AssertionError("the server waited for more")

    with pytest.raises(ConsulError, match="gzip: invalid header"):
        run(make_snapshots(Raft()).answer(make_request(RESTORE), upload()))


def test_character_quoting_matches_go():
    numbers = {0: "'\\x00'", 7: "'\\a'", 10: "'\\n'", 39: "'\\''", 65: "'A'", 127: "'\\x7f'", 173: "'\\u00ad'"}
    assert {number: go_quote_character(number) for number in numbers} == numbers
    assert go_quote_character(-1) == go_quote_character(1 << 40) == "'\ufffd'"


def test_save_warns_once_if_the_state_has_dropped_data():
    store, log = Store(), Recorder()
    snapshots = make_snapshots(Raft(), log=log, store=store)

    async def save():
        await drain_archive(await snapshots.answer(make_request(), empty_archive()))

    async def main():
        await save()
        assert log.lines == []
        txn = store.begin(5, 0.0)
        record_loss(txn, "field Upstream.DestinationPort")
        txn.commit()
        await save()
        await save()
        assert [(level, "lacks unknown data" in message) for level, message, _ in log.lines] == [("warn", True)]

    run(main())


def test_restarted_server_names_the_rescue_although_it_cannot_resolve_the_token():
    async def without_leader(secret):
        raise NoLeader

    raft = Raft(leader="", is_leader=False)
    raft.has_caught_up = False
    answer = make_snapshots(raft, admit=without_leader).answer(make_request(allow_stale=True), empty_archive())
    with pytest.raises(RPCError, match="`cluster recover`"):
        run(answer)
