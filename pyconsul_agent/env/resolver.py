"""Resolves host names with the operating system's resolver.

A lookup at an unresponsive DNS server takes half a minute and cannot be cancelled. Each lookup therefore runs in its
own daemon thread, which delays neither other lookups nor process exit.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from functools import lru_cache

from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.hostport import parse_ip

PARSED_HOSTS_MAX = 256
LOOKUPS_MAX = 128
"""The maximum number of concurrent lookups per resolver.

Names whose last lookup succeeded may use as many again, so that the names of a dead domain do not lock them out.
"""
WORKING_NAMES_MAX = 4096


class RealResolver:
    """A `Resolver` that uses getaddrinfo. Concurrent lookups of the same name share one result."""

    def __init__(self, *, lookups_max: int = LOOKUPS_MAX) -> None:
        self._lookups_max = lookups_max
        self._working_names = BoundedCache[str, bool](WORKING_NAMES_MAX)
        self._pending_lookups: dict[str, asyncio.Future[tuple[list[str], str]]] = {}

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of `host`, IPv4 first. Raises NetError."""
        if address := as_ip_address(host):
            return [address]
        addresses, problem = await asyncio.shield(self._pending_lookups.get(host) or self._start_lookup(host))
        if problem:
            raise NetError(f"lookup {host}: {problem}")
        return list(addresses)

    def _start_lookup(self, host: str) -> asyncio.Future[tuple[list[str], str]]:
        """Start a lookup in a new thread. Raises NetError if no more lookups can be started."""
        limit = 2 * self._lookups_max if host in self._working_names else self._lookups_max
        if len(self._pending_lookups) >= limit:
            raise NetError(f"lookup {host}: {limit} other names are still waiting to be resolved")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[list[str], str]] = loop.create_future()

        def end(result: tuple[list[str], str]) -> None:
            self._pending_lookups.pop(host, None)
            addresses, _ = result
            if addresses:
                self._working_names.put(host, True)
            else:
                self._working_names.pop(host, None)
            if not future.done():
                future.set_result(result)

        def work() -> None:
            result = look_up(host)
            with contextlib.suppress(RuntimeError):  # the loop has already closed
                loop.call_soon_threadsafe(end, result)

        try:
            threading.Thread(target=work, name=f"lookup {host[:64]}", daemon=True).start()
        except RuntimeError as error:
            raise NetError(f"lookup {host}: {error}") from error
        self._pending_lookups[host] = future
        return future


@lru_cache(maxsize=PARSED_HOSTS_MAX)
def as_ip_address(host: str) -> str | None:
    """Return the canonical form of an IP address, or None for a host name."""
    ip = parse_ip(host)
    return None if ip is None else str(ip)


def look_up(host: str) -> tuple[list[str], str]:
    """Resolve `host` and return (addresses with IPv4 first, error text). This call blocks."""
    try:
        address_infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        is_unknown_host = isinstance(error, socket.gaierror) and error.errno in (socket.EAI_NONAME, socket.EAI_NODATA)
        return [], "no such host" if is_unknown_host else str(getattr(error, "strerror", None) or error)
    return sorted(dict.fromkeys(str(entry[4][0]) for entry in address_infos), key=lambda ip: ":" in ip), ""


def resolve_port(text: str) -> str:
    """Replace a port's name, such as `ssh`, with its number from /etc/services. Other text is returned unchanged."""
    if not (text.isascii() and text[:1].isalpha()):
        return text
    try:
        return str(socket.getservbyname(text.lower()))
    except OSError:
        return text
