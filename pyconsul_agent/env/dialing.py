"""Opens a stream to a host name, at whichever of its addresses connects first."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Coroutine, Sequence
from contextlib import nullcontext
from itertools import zip_longest
from typing import Any

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Net, Resolver, open_stream
from pyconsul_agent.env.resolver import as_ip_address
from pyconsul_agent.errors import DialError, NetError, NetTimeout
from pyconsul_agent.primitives.hostport import endpoint

NEXT_ADDRESS_DELAY_S = 0.3
"""How long an attempt may be pending before the next address is tried too. Go waits as long for the other family."""

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def open_by_name(
    net: Net,
    resolver: Resolver,
    host: str,
    port: int,
    *,
    timeout_s: float,
    tls: ssl.SSLContext | None = None,
    server_name: str = "",
) -> Stream:
    """Connect to any address of `host`. `server_name` defaults to `host`. Raises NetError."""
    loop = asyncio.get_running_loop()
    end = loop.time() + timeout_s
    lookup_limit = nullcontext() if as_ip_address(host) else timeout(timeout_s)
    try:
        async with lookup_limit:
            addresses = await resolver.resolve(host)
    except TimeoutError:
        raise NetTimeout(f"dial tcp: lookup {host}: i/o timeout") from None
    except NetError as error:
        raise DialError(f"dial tcp: {error}") from error
    if addresses == ["::"]:  # as in Go, this means the local host in either family
        addresses = ["::", "127.0.0.1"]

    async def connect(address: str) -> Stream:
        left_s = end - loop.time()
        if left_s <= 0:
            raise NetTimeout(f"dial tcp {endpoint(address, port)}: i/o timeout")
        return await open_stream(net, address, port, timeout_s=left_s, tls=tls, server_name=server_name or host)

    if len(addresses) == 1:
        return await connect(addresses[0])
    return await _first_to_connect(connect, _alternate_families(addresses))


def split_families(addresses: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the IPv4 addresses and the IPv6 addresses."""
    ipv4 = [address for address in addresses if ":" not in address]
    ipv6 = [address for address in addresses if ":" in address]
    return ipv4, ipv6


def _alternate_families(addresses: Sequence[str]) -> list[str]:
    return [address for pair in zip_longest(*split_families(addresses)) for address in pair if address]


async def _first_to_connect(connect: Callable[[str], Coroutine[Any, Any, Stream]], untried: list[str]) -> Stream:
    """Start another attempt whenever one fails or is slow, and return the first stream. Raises NetError."""
    attempts: list[asyncio.Task[Stream]] = []
    pending: set[asyncio.Task[Stream]] = set()
    try:
        while untried or pending:
            if untried:
                attempts.append(asyncio.create_task(connect(untried.pop(0))))
                pending.add(attempts[-1])
            delay_s = NEXT_ADDRESS_DELAY_S if untried else None
            _, pending = await asyncio.wait(pending, timeout=delay_s, return_when=asyncio.FIRST_COMPLETED)
            for attempt in attempts:
                if attempt.done() and attempt.exception() is None:
                    attempts.remove(attempt)
                    return attempt.result()
    finally:
        # Another attempt may have connected in the same loop iteration as the winner, or as our own cancellation.
        # Cancelling it then has no effect, so its stream has to be closed.
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_unused)
    errors = [error for attempt in attempts if (error := attempt.exception())]
    # A failed handshake reached the service, so it explains more than an address at which nothing listens.
    raise next((error for error in errors if isinstance(error.__cause__, ssl.SSLError)), errors[0])


def _close_unused(attempt: asyncio.Task[Stream]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        _, writer = attempt.result()
        writer.close()
