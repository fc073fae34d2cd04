"""The contract of the fast path for simple reads ("plain reads"), which skips their handler, and why it is safe.

A *plain read* is one RPC read in this datacenter that does not block and asks for no cache; only one of a single key
may be `consistent`. HTTP and DNS answer it with a pure function of the request and the reply. The general path (a job
that calls `Caller.call`) defines every answer; whatever the fast path cannot do exactly, it leaves to that.

1. **At a server that may answer** (a leader within its lease, or any server for a stale read) a key is answered from
   its row, and other reads from kept bytes while the state's stamp is the same. Lease, stamp and the caller's rights
   are checked for each request, after it came and in the turn of the loop that makes its answer. A restore changes
   every stamp. A consistent read is answered so only after a round of the quorum that began after it came.
2. **Elsewhere every request is forwarded**, as the same bytes that the general path sends. Nothing is answered from
   memory: only the work of showing a reply is saved, when it equals the last one byte for byte.
3. **Equal calls of one turn share one call**, as on the general path (`runtime.rpc.session`).

Errors are shown by the same handlers. What may be retried, needs a connection to be dialed or a token to be fetched,
and all reads while a rate limit is set, take the general path.

Handlers are not written twice. They are given `SUSPENDING` as their caller and are run by `PlainRead`: up to their
call, and again from its reply. The exceptions are the JSON of a single key (`interfaces.http.server.key_reads`) and
the usual DNS questions (`interfaces.dns.direct`, `node_addresses`). `tests/sim/test_read_shortcuts.py` and
`test_dns_direct.py` ask both paths and compare.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Hashable
from typing import Any, Generic, Protocol, TypeVar

from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.read_shortcuts import Answered, KeptReply, is_plain

RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")
ResultT = TypeVar("ResultT")


class Reads(Protocol):
    """The fast path of a server node or a client node."""

    datacenter: str

    def forwards(self, stale: bool) -> bool:
        """Whether such a read is for `forward` now."""

    def forward(self, name: str, body: bytes, stale: bool, answered: Answered) -> None:
        """Call a server; `answered` is told once, in a later callback of the loop."""

    def key(self, key: bytes, secret: str, stale: bool) -> DirEntry | int | None:
        """The row, or the reply's index if there is none; None unless it may be shown here, with a leader known."""

    def answer(self, method: Method[Any, ReplyT], request: Any) -> ReplyT | RPCError | None:
        """The reply from this server's state; None if that would mean waiting or asking another."""

    def stale_stamp(self, part: str) -> Hashable | None:
        """As `Delegate.stamp`, for stale reads; `LastContact` is not covered."""

    def last_contact(self) -> int:
        """`LastContact` of what is answered from here, in nanoseconds."""


class NotPlain(Exception):
    """The request needs the general path."""


class _Call:
    """Awaited, it suspends its coroutine and is yielded to the `PlainRead` that runs it."""

    __slots__ = ("method", "request")

    def __init__(self, method: Method[Any, Any], request: Any) -> None:
        self.method = method
        self.request = request

    def __await__(self) -> Generator[_Call, Any, Any]:
        return (yield self)


class _Suspending:
    async def call(self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        reply: ReplyT = await _Call(method, request)
        return reply


SUSPENDING = _Suspending()
"""The `Caller` of handlers that `PlainRead` runs. They may wait for nothing else."""


class PlainRead(Generic[ResultT]):
    """A request as two pure halves: the call that its handler makes, and what the handler makes of a reply."""

    __slots__ = ("_body", "_start", "_suspended", "method", "request")

    def __init__(self, start: Callable[[], Awaitable[ResultT]], datacenter: str) -> None:
        """`start` calls the handler. Raises NotPlain, and what the handler raises before its call."""
        self._start = start
        work = start().__await__()
        call = next(work, None)
        if not isinstance(call, _Call) or not is_plain(call.method, call.request, datacenter):
            work.close()
            raise NotPlain
        self._suspended: Generator[Any, Any, ResultT] | None = work
        self.method, self.request = call.method, call.request
        self._body = b""

    def encoded(self) -> bytes:
        """The body of the call."""
        if not self._body:
            self._body = msgpack.encode(self.request)
        return self._body

    def forward(self, reads: Reads, answered: Answered) -> bool:
        """Send the call, unless it is none to be forwarded now."""
        if not reads.forwards(self.request.allow_stale):
            return False
        reads.forward(self.method.name, self._body or self.encoded(), self.request.allow_stale, answered)
        return True

    def decoded(self, outcome: bytes | RPCError) -> tuple[Any, KeptReply | None]:
        """What `result` takes, and what recognizes an equal reply."""
        if isinstance(outcome, RPCError):
            return outcome, None
        try:
            reply = msgpack.decode(self.method.reply, outcome)
        except DecodeError as error:
            return RPCError(netrpc.call_failed(netrpc.decoder_failed(error.reason))), None
        return reply, KeptReply(outcome, getattr(reply, "last_contact", 0))

    def result(self, reply: Any) -> ResultT:
        """What the handler returns or raises for a reply or an RPCError. Raises NotPlain if it calls again."""
        work, self._suspended = self._suspended, None
        if work is None:
            work = self._start().__await__()
            next(work)
        try:
            if isinstance(reply, RPCError):
                work.throw(reply.with_traceback(None))
            else:
                work.send(reply)
        except StopIteration as done:
            result: ResultT = done.value
            return result
        work.close()
        raise NotPlain
