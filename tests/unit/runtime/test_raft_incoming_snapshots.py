"""A snapshot that does not reach the disk completely is discarded, and is never passed to Raft."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from pyconsul_agent.errors import StorageError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.incoming import IncomingConnections
from pyconsul_agent.structs.raft import InstallSnapshotResponse
from pyconsul_agent.wire.raft import encode_reply, encode_request
from tests.support.raft_cluster import Recorder
from tests.unit.raft.core_support import snapshot, vote
from tests.unit.runtime.raft_peers_support import Writer

STATE = b"the state"
REQUEST = replace(snapshot(9), size=len(STATE))


class Receiver:
    """Serves one connection, and records the requests that reach Raft and the replies that it writes itself."""

    def __init__(self):
        self.sink = AsyncMock()
        self.submitted = []
        self.replies = []

    async def receive(self, data):
        connections = IncomingConnections(
            submit=lambda request, sink, on_reply: self.submitted.append(request),
            identify=lambda server_id, address: None,
            is_consul=lambda server_id, address: False,
            receive_snapshot=lambda meta: self.sink,
            peers=Mock(),
            log=Recorder(),
        )
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        writer = Writer()
        writer.write = self.replies.append
        await connections.serve(reader, writer, "the leader")


async def test_complete_snapshot_is_submitted():
    receiver = Receiver()
    await receiver.receive(encode_request(REQUEST) + STATE)
    assert receiver.submitted == [REQUEST]
    receiver.sink.abort.assert_not_awaited()


async def test_snapshot_cut_off_by_a_disconnect_is_discarded():
    receiver = Receiver()
    await receiver.receive(encode_request(REQUEST) + STATE[:-1])
    assert receiver.submitted == []
    receiver.sink.abort.assert_awaited_once()


@pytest.mark.parametrize("failing_step", ["write", "finish"])
async def test_disk_error_is_reported_to_the_leader_and_the_connection_stays_usable(failing_step):
    receiver = Receiver()
    getattr(receiver.sink, failing_step).side_effect = StorageError("the disk is full")
    await receiver.receive(encode_request(REQUEST) + STATE + encode_request(vote(4)))
    assert receiver.replies == [encode_reply("the disk is full", InstallSnapshotResponse())]
    assert receiver.submitted == [vote(4)]
    receiver.sink.abort.assert_awaited_once()
