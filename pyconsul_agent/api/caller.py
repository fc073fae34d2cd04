"""Callers, which perform the client's calls over a transport.

The client's coroutines never await anything other than a caller.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.calls import Call, Query, encode_body, request_target
from pyconsul_agent.api.embedded_agents import SkippedTime
from pyconsul_agent.api.endpoints.hidden_results import HiddenResults
from pyconsul_agent.api.endpoints.peer_reads import NODES, SERVICE_NAMES, peer_reader
from pyconsul_agent.api.errors import TokenNotFound, error_for_response
from pyconsul_agent.api.transport import NOT_FOUND, BlockingTransport, Reply, Transport
from pyconsul_agent.env import boot_clock
lazy from pyconsul_agent.aio.timeouts import sleep
lazy from pyconsul_agent.api.connection import Connection


class Caller:
    """Sends calls to Consul from an event loop, and turns error responses into exceptions."""

    preludes: tuple[Callable[[float | None], Coroutine[Any, Any, None]], ...] = ()
    """Functions to await before every call, each given a timeout.

    New change watches use this to fetch their starting index.
    """
    connection: Connection | None = None
    """The client's addresses and credentials, or None for an embedded agent."""
    skipped_time: SkippedTime | None = None
    """The time that an embedded agent has skipped, if this calls one without a connection."""
    retry_release: Callable[[Any], None] | None = None
    """A callback that retries a failed lock release in the background.

    None if the client is never closed and therefore must not start background jobs.
    """
    is_closed: Callable[[], bool] = staticmethod(lambda: False)
    """A function that returns whether the client has been closed."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def send(
        self, method: str, target: str, body: bytes = b"", timeout_s: float | None = None, token: str | None = None
    ) -> Reply:
        """Send a request and return the response, regardless of its status code. Raises NoAnswer."""
        return await self._transport.send(method, target, body, **_drop_none(timeout=timeout_s, token=token))

    async def send_call(self, call: Call[Any], target: str, timeout_s: float | None) -> Reply:
        """Send a call to `target` using the call's token, and return the response. Raises NoAnswer."""
        return await self.send(call.method, target, call.body, timeout_s, **_drop_none(token=call.token))

    async def pause(self, seconds: float) -> None:
        await sleep(seconds)

    def now(self) -> float:
        """Return the time in seconds on a clock that keeps running while the system is suspended."""
        return boot_clock.now()

    async def perform[T](self, call: Call[T]) -> T:
        """Perform a call and return its result. Raises APIError or NoAnswer."""
        for prelude in self.preludes:
            started_at = self.now()
            await prelude(None if call.timeout_s is None else call.timeout_s / 2)
            call = self._with_remaining_timeout(call, started_at)
        started_at = self.now()
        reply = await self.send_call(call, call.target(), call.timeout_s)
        may_retry = call.is_acl_lookup or call.path == SERVICE_NAMES or reply.is_filtered is None
        return await self.result(self._with_remaining_timeout(call, started_at) if may_retry else call, reply)

    def _with_remaining_timeout[T](self, call: Call[T], started_at: float) -> Call[T]:
        """Return the call with its timeout reduced by the time elapsed since `started_at`, for a follow-up request."""
        if call.timeout_s is None:
            return call
        return replace(call, timeout_s=max(started_at + call.timeout_s - self.now(), 0))

    async def result[T](self, call: Call[T], reply: Reply) -> T:
        """Parse the response to a call, sending a follow-up request if it is ambiguous. Raises APIError or NoAnswer."""
        try:
            value = call.result(reply)
        except TokenNotFound:
            if not call.is_acl_lookup:
                raise
            token_target = request_target(
                "/v1/acl/token/self", {"dc": call.query.get("dc"), "stale": call.query.get("stale")}
            )
            if (await self.send_call(call, token_target, call.timeout_s)).status != HTTPStatus.OK:
                raise
            return call.read(None)
        if value and call.path == SERVICE_NAMES and call.query.get("peer") and not await self._has_imported_nodes(call):
            return call.read(None)
        if reply.is_filtered is not False and call.method == "GET" and call.warns_if_hidden:
            await self._hidden_results.check(self.send_call, call, reply, value)
        return value

    @cached_property
    def _hidden_results(self) -> HiddenResults:
        return HiddenResults()

    async def _has_imported_nodes(self, call: Call[Any]) -> bool:
        """Return whether any nodes were imported from the call's peer. Raises APIError if the agent ignores `peer`."""
        query = {name: call.query.get(name) for name in ("peer", "dc", "stale")}
        nodes = replace(call, path=NODES, query=query, read=peer_reader(NODES, str(query["peer"]), bool))
        return bool(nodes.result(await self.send_call(nodes, nodes.target(), call.timeout_s)))

    async def ask(self, method: str, path: str, query: Query | None = None, body: bytes = b"") -> Reply:
        """Send a request and return the response. Raises APIError unless the status is 2xx or 404.

        Names in `path` must already be quoted with `quote_name`.
        """
        target = request_target(path, query)
        reply = await self.send(method, target, body)
        if not (200 <= reply.status < 300 or reply.status == NOT_FOUND):
            raise error_for_response(method, target, reply.status, reply.body)
        return reply

    async def get(self, path: str, query: Query | None = None) -> Reply:
        return await self.ask("GET", path, query)

    async def put(self, path: str, document: Any = None, query: Query | None = None) -> Reply:
        """PUT a JSON document, or an empty body for None. Raises APIError for any error status, including 404."""
        reply = await self.ask("PUT", path, query, encode_body(document))
        if reply.status == NOT_FOUND:
            raise error_for_response("PUT", path, reply.status, reply.body)
        return reply


def _drop_none(**options: Any) -> dict[str, Any]:
    """Drop options that are None, so that a client subclass that overrides `send` does not have to accept them."""
    return {name: value for name, value in options.items() if value is not None}


class _Stopped(BaseException):
    """Raised to stop a background thread the next time it waits, much like cancelling a task."""


class BlockingCaller(Caller):
    """A caller that blocks instead of suspending, so that `run_blocking` can run its coroutines without an event
    loop.
    """

    def __init__(self, transport: BlockingTransport, stopped: threading.Event | None = None) -> None:
        self.transport = transport
        self._stopped = stopped

    async def send(
        self, method: str, target: str, body: bytes = b"", timeout_s: float | None = None, token: str | None = None
    ) -> Reply:
        if self._stopped is not None and self._stopped.is_set():
            raise _Stopped
        return self.transport.send(method, target, body, timeout=timeout_s, **_drop_none(token=token))

    async def pause(self, seconds: float) -> None:
        if (self._stopped or threading.Event()).wait(min(seconds, threading.TIMEOUT_MAX)):
            raise _Stopped


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that awaits only a BlockingCaller, and return its result."""
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    work.close()
    raise RuntimeError("this coroutine needs an event loop")


class BackgroundThread:
    """A daemon thread that runs one coroutine with its own caller until `stop` is called."""

    def __init__(self, name: str, caller: BlockingCaller, work: Callable[[Caller], Coroutine[Any, Any, None]]) -> None:
        self._stopped = threading.Event()
        thread_caller = BlockingCaller(caller.transport, self._stopped)
        thread_caller.connection = caller.connection
        thread_caller.skipped_time = caller.skipped_time
        thread_caller.retry_release = caller.retry_release

        def run() -> None:
            with suppress(_Stopped):
                run_blocking(work(thread_caller))

        self._thread = threading.Thread(target=run, name=name, daemon=True)
        self._thread.start()

    def stop(self, wait_s: float = 0.0) -> None:
        """Prevent further requests, and wait up to `wait_s` seconds for the current request to finish."""
        self._stopped.set()
        self.join(wait_s)

    def join(self, wait_s: float | None) -> None:
        """Wait up to `wait_s` seconds for the thread to exit. Returns immediately if called from that thread."""
        if self._thread is not threading.current_thread():
            self._thread.join(wait_s)

    def done(self) -> bool:
        """Return whether the thread has exited."""
        return not self._thread.is_alive()
