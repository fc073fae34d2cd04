"""Names of services in URLs of an aiohttp session: `http://web.service.consul/` goes to an instance, on its port."""

from __future__ import annotations

import asyncio
import contextvars
import ipaddress
import socket
from collections.abc import Hashable
from contextlib import suppress
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.resolver import ThreadedResolver

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.directory import Directory, NonePassing, Stoppable, Work
from pyconsul_agent.api.discovery import NONE_PASSING, Destination, Destinations, is_nearest, is_service
from pyconsul_agent.api.srv import targets
from pyconsul_agent.env import boot_clock
from pyconsul_agent.errors import ConsulError

_Offer = tuple[Destinations, Destination, ResolveResult]

STALLED_S = 1.0
"""An attempt to connect that is given up after so long counts against its instance."""
_OFFERED: contextvars.ContextVar[list[_Offer]] = contextvars.ContextVar("offered")
"""What a resolver has given the connector that asked it, in order."""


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
    """Tells its ServiceResolver which instances took no connection. aiohttp tries them in the resolver's order."""

    def __init__(self, resolver: ServiceResolver, **options: Any) -> None:
        """It keeps no connection, which would go on to an instance that has become critical."""
        super().__init__(resolver=resolver, use_dns_cache=False, force_close=True, **options)

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Any:
        """See aiohttp."""
        offered: list[_Offer] = []
        outer, began = _OFFERED.set(offered), boot_clock.now()
        try:
            connection = await super().connect(req, *arguments, **options)
        except (TimeoutError, asyncio.CancelledError):  # the latter at a `total` time-out
            for found, destination, _ in offered[:1] if boot_clock.now() - began >= STALLED_S else ():
                found.avoid(destination)
            raise
        finally:
            with suppress(ValueError):  # the collector closes an abandoned coroutine in another context
                _OFFERED.reset(outer)
        if connection.transport is not None and (peer := connection.transport.get_extra_info("peername")):
            _avoid_passed_over(offered, peer[:2])
        return connection


def _avoid_passed_over(offered: list[_Offer], peer: tuple[str, int]) -> None:
    """Those before the one that was reached. aiohttp keeps the order only within a family of addresses."""
    for position, (_, reached, result) in enumerate(offered):
        if (result["host"], result["port"]) == peer:
            for number, (found, destination, other) in enumerate(offered[:position]):
                if destination != reached and (number == 0 or other["family"] == result["family"]):
                    found.avoid(destination)
            return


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
        try:
            found = await self._instances(host)
        except ConsulError as error:
            code = socket.EAI_NONAME if isinstance(error, NonePassing) else socket.EAI_AGAIN
            raise socket.gaierror(code, f"{host}: {error}") from error
        if found is None:
            return await self._others.resolve(host, port, family)
        offered = []
        why = NONE_PASSING
        for address, own_port in found:  # an address may be a name; a service without a port takes the URL's
            try:
                results = await self._addresses(address, own_port or port, family)
                offered += [(found, (address, own_port), result) for result in results]
            except (OSError, UnicodeError) as error:  # one bad address must not hide the good ones
                why = f"{address}: {error}"
        if not offered:
            raise socket.gaierror(socket.EAI_NONAME, f"{host}: {why}")
        _OFFERED.get([]).extend(offered)
        return [{**result, "hostname": host} for _, _, result in offered]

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

    async def _instances(self, host: str) -> Destinations | None:
        """None for a name that is not Consul's."""
        if self._dns is not None and host.lower().rstrip(".").endswith(".consul"):
            return Destinations(await targets(self._dns, host), is_ordered=is_nearest(host))
        return await self._directory.destinations(host, via=self._via) if is_service(host) else None

    async def close(self) -> None:
        """See aiohttp."""
        await self._others.close()
