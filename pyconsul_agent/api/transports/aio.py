"""The asyncio transport, built on aiohttp."""

from __future__ import annotations

import asyncio
import math
import socket
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any
from weakref import WeakSet

import aiohttp
from aiohttp.connector import Connection as Link
from yarl import URL

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.aio.timeouts import timeout as time_limit
from pyconsul_agent.api.balancing.seen_changes import SEEN_CHANGES
from pyconsul_agent.api.confinement import IS_OWN_CLIENT
from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.transport import CLOSED, Reply, build_reply, is_quiet, validate_request
from pyconsul_agent.api.transports.delivery import Delivery
from pyconsul_agent.api.transports.lanes import Lane, Limits, shared_lanes
from pyconsul_agent.errors import ConsulError

REFUSAL_BYTES_MAX = 1024


class _Attempt:
    """The state of one aiohttp request. The connector can access it because it runs in the caller's task."""

    def __init__(self, delivery: Delivery) -> None:
        self.delivery = delivery
        self.socket: socket.socket | None = None
        """A duplicate of the socket, if the request is a write on a new connection."""

    def unread_refusal(self) -> Reply | None:
        """Return the unread 429 response from an agent that is at its connection limit, if there is one.

        Such an agent closes the connection immediately. If that makes the send fail, asyncio never reads the response.
        """
        if self.socket is not None:
            with suppress(OSError):
                self.socket.setblocking(False)
                head, _, body = self.socket.recv(REFUSAL_BYTES_MAX).partition(b"\r\n\r\n")
                if head.startswith(b"HTTP/1.1 429 "):
                    return Reply(HTTPStatus.TOO_MANY_REQUESTS, 0, body)
        return None


class _TargetChanged(Exception):
    """Stops aiohttp from repeating a request, because it must be sent with another target."""


_CURRENT_ATTEMPT: ContextVar[_Attempt] = ContextVar("attempt")


class _SingleAttemptConnector(aiohttp.BaseConnector):
    """A connector that allows each write only one connection, so that it is never sent twice.

    aiohttp retries a PUT or DELETE when its connection breaks, and has no public option to disable this. In Consul
    these requests are not always idempotent, for example when they check-and-set, create a session or fire an event.
    It also keeps aiohttp from repeating a blocking query unchanged: see `Delivery.stop_blocking`.
    """

    def __init__(self, *arguments: Any, **kwargs: Any) -> None:
        super().__init__(*arguments, **kwargs)
        self._used_connections: WeakSet[object] = WeakSet()

    async def connect(self, *arguments: Any, **kwargs: Any) -> Link:
        attempt = _CURRENT_ATTEMPT.get()
        delivery = attempt.delivery
        is_write = delivery.method != "GET"
        if is_write and delivery.was_sent:
            raise aiohttp.ServerDisconnectedError
        if delivery.was_sent and delivery.stop_blocking():
            raise _TargetChanged
        link = await super().connect(*arguments, **kwargs)
        while is_write and link.protocol in self._used_connections and not _is_open(link):
            link.close()
            link = await super().connect(*arguments, **kwargs)
        if is_write and link.protocol not in self._used_connections:
            attempt.socket = _duplicate_socket(link)
        self._used_connections.add(link.protocol)
        delivery.was_sent = True
        return link


class _TCPConnector(_SingleAttemptConnector, aiohttp.TCPConnector):
    pass


class _UnixConnector(_SingleAttemptConnector, aiohttp.UnixConnector):
    pass


def _duplicate_socket(link: Link) -> socket.socket | None:
    """Duplicate a connection's socket for reading outside asyncio.

    Returns None if the socket is closed or the process is out of file descriptors.
    """
    link_socket = link.transport.get_extra_info("socket") if link.transport else None
    try:
        if link_socket is None:
            return None
        return socket.fromfd(link_socket.fileno(), link_socket.family, link_socket.type)
    except OSError:
        return None


def _is_open(link: Link) -> bool:
    """Return whether a pooled connection is still open. A busy event loop may not have noticed it closing yet."""
    if (duplicate := _duplicate_socket(link)) is None:
        return False
    with duplicate:
        return is_quiet(duplicate)


class AiohttpTransport:
    """A `Transport` that uses aiohttp. It is bound to the event loop in which it was created."""

    def __init__(self, connection: Connection, limits: Limits | None = None) -> None:
        self._connection = connection
        self._base_url = "http://localhost" if connection.unix_path else connection.url
        self._loop = asyncio.get_running_loop()
        self._lanes = shared_lanes(connection.url, limits or Limits(), self._loop)
        self._sessions: dict[Lane, aiohttp.ClientSession] = {}
        self._waiters: set[asyncio.Event] = set()
        self._is_closed = False

    async def send(
        self,
        method: str,
        target: str,
        body: bytes,
        *,
        timeout: Duration | None = None,
        token: str | None = None,
        patience_s: float | None = None,
    ) -> Reply:
        """Send a request and return the response. `timeout` includes queueing and retries. Raises NoAnswer.

        See `Delivery` for `patience_s`.
        """
        if asyncio.get_running_loop() is not self._loop:
            raise ConsulError("this Consul client is open in another event loop")
        delivery = Delivery(
            self._connection, self._lanes, method.upper(), validate_request(target, body), timeout, token, patience_s
        )
        if pause_s := delivery.poll_if_crowded():
            await sleep(pause_s)
        lane = delivery.lane
        ticket = asyncio.Event()
        try:
            lane.turns.append(ticket)
            if not lane.admits(ticket):
                await self._wait_for_turn(delivery, ticket)
            while True:
                try:
                    reply = await self._attempt(delivery, body)
                    if (retry_delay_s := delivery.pause_after(reply)) is None:
                        return SEEN_CHANGES.note(delivery.method, target, body, reply)
                except _TargetChanged:
                    retry_delay_s = delivery.pause_before_resend_s()
                except (aiohttp.ClientError, TimeoutError) as error:
                    self._check_open()
                    retry_delay_s = delivery.pause_after_failure(error)
                await sleep(retry_delay_s)
        finally:
            lane.turns.remove(ticket)
            lane.wake()

    async def _wait_for_turn(self, delivery: Delivery, ticket: asyncio.Event) -> None:
        self._waiters.add(ticket)
        try:
            while not (ticket.is_set() or self._is_closed):
                left_s = delivery.turn_s()
                with suppress(TimeoutError):  # `turn_s` raises the error
                    async with time_limit(left_s):
                        await ticket.wait()
        finally:
            self._waiters.remove(ticket)

    async def _attempt(self, delivery: Delivery, body: bytes) -> Reply:
        self._check_open()
        attempt = _Attempt(delivery)
        reset_token = _CURRENT_ATTEMPT.set(attempt)
        guard_token = IS_OWN_CLIENT.set(True)
        try:
            timeouts = aiohttp.ClientTimeout(
                total=delivery.left_s(),
                sock_connect=delivery.connect_s,
                sock_read=delivery.silence_s,
                ceil_threshold=math.inf,
            )
            async with self._session(delivery.lane).request(
                delivery.method,
                URL(self._base_url + delivery.target, encoded=True),
                data=body,
                allow_redirects=False,
                server_hostname=self._connection.server_name,
                timeout=timeouts,
                headers=delivery.headers,
                ssl=self._connection.context() or True,
            ) as response:
                return build_reply(response.status, response.headers.get, await response.read())
        except aiohttp.ClientError:
            if (refusal := attempt.unread_refusal()) is None:
                raise
            return refusal
        finally:
            if attempt.socket is not None:
                attempt.socket.close()
            with suppress(ValueError):  # garbage collection closes abandoned coroutines in another context
                _CURRENT_ATTEMPT.reset(reset_token)
                IS_OWN_CLIENT.reset(guard_token)

    def _session(self, lane: Lane) -> aiohttp.ClientSession:
        """Return the aiohttp session for a lane. Each lane has its own connections and enforces its own limit."""
        if lane not in self._sessions:
            path = self._connection.unix_path
            options: dict[str, Any] = {"limit": 0, "keepalive_timeout": lane.idle_s}
            connector = _UnixConnector(path, **options) if path else _TCPConnector(**options)
            self._sessions[lane] = aiohttp.ClientSession(connector=connector)
        return self._sessions[lane]

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConsulError(CLOSED) from None

    async def close(self) -> None:
        """Close all connections, even if the task is cancelled while doing so. Pending calls raise ConsulError."""
        self._is_closed = True
        for ticket in self._waiters:
            ticket.set()
        async with AsyncExitStack() as stack:
            stack.enter_context(IS_OWN_CLIENT.set(True))  # closing a TLS connection writes to it
            for session in self._sessions.values():
                stack.push_async_callback(session.close)
