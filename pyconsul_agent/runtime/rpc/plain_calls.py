"""The answering side of plain reads (`agent.plain_reads`): served as they come, while the stream's task sleeps."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.rpc.mux import MuxStream
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.plain_reads import Answered

ServePlain = Callable[[str, bytes, Answered], None]
"""serve(method name, body, answered); the body may be cut off or followed by more, and is then no plain read."""


class PlainCalls:
    """Of one stream that is between two requests. `over` ends it, with the bytes that came and were not answered."""

    __slots__ = ("_echoed", "_request", "_serve", "_stream", "over")

    def __init__(self, stream: MuxStream, serve: ServePlain) -> None:
        self._stream = stream
        self._serve = serve
        self._request = self._echoed = b""
        self.over: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        stream.tap = self._received

    def _received(self, data: bytes) -> None:
        self._stream.tap = None  # what comes before the answer waits in the stream
        self._request = data
        call = netrpc.split_request(data)
        if call is None:
            self._answered(None)
        else:
            self._echoed, name, body = call
            self._serve(name, body, self._answered)

    def _answered(self, outcome: bytes | RPCError | None) -> None:
        if self.over.done():
            return  # cancelled with the stream's task
        if outcome is None:
            self.over.set_result(self._request)
            return
        if self._stream.answer(netrpc.echo_response(self._echoed, outcome)):
            self._stream.tap = self._received
        else:
            self.over.set_result(b"")
