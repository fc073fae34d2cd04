"""The contract of the shortcut for simple reads ("plain reads"), which skips their handler, and why it is safe.

A *plain read* is a single RPC read in this datacenter that does not block and does not use the agent's cache. Only a
read of a single key may be `consistent`. Its HTTP or DNS response is a pure function of the request and the reply. The
general path (a job that calls `RPCCaller.call`) defines every response, and handles whatever the shortcut cannot
reproduce exactly.

1. **On a server that may serve the read** (a leader within its lease, or any server for a stale read), a key is served
   from its row, and other reads by their endpoint. The lease and the caller's rights are checked for each request,
   after it arrives and in the loop iteration that builds its response. A consistent read first needs a quorum round
   that started after it arrived.
2. **Elsewhere, every request is forwarded**, with the same bytes that the general path sends. Nothing is served from
   memory. In both places, only rendering is skipped, when a reply equals the previous one.
3. **Equal calls in one loop iteration share one RPC**, as on the general path (`runtime.rpc.session`).

Errors are rendered by the same handlers. The general path takes over if a read may be retried, needs a new connection
or a token lookup, or if a rate limit is set.

Handlers are not written twice. `PlainRead` runs them with `SUSPENDING_CALLER` as their caller: first up to their RPC,
and then on from its reply. The exceptions are the JSON of a single key (`interfaces.http.server.key_reads`) and common
DNS questions (`interfaces.dns.direct`). `tests/sim/shortcuts/test_read_shortcuts.py` and
`test_direct_lookups.py` compare both paths.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from typing import Any, Protocol

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.read_shortcuts import ReplyCallback, is_plain_read


class ReadShortcuts(Protocol):
    """The read shortcut, implemented by both server and client nodes."""

    datacenter: str

    def forwards(self, stale: bool) -> bool:
        """Return whether a read with this consistency mode should be passed to `forward` now."""

    def forward(self, name: str, body: bytes, stale: bool, on_reply: ReplyCallback) -> None:
        """Call a server. `on_reply` is invoked once, in a later callback."""

    def key(self, key: bytes, secret: str, stale: bool) -> DirEntry | int | None:
        """Return the key's row, or the reply's index if the key does not exist.

        Returns None unless this server may serve the read and knows a leader.
        """

    def answer[ReplyT](self, method: Method[Any, ReplyT], request: Any) -> ReplyT | RPCError | None:
        """Return the reply from this server's state, or None if that would require waiting or forwarding."""

    async def decode[ReplyT](self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        """Decode a reply as the general path does, in slices if it is large. Raises RPCError."""

    def last_contact(self) -> int:
        """Return the `LastContact` for replies from this server, in nanoseconds."""


class NeedsGeneralPath(Exception):
    """Raised when a request cannot use the shortcut and needs the general handler."""


class _SuspendedCall:
    """An awaitable that suspends the handler and passes its RPC to the `PlainRead` that runs it."""

    __slots__ = ("method", "request")

    def __init__(self, method: Method[Any, Any], request: Any) -> None:
        self.method = method
        self.request = request

    def __await__(self) -> Generator[_SuspendedCall, Any, Any]:
        return (yield self)


class _SuspendingCaller:
    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        reply: ReplyT = await _SuspendedCall(method, request)
        return reply


SUSPENDING_CALLER = _SuspendingCaller()
"""The `RPCCaller` for handlers that `PlainRead` runs. They must not await anything else."""


class ReceivedReply:
    """The `RPCCaller` for a handler that moves to the general path after the reply to its first call has arrived."""

    def __init__(self, reply_data: bytes, shortcut: ReadShortcuts, server_caller: RPCCaller) -> None:
        self._reply_data: bytes | None = reply_data
        self._shortcut = shortcut
        self._server_caller = server_caller

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        data, self._reply_data = self._reply_data, None
        if data is None:
            return await self._server_caller.call(method, request)
        return await self._shortcut.decode(method, request, data)


def decode_outcome[ReplyT](method: Method[Any, ReplyT], outcome: bytes | RPCError) -> ReplyT | RPCError:
    """Return the reply or the error to pass to `PlainRead.result`."""
    if isinstance(outcome, RPCError):
        return outcome
    try:
        return msgpack.decode(method.reply, outcome)
    except DecodeError as error:
        return netrpc.undecodable_reply_error(error)


class PlainRead[ResultT]:
    """A handler split into two pure halves: building its RPC, and turning a reply into a result."""

    __slots__ = ("_body", "_start_handler", "_suspended_handler", "method", "request")

    def __init__(self, start_handler: Callable[[], Awaitable[ResultT]], datacenter: str) -> None:
        """Run the handler up to its RPC. Raises NeedsGeneralPath, or what the handler raises."""
        self._start_handler = start_handler
        handler = start_handler().__await__()
        call = next(handler, None)
        if not isinstance(call, _SuspendedCall) or not is_plain_read(call.method, call.request, datacenter):
            handler.close()
            raise NeedsGeneralPath
        self._suspended_handler: Generator[Any, Any, ResultT] | None = handler
        self.method = call.method
        self.request = call.request
        self._body = b""

    def encoded(self) -> bytes:
        """Return the encoded request."""
        if not self._body:
            self._body = msgpack.encode(self.request)
        return self._body

    def result(self, reply: Any) -> ResultT:
        """Resume the handler with a reply or an RPCError, and return its result.

        Raises NeedsGeneralPath if the handler makes a second RPC.
        """
        handler, self._suspended_handler = self._suspended_handler, None
        if handler is None:
            handler = self._start_handler().__await__()
            next(handler)
        try:
            if isinstance(reply, RPCError):
                handler.throw(reply.with_traceback(None))
            else:
                handler.send(reply)
        except StopIteration as done:
            result: ResultT = done.value
            return result
        handler.close()
        raise NeedsGeneralPath
