"""Service discovery for aiohttp: requests to `http://web.service.consul/` go to an instance's address and port."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import ipaddress
import socket
from collections.abc import Hashable
from contextlib import suppress
from typing import Any, cast
from weakref import WeakKeyDictionary

from pyconsul_agent.api.extras import require_dependencies

with require_dependencies("the asyncio client"):
    import aiohttp
    from aiohttp.abc import AbstractResolver, ResolveResult
    from aiohttp.resolver import ThreadedResolver
    from multidict import CIMultiDict

from pyconsul_agent.aio.timeouts import timeout as time_limit
from pyconsul_agent.api.balancing.directory import Directory, Stoppable, Work
from pyconsul_agent.api.balancing.discovery import (
    CANCEL_IS_TIMEOUT_AFTER_S,
    IDEMPOTENT_METHODS,
    NONE_PASSING,
    Destination,
    Destinations,
    is_nearest,
    is_service,
    name_instance,
)
from pyconsul_agent.api.balancing.srv import targets
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.errors import NoInstance
from pyconsul_agent.env import boot_clock
from pyconsul_agent.errors import ConsulError

_ResolvedInstance = tuple[Destinations, Destination, ResolveResult]

CONNECT_STALLED_AFTER_S = 1.0
"""A connection attempt that is abandoned after this long is treated as a failure of the instance."""
RESPONSE_CLASSES_MAX = 16
_CURRENT_LOOKUP: contextvars.ContextVar[list[_ResolvedInstance] | OSError] = contextvars.ContextVar("offered")
"""The result of the lookup that the connector has already made for the current request."""
_INSTANCE_BY_CONNECTION: WeakKeyDictionary[object, _ResolvedInstance] = WeakKeyDictionary()
"""The instance at the other end of each connection, keyed by the connection's protocol object."""


class _StoppableTask:
    """Adapts an asyncio task to the `directory.Stoppable` protocol."""

    def __init__(self, task: asyncio.Task[None]) -> None:
        self.task = task

    def stop(self) -> None:
        self.task.cancel()


class AsyncDirectory(Directory):
    """A service directory that runs each watch in an asyncio task."""

    def _owner(self) -> Hashable:
        return asyncio.get_running_loop()

    def _start(self, work: Work) -> Stoppable:
        empty_context = contextvars.Context()  # the watch must not inherit the context of the request that starts it
        return _StoppableTask(asyncio.create_task(work(self._caller), name="watch of a service", context=empty_context))

    async def close(self) -> None:
        """Stop the watches."""
        if tasks := [watch.task for watch in self._stop_all()]:
            await asyncio.wait(tasks)


class ServiceConnector(aiohttp.TCPConnector):
    """Picks an instance for each request, and records which instances refuse connections or hang."""

    def __init__(self, resolver: ServiceResolver, **options: Any) -> None:
        super().__init__(resolver=resolver, use_dns_cache=False, **options)
        self._service_resolver = resolver

    async def connect(self, req: aiohttp.ClientRequest, traces: Any, timeout: aiohttp.ClientTimeout) -> Any:
        """Pick an instance for the request and return a connection to it.

        aiohttp pools connections by URL host, so a pooled connection could lead to an instance that has become
        critical. The instance is therefore picked first and added to the pool key through `proxy_headers`, which have
        no other effect without a proxy. A non-idempotent request always gets a new connection, because it could not be
        retried if the instance were just closing a pooled one.
        """
        host = req.url.raw_host or ""
        if req.proxy or not self._service_resolver._is_consul_name(host):
            return await super().connect(req, traces, timeout)
        candidates: list[_ResolvedInstance] | OSError
        async with time_limit(timeout.connect or None):
            try:
                candidates = await self._service_resolver._resolve_instances(
                    host, req.url.port or 0, socket.AddressFamily(self.family)
                )
            except OSError as error:  # `resolve` raises it inside aiohttp, which converts it to its own kind
                candidates = error
        picked_address = None
        if isinstance(candidates, list) and req.method in IDEMPOTENT_METHODS:
            picked_address = _peer_address(candidates[0])
        req.proxy_headers = CIMultiDict(instance=str(picked_address))
        connection = await self._connect_to(candidates, req, traces, timeout)
        peer = connection.transport and connection.transport.get_extra_info("peername")
        if not peer or peer[:2] != picked_address:
            connection.protocol.force_close()
        if peer and isinstance(candidates, list) and (reached_instance := _avoid_passed_over(candidates, peer[:2])):
            _INSTANCE_BY_CONNECTION[connection.protocol] = reached_instance
            req.response_class = _tracking_response_class(cast("Hashable", req.response_class))
        return connection

    async def _connect_to(self, candidates: list[_ResolvedInstance] | OSError, *arguments: Any) -> Any:
        reset_token = _CURRENT_LOOKUP.set(candidates)
        started_at = boot_clock.now()
        try:
            return await super().connect(*arguments)
        except TimeoutError, asyncio.CancelledError:  # a `total` timeout shows up as a cancellation
            if isinstance(candidates, list) and boot_clock.now() - started_at >= CONNECT_STALLED_AFTER_S:
                destinations, destination, _ = candidates[0]
                destinations.avoid(destination)
            raise
        finally:
            with suppress(ValueError):  # garbage collection closes abandoned coroutines in another context
                _CURRENT_LOOKUP.reset(reset_token)


@functools.lru_cache(RESPONSE_CLASSES_MAX)
def _tracking_response_class(base: Any) -> Any:
    """Return a subclass of a session's response class that records whether the instance responds."""

    class Observed(base):  # type: ignore[misc]
        async def start(self, connection: Any) -> Any:
            found, destination, result = _INSTANCE_BY_CONNECTION[connection.protocol]
            started_at = boot_clock.now()
            try:
                started = await super().start(connection)
            except TimeoutError as error:
                found.note_timeout(destination)
                name_instance(error, result["hostname"], destination)
                raise
            except asyncio.CancelledError:
                if boot_clock.now() - started_at >= CANCEL_IS_TIMEOUT_AFTER_S:
                    found.note_timeout(destination)
                raise
            found.note_response(destination)
            return started

    Observed.__name__ = Observed.__qualname__ = base.__name__
    return Observed


def _peer_address(instance: _ResolvedInstance) -> tuple[str, int]:
    _, _, result = instance
    return result["host"], result["port"]


def _avoid_passed_over(candidates: list[_ResolvedInstance], peer: tuple[str, int]) -> _ResolvedInstance | None:
    """Return the instance that was reached, and deprioritize those that were tried before it.

    Note that aiohttp preserves the order only within an address family.
    """
    for position, (_, peer_destination, result) in enumerate(candidates):
        if (result["host"], result["port"]) == peer:
            for number, (destinations, destination, other_result) in enumerate(candidates[:position]):
                if destination != peer_destination and (number == 0 or other_result["family"] == result["family"]):
                    destinations.avoid(destination)
            return candidates[position]
    return None


class ServiceResolver(AbstractResolver):
    """An aiohttp resolver that looks up `[tag.]name.service[.datacenter].consul` in Consul.

    All other names are passed to the system resolver.
    """

    def __init__(
        self,
        caller: Caller,
        dns: tuple[str, int] | None = None,
        *,
        connect: bool = False,
        directory: Directory | None = None,
    ) -> None:
        """Create a resolver. With `connect`, it returns the mutual TLS ports of proxies and Connect-native services."""
        self._lookup_kind = "connect" if connect else "service"
        self._dns = dns
        self._directory = directory or Directory(caller)
        self._fallback_resolver = ThreadedResolver()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of the passing instances in weighted random order. Raises OSError if there are none."""
        if not self._is_consul_name(host):
            return await self._fallback_resolver.resolve(host, port, family)
        candidates = _CURRENT_LOOKUP.get(None) or await self._resolve_instances(host, port, family)
        if isinstance(candidates, OSError):
            raise candidates
        return [result for _, _, result in candidates]

    def _is_consul_name(self, host: str) -> bool:
        """Return whether Consul resolves this name."""
        return is_service(host) or (self._dns is not None and host.lower().rstrip(".").endswith(".consul"))

    async def _resolve_instances(self, host: str, port: int, family: socket.AddressFamily) -> list[_ResolvedInstance]:
        """Return the addresses for one request, in order and with their instances. Raises OSError."""
        try:
            destinations = await self._instances(host)
        except ConsulError as error:
            error_code = socket.EAI_NONAME if isinstance(error, NoInstance) else socket.EAI_AGAIN
            raise socket.gaierror(error_code, f"{host}: {error}") from error
        candidates: list[_ResolvedInstance] = []
        reason = NONE_PASSING
        # An address may be a host name. The port defaults to the URL's port.
        for address, instance_port in destinations:
            try:
                results = await self._resolve_address(address, instance_port or port, family)
                candidates += [
                    (destinations, (address, instance_port), {**result, "hostname": host}) for result in results
                ]
            except (OSError, UnicodeError) as error:  # one bad address must not hide the good ones
                reason = f"{address}: {error}"
        if not candidates:
            raise socket.gaierror(socket.EAI_NONAME, f"{host}: {reason}")
        return candidates

    async def _resolve_address(self, address: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
        """Resolve an instance's address.

        IP addresses skip the lookup, which needs a thread and fails on hosts that have only a loopback interface.
        """
        try:
            address_family = socket.AF_INET if ipaddress.ip_address(address).version == 4 else socket.AF_INET6
        except ValueError:
            return await self._fallback_resolver.resolve(address, port, family)
        result = ResolveResult(
            hostname=address, host=address, port=port, family=address_family, proto=0, flags=socket.AI_NUMERICHOST
        )
        return [result] if family in (address_family, socket.AF_UNSPEC) else []

    async def _instances(self, host: str) -> Destinations:
        if self._dns is not None:
            return Destinations(await targets(self._dns, host), is_ordered=is_nearest(host))
        return await self._directory.destinations(host, via=self._lookup_kind)

    async def close(self) -> None:
        """Release the resolver's resources."""
        await self._fallback_resolver.close()
