"""Callers, which perform the client's calls over a transport.

They are all that the client's coroutines ever wait for.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, TypeVar

from pyconsul_agent.api.calls import Call, Query, body_of, target_of
from pyconsul_agent.api.errors import TokenNotFound, refusal
from pyconsul_agent.api.peer_reads import NODES, SERVICE_NAMES, peer_reader
from pyconsul_agent.api.transport import NOT_FOUND, BlockingTransport, Reply, Transport
from pyconsul_agent.env import boot_clock

if TYPE_CHECKING:
    from pyconsul_agent.api.connection import Connection

T = TypeVar("T")


class Caller:
    """Asks a Consul from an event loop, and raises what it refuses."""

    preludes: tuple[Callable[[float | None], Coroutine[Any, Any, None]], ...] = ()
    """What must be asked before any further call, each within a time-out: where a new watch of changes begins."""
    connection: Connection | None = None
    """The addresses and credentials of its client. None for an agent of this process."""
    retry_release: Callable[[Any], None] | None = None
    """Repeats the failed release of a hold. None for a client that is never closed, and so must start no job."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def send(
        self, method: str, target: str, body: bytes = b"", timeout_s: float | None = None, token: str | None = None
    ) -> Reply:
        """A response with any status. Raises NoAnswer."""
        return await self._transport.send(method, target, body, **_given(timeout=timeout_s, token=token))

    async def send_call(self, call: Call[Any], target: str, timeout_s: float | None) -> Reply:
        """The answer to a call at this target, with the call's token. Raises NoAnswer."""
        return await self.send(call.method, target, call.body, timeout_s, **_given(token=call.token))

    async def pause(self, seconds: float) -> None:
        from pyconsul_agent.env.timeouts import sleep  # blocking programs do without asyncio

        await sleep(seconds)

    def now(self) -> float:
        """Seconds on a clock that counts suspension."""
        return boot_clock.now()

    async def perform(self, call: Call[T]) -> T:
        """The result of a call. Raises APIError and NoAnswer."""
        for prelude in self.preludes:
            began = self.now()
            await prelude(None if call.timeout_s is None else call.timeout_s / 2)
            call = self._rest_of(call, began)
        began = self.now()
        reply = await self.send_call(call, call.target(), call.timeout_s)
        may_ask_again = call.is_acl_lookup or call.path == SERVICE_NAMES
        return await self.result(self._rest_of(call, began) if may_ask_again else call, reply)

    def _rest_of(self, call: Call[T], began: float) -> Call[T]:
        """The call with what is left of its time-out, for a further request."""
        return call if call.timeout_s is None else replace(call, timeout_s=max(began + call.timeout_s - self.now(), 0))

    async def result(self, call: Call[T], reply: Reply) -> T:
        """What the answer to a call says. Raises APIError and NoAnswer."""
        try:
            found = call.result(reply)
        except TokenNotFound:
            if not call.is_acl_lookup:
                raise
            own = target_of("/v1/acl/token/self", {"dc": call.query.get("dc"), "stale": call.query.get("stale")})
            if (await self.send_call(call, own, call.timeout_s)).status != HTTPStatus.OK:
                raise
            return call.read(None)
        if found and call.path == SERVICE_NAMES and call.query.get("peer") and not await self._has_imports(call):
            return call.read(None)
        return found

    async def _has_imports(self, call: Call[Any]) -> bool:
        """Return whether the call's peer has nodes here. Raises APIError if the agent ignores `peer`."""
        query = {name: call.query.get(name) for name in ("peer", "dc", "stale")}
        nodes = replace(call, path=NODES, query=query, read=peer_reader(NODES, str(query["peer"]), bool))
        return bool(nodes.result(await self.send_call(nodes, nodes.target(), call.timeout_s)))

    async def ask(self, method: str, path: str, query: Query | None = None, body: bytes = b"") -> Reply:
        """An answer that is good or 404. Raises APIError for others. Names in `path` are escaped by `escaped`."""
        target = target_of(path, query)
        reply = await self.send(method, target, body)
        if not (200 <= reply.status < 300 or reply.status == NOT_FOUND):
            raise refusal(method, target, reply.status, reply.body)
        return reply

    async def get(self, path: str, query: Query | None = None) -> Reply:
        return await self.ask("GET", path, query)

    async def put(self, path: str, document: Any = None, query: Query | None = None) -> Reply:
        """PUT a JSON document, None for an empty body. Raises APIError also for 404."""
        reply = await self.ask("PUT", path, query, body_of(document))
        if reply.status == NOT_FOUND:
            raise refusal("PUT", path, reply.status, reply.body)
        return reply


def _given(**options: Any) -> dict[str, Any]:
    """Those that are not None: a program's own `send`, in a subclass of a client, need not know the others."""
    return {name: value for name, value in options.items() if value is not None}


class _Stopped(BaseException):
    """Ends a background thread at its next wait, as a cancellation ends a task."""


class BlockingCaller(Caller):
    """Blocks its thread instead of suspending, so `finish` runs its coroutines without an event loop."""

    def __init__(self, transport: BlockingTransport, stopped: threading.Event | None = None) -> None:
        self.transport = transport
        self._stopped = stopped

    async def send(
        self, method: str, target: str, body: bytes = b"", timeout_s: float | None = None, token: str | None = None
    ) -> Reply:
        if self._stopped is not None and self._stopped.is_set():
            raise _Stopped
        return self.transport.send(method, target, body, timeout=timeout_s, **_given(token=token))

    async def pause(self, seconds: float) -> None:
        if (self._stopped or threading.Event()).wait(min(seconds, threading.TIMEOUT_MAX)):
            raise _Stopped


def finish(work: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that waits only through a BlockingCaller."""
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    work.close()
    raise RuntimeError("this coroutine needs an event loop")


class Background:
    """A daemon thread that runs one coroutine with a caller of its own, until `stop`."""

    def __init__(self, name: str, caller: BlockingCaller, work: Callable[[Caller], Coroutine[Any, Any, None]]) -> None:
        self._stopped = threading.Event()
        own = BlockingCaller(caller.transport, self._stopped)
        own.connection, own.retry_release = caller.connection, caller.retry_release

        def run() -> None:
            with suppress(_Stopped):
                finish(work(own))

        self._thread = threading.Thread(target=run, name=name, daemon=True)
        self._thread.start()

    def stop(self, wait_s: float = 0.0) -> None:
        """It begins no further request. Waits so long for the end of the present one."""
        self._stopped.set()
        self.join(wait_s)

    def join(self, wait_s: float | None) -> None:
        """Wait for its end, for at most `wait_s`. Returns at once if the thread itself calls this."""
        if self._thread is not threading.current_thread():
            self._thread.join(wait_s)

    def done(self) -> bool:
        """Return whether it has ended."""
        return not self._thread.is_alive()
