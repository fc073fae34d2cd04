"""Names of services in URLs of an aiohttp session: `http://web.service.consul/` goes to an instance, on its port."""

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

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.resolver import ThreadedResolver
from multidict import CIMultiDict

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.directory import Directory, Stoppable, Work
from pyconsul_agent.api.discovery import (
    ABANDONED_S,
    IDEMPOTENT,
    NONE_PASSING,
    Destination,
    Destinations,
    is_nearest,
    is_service,
    name_instance,
)
from pyconsul_agent.api.errors import NoInstance
from pyconsul_agent.api.srv import targets
from pyconsul_agent.env import boot_clock
from pyconsul_agent.env.timeouts import timeout as time_limit
from pyconsul_agent.errors import ConsulError

_Offer = tuple[Destinations, Destination, ResolveResult]

STALLED_S = 1.0
"""An attempt to connect that is given up after so long counts against its instance."""
RESPONSE_CLASSES_MAX = 16
_OFFERED: contextvars.ContextVar[list[_Offer] | OSError] = contextvars.ContextVar("offered")
"""The result of the lookup that the connector has already made for the present request."""
_REACHED: WeakKeyDictionary[object, _Offer] = WeakKeyDictionary()
"""The instance at the other end of each connection, by its protocol."""


class _Task:
    """See `directory.Stoppable`."""

    def __init__(self, task: asyncio.Task[None]) -> None:
        self.task = task

    def stop(self) -> None:
        self.task.cancel()


class AsyncDirectory(Directory):
    """Runs each watch in a task."""

    def _owner(self) -> Hashable:
        return asyncio.get_running_loop()

    def _start(self, work: Work) -> Stoppable:
        empty = contextvars.Context()  # the watch is no part of the request that happens to start it
        return _Task(asyncio.create_task(work(self._caller), name="watch of a service", context=empty))

    async def close(self) -> None:
        """End the watches."""
        if tasks := [watch.task for watch in self._stop_all()]:
            await asyncio.wait(tasks)


class ServiceConnector(aiohttp.TCPConnector):
    """Picks an instance for each request, and records which instances refuse connections or hang."""

    def __init__(self, resolver: ServiceResolver, **options: Any) -> None:
        super().__init__(resolver=resolver, use_dns_cache=False, **options)
        self._services = resolver

    async def connect(self, req: aiohttp.ClientRequest, traces: Any, timeout: aiohttp.ClientTimeout) -> Any:
        """See aiohttp.

        It pools connections by the host of the URL, so one that was kept would go on to an instance that has become
        critical. The instance is therefore picked first, and made part of the pool's key: `proxy_headers` are in that
        key, and have no other effect without a proxy. A request that is not idempotent always gets a new connection,
        because it could not be repeated if the instance were closing a kept one.
        """
        host = req.url.raw_host or ""
        if req.proxy or not self._services._is_consul_name(host):
            return await super().connect(req, traces, timeout)
        offered: list[_Offer] | OSError
        async with time_limit(timeout.connect or None):
            try:
                offered = await self._services._offers(host, req.url.port or 0, socket.AddressFamily(self.family))
            except OSError as error:  # `resolve` raises it inside aiohttp, which converts it to its own kind
                offered = error
        picked = None
        if isinstance(offered, list) and req.method in IDEMPOTENT:
            picked = _peer(offered[0])
        req.proxy_headers = CIMultiDict(instance=str(picked))
        connection = await self._connect_to(offered, req, traces, timeout)
        peer = connection.transport and connection.transport.get_extra_info("peername")
        if not peer or peer[:2] != picked:
            connection.protocol.force_close()
        if peer and isinstance(offered, list) and (reached := _avoid_passed_over(offered, peer[:2])):
            _REACHED[connection.protocol] = reached
            req.response_class = _observed(cast("Hashable", req.response_class))
        return connection

    async def _connect_to(self, offered: list[_Offer] | OSError, *arguments: Any) -> Any:
        outer, began = _OFFERED.set(offered), boot_clock.now()
        try:
            return await super().connect(*arguments)
        except (TimeoutError, asyncio.CancelledError):  # the latter at a `total` time-out
            if isinstance(offered, list) and boot_clock.now() - began >= STALLED_S:
                found, destination, _ = offered[0]
                found.avoid(destination)
            raise
        finally:
            with suppress(ValueError):  # the collector closes an abandoned coroutine in another context
                _OFFERED.reset(outer)


@functools.lru_cache(RESPONSE_CLASSES_MAX)
def _observed(base: Any) -> Any:
    """Return a subclass of a session's response class that records whether the instance responds."""

    class Observed(base):  # type: ignore[misc]
        async def start(self, connection: Any) -> Any:
            found, destination, result = _REACHED[connection.protocol]
            began = boot_clock.now()
            try:
                started = await super().start(connection)
            except TimeoutError as error:
                found.note_timeout(destination)
                name_instance(error, result["hostname"], destination)
                raise
            except asyncio.CancelledError:
                if boot_clock.now() - began >= ABANDONED_S:
                    found.note_timeout(destination)
                raise
            found.note_response(destination)
            return started

    Observed.__name__ = Observed.__qualname__ = base.__name__
    return Observed


def _peer(offer: _Offer) -> tuple[str, int]:
    _, _, result = offer
    return result["host"], result["port"]


def _avoid_passed_over(offered: list[_Offer], peer: tuple[str, int]) -> _Offer | None:
    """Avoid those before the one that was reached, and return that. aiohttp keeps the order within a family only."""
    for position, (_, reached, result) in enumerate(offered):
        if (result["host"], result["port"]) == peer:
            for number, (found, destination, other) in enumerate(offered[:position]):
                if destination != reached and (number == 0 or other["family"] == result["family"]):
                    found.avoid(destination)
            return offered[position]
    return None


class ServiceResolver(AbstractResolver):
    """`[tag.]name.service[.datacenter].consul` by Consul, every other name by the system."""

    def __init__(
        self,
        caller: Caller,
        dns: tuple[str, int] | None = None,
        *,
        connect: bool = False,
        directory: Directory | None = None,
    ) -> None:
        """With `connect` the ports that speak mutual TLS: those of proxies and native services."""
        self._via = "connect" if connect else "service"
        self._dns = dns
        self._directory = directory or Directory(caller)
        self._others = ThreadedResolver()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """The passing instances, in random order by their weights. Raises OSError when there are none."""
        if not self._is_consul_name(host):
            return await self._others.resolve(host, port, family)
        offered = _OFFERED.get(None) or await self._offers(host, port, family)
        if isinstance(offered, OSError):
            raise offered
        return [result for _, _, result in offered]

    def _is_consul_name(self, host: str) -> bool:
        """Return whether Consul resolves this name."""
        return is_service(host) or (self._dns is not None and host.lower().rstrip(".").endswith(".consul"))

    async def _offers(self, host: str, port: int, family: socket.AddressFamily) -> list[_Offer]:
        """Return the addresses for one request, in order and with their instances. Raises OSError."""
        try:
            found = await self._instances(host)
        except ConsulError as error:
            code = socket.EAI_NONAME if isinstance(error, NoInstance) else socket.EAI_AGAIN
            raise socket.gaierror(code, f"{host}: {error}") from error
        offered: list[_Offer] = []
        why = NONE_PASSING
        for address, own_port in found:  # an address may be a name; a service without a port takes the URL's
            try:
                results = await self._addresses(address, own_port or port, family)
                offered += [(found, (address, own_port), {**result, "hostname": host}) for result in results]
            except (OSError, UnicodeError) as error:  # one bad address must not hide the good ones
                why = f"{address}: {error}"
        if not offered:
            raise socket.gaierror(socket.EAI_NONAME, f"{host}: {why}")
        return offered

    async def _addresses(self, address: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
        """A numeric one is not looked up: that takes a thread, and fails on a host with nothing but loopback."""
        try:
            own = socket.AF_INET if ipaddress.ip_address(address).version == 4 else socket.AF_INET6
        except ValueError:
            return await self._others.resolve(address, port, family)
        result = ResolveResult(
            hostname=address, host=address, port=port, family=own, proto=0, flags=socket.AI_NUMERICHOST
        )
        return [result] if family in (own, socket.AF_UNSPEC) else []

    async def _instances(self, host: str) -> Destinations:
        if self._dns is not None:
            return Destinations(await targets(self._dns, host), is_ordered=is_nearest(host))
        return await self._directory.destinations(host, via=self._via)

    async def close(self) -> None:
        """See aiohttp."""
        await self._others.close()
