"""Large requests that grow at the same pace share the server's memory for uploads."""

import asyncio

from pyconsul_agent.budget.large_reads import LargeReads
from pyconsul_agent.budget.uploads import Uploads
from pyconsul_agent.errors import UploadsOverloaded
from pyconsul_agent.runtime.rpc.requests import RequestProcessor, RPCLimits
from pyconsul_agent.wire import msgpack, netrpc
from tests.support.loops import run_async
from tests.support.raft_cluster import Recorder

PIECE_BYTES = 100_000


class Service:
    async def serve(self, method, body, peer):
        return msgpack.encode(True)


def test_refusals_that_are_still_being_sent_leave_their_memory_to_the_other_requests():
    request = netrpc.encode_request(1, "KVS.Apply", msgpack.encode(b"x" * 250_000))
    processor = RequestProcessor(RPCLimits(), Recorder(), LargeReads(), Uploads(18 * 2 * PIECE_BYTES))

    async def call():
        pieces = (request[start : start + PIECE_BYTES] for start in range(0, len(request), PIECE_BYTES))

        async def read():
            await asyncio.sleep(0)
            return next(pieces, b"")

        try:
            await processor.serve_all(Service(), read, lambda data: asyncio.sleep(0), ("10.0.0.1", 1))
        except UploadsOverloaded:
            return False
        return True

    async def burst():
        return await asyncio.gather(*(call() for _ in range(20)))

    assert 9 <= sum(run_async(burst())) < 20
    assert processor.uploads.used_bytes == 0
