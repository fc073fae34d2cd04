"""Registers a web application as a service from startup to shutdown, without importing any web framework."""

from __future__ import annotations

import asyncio
import atexit
import os
import ssl
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any, Generic, TypeVar

from pyconsul_agent.api import blocking
from pyconsul_agent.api.caller import BlockingCaller
from pyconsul_agent.api.connection import Connection, connection_key, with_fallbacks
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.serving.registration import BlockingRegistration, Registration
from pyconsul_agent.api.serving.stop_signals import StopSignals
from pyconsul_agent.api.serving.workers import Workers
from pyconsul_agent.api.transports.lanes import Limits
from pyconsul_agent.errors import ConsulError
lazy from pyconsul_agent.api.consul import Consul

# These are invariant. As type parameters of the class, they would be inferred as covariant.
C = TypeVar("C", default="Consul")
R = TypeVar("R", default=Registration)

ASGI = Callable[[Any, Any, Any], Awaitable[None]]

DEREGISTER_TIMEOUT_S = 2.0
"""How long deregistration may delay a stop signal if the agent does not respond."""
PYTEST_PLUGIN = "pyconsul_agent.pytest_plugin"
_CLIENT_SWAP_LOCK = threading.Lock()


class WebService(Generic[C, R]):
    """Registers a web application as a Consul service while it is running.

    With FastAPI, use `FastAPI(lifespan=WebService("web", port=8000).lifespan)`. For aiohttp, Django and Flask, see
    `cleanup_ctx`, `asgi` and `wsgi`.

    The arguments are the same as for `Consul.registered` and `Consul`. Environment variables are read at each startup,
    so a test can import the application first and set the Consul address later. If Consul is unavailable at startup,
    the application starts anyway and is registered later. Under WSGI, the type is `WebService[sync.Consul,
    sync.Registration]`.

    Without `checks`, the instance requests its own page `/`, and is critical while that is refused or fails with a
    server error. With `checks=[]`, it has only its heartbeat.

    Example::

        service = WebService("web", port=8000)
        async with service.lifespan():  # a web framework does this for you
            assert "web-8000" in await service.consul.agent.services()
    """

    def __init__(
        self,
        name: str,
        *,
        port: int = 0,
        address: str = "",
        id: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ttl: Duration = 15.0,
        connect: bool = False,
        checks: Sequence[Check] | None = None,
        url: str | Sequence[str] = "",
        token: str = "",
        tls: ssl.SSLContext | None = None,
        timeout: Duration | None = None,
        limits: Limits | None = None,
    ) -> None:
        self.name = name
        self._url = url
        self._token = token
        self._tls = tls
        self._timeout = timeout
        self._limits = limits
        self._definition: dict[str, Any] = {
            "port": port,
            "address": address,
            "id": id,
            "tags": tags,
            "meta": meta,
            "ttl": ttl,
            "connect": connect,
            "checks": () if checks is None else checks,
        }
        self._has_default_check = checks is None
        self._lifespan_state: tuple[Any, Any] | None = None
        self._wsgi_state: tuple[Any, Any] | None = None
        self._fallback_client: tuple[Connection, blocking.Consul] | None = None
        self._open = ExitStack()
        """The resources that `close` releases."""

    @property
    def consul(self) -> C:
        """The client to use in request handlers. Under WSGI, this is a `sync.Consul`.

        Before the service has started, for example under a test client or in a management command, this is a
        `sync.Consul` configured from the current environment. In an event loop, accessing it before startup raises
        ConsulError.
        """
        state = self._lifespan_state or self._wsgi_state
        consul: Any = self._client_without_start() if state is None else state[0]
        client: C = consul
        return client

    @property
    def sync_consul(self) -> blocking.Consul:
        """A `sync.Consul` client, regardless of the framework. Use it in WSGI handlers and FastAPI `def` handlers."""
        state = self._lifespan_state or self._wsgi_state
        if state is not None and isinstance(state[0], blocking.Consul):
            return state[0]
        return self._blocking_client()

    @property
    def registration(self) -> R:
        """The service's registration, which provides `set_status`.

        Before the service has started, this logs a warning and returns an inactive registration, or raises ConsulError
        in an event loop.
        """
        state = self._lifespan_state or self._wsgi_state
        registration: Any
        if state is None:
            registration = self._client_without_start().registered(self.name, **self._definition)
            LOG.warning("%s has not been started, so it is not registered and its status cannot be set", self.name)
        else:
            registration = state[1]
        typed_registration: R = registration
        return typed_registration

    def _client_without_start(self) -> blocking.Consul:
        if _is_in_event_loop():
            raise ConsulError(f"{self.name} has not been started by `lifespan`, `cleanup_ctx`, `asgi` or `wsgi`")
        return self._blocking_client()

    def _blocking_client(self) -> blocking.Consul:
        """Return a blocking client that uses the running lifespan's connection settings, or else the environment's."""
        state = self._lifespan_state
        fallback = self._fallback_client
        connection = self._connection_settings() if state is None else state[0]._connection
        if fallback is None or connection_key(fallback[0]) != connection_key(connection):
            with _CLIENT_SWAP_LOCK:
                if self._fallback_client is fallback:
                    self._close_fallback_client()
                    self._fallback_client = (
                        connection,
                        blocking.Consul.of(connection, timeout=self._timeout, limits=self._limits),
                    )
                    self._close_at_exit()
                fallback = self._fallback_client
        assert fallback is not None, "the client must have been created by now"
        if state is not None:
            fallback[1]._directory.shared_prefix = state[0]._directory.shared_prefix
        return fallback[1]

    def _expects_server(self) -> bool:
        """Return whether to request the application's page. In pytest's own process, test clients open no port."""
        return self._has_default_check and PYTEST_PLUGIN not in sys.modules

    def _connection_settings(self) -> Connection:
        return with_fallbacks(os.environ, self._url, self._token, self._tls)

    @asynccontextmanager
    async def lifespan(self, application: object = None) -> AsyncIterator[None]:
        """Register the service for the lifespan of a FastAPI or Starlette application.

        Pass this method as `lifespan`, or use `async with service.lifespan()` inside your own lifespan function.
        """
        if self._lifespan_state is not None:
            raise ConsulError(f"{self.name} has already been started")
        connection = self._connection_settings()
        async with Consul.of(connection, timeout=self._timeout, limits=self._limits) as consul:
            registration = consul.registered(self.name, **self._definition)
            workers = Workers(connection.url, registration.id)
            registration.share(workers)
            if self._expects_server():
                registration.check_serving()
            async with registration:
                consul._directory.shared_prefix = workers.tables_prefix
                self._lifespan_state = (consul, registration)
                try:
                    with _deregister_on_signal(connection, registration, workers):
                        yield
                    registration.hand_over()
                finally:
                    self._lifespan_state = None

    async def cleanup_ctx(self, application: object) -> AsyncIterator[None]:
        """Register the service while an aiohttp application runs.

        Use as `application.cleanup_ctx.append(service.cleanup_ctx)`.
        """
        async with self.lifespan():
            yield

    def asgi(self, application: ASGI) -> ASGI:
        """Wrap an ASGI application so that lifespan events register and deregister the service.

        Use this for applications that do not handle lifespan events themselves, such as in Django's `asgi.py`.
        """

        async def with_lifespan(scope: Any, receive: Any, send: Any) -> None:
            if scope["type"] != "lifespan":
                await application(scope, receive, send)
                return
            event = await receive()
            try:
                async with self.lifespan():
                    await send({"type": "lifespan.startup.complete"})
                    event = await receive()
            except Exception as error:  # without the message a server concludes that lifespans are not supported
                await send({"type": f"{event['type']}.failed", "message": str(error)})
                raise
            await send({"type": "lifespan.shutdown.complete"})

        return with_lifespan

    def wsgi[T](self, application: T) -> T:
        """Register the service immediately and return the WSGI application unchanged.

        Use this with Flask or in Django's `wsgi.py`. A background thread sends heartbeats, and the service is
        deregistered at shutdown.
        """
        consul, registration, signals = self._open.enter_context(
            self._hold_registration(checks_serving=self._expects_server())
        )
        self._close_at_exit()
        if (util := sys.modules.get("multiprocessing.util")) is not None:
            util.Finalize(None, self._exit, exitpriority=0)  # its children, such as granian's workers, skip `atexit`
        if hasattr(os, "register_at_fork"):  # a master that preloads sets its handlers between now and its first fork
            os.register_at_fork(after_in_parent=signals.install)
        self._wsgi_state = (consul, registration)
        return application

    @contextmanager
    def running(self) -> Iterator[None]:
        """Register the service for the duration of a `with service.running()` block.

        This is the synchronous version of `lifespan`, intended for Django and Flask test clients.
        """
        if self._lifespan_state is not None:
            raise ConsulError(f"{self.name} has already been started")
        with self._hold_registration(checks_serving=False) as (consul, registration, _):
            self._lifespan_state = (consul, registration)
            try:
                yield
            finally:
                self._lifespan_state = None

    def close(self) -> None:
        """Stop the registration started by `wsgi` and close the clients. This is idempotent, and also runs at exit."""
        atexit.unregister(self._exit)
        self._wsgi_state = None
        self._close_fallback_client()
        self._open.close()

    def _close_at_exit(self) -> None:
        atexit.unregister(self._exit)
        atexit.register(self._exit)

    def _exit(self) -> None:
        if self._wsgi_state is not None:
            _, registration = self._wsgi_state
            registration.hand_over()
        self.close()

    def _close_fallback_client(self) -> None:
        fallback, self._fallback_client = self._fallback_client, None
        if fallback is not None:
            fallback[1].close()

    @contextmanager
    def _hold_registration(
        self, *, checks_serving: bool
    ) -> Iterator[tuple[blocking.Consul, BlockingRegistration, StopSignals]]:
        connection = self._connection_settings()
        with blocking.Consul.of(connection, timeout=self._timeout, limits=self._limits) as consul:
            registration = consul.registered(self.name, **self._definition)
            workers = Workers(connection.url, registration.id)
            registration.share(workers)
            if checks_serving:
                registration.check_serving()
            with registration, _deregister_on_signal(connection, registration, workers) as signals:
                consul._directory.shared_prefix = workers.tables_prefix
                yield consul, registration, signals


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _deregister_on_signal(
    connection: Connection, registration: Registration | BlockingRegistration, workers: Workers
) -> StopSignals:
    """Return a context manager that deregisters the service as soon as a stop signal arrives.

    Web servers close their port before they run cleanup code, which would be too late.
    """

    def withdraw() -> None:
        with blocking.Consul.of(connection) as client:  # the interrupted code may be using the client
            registration.withdraw(BlockingCaller(client), DEREGISTER_TIMEOUT_S)

    return StopSignals(withdraw, with_quit=workers.is_supervised)
