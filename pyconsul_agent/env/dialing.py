"""Opens a stream to a host name, trying its addresses in turn."""

from __future__ import annotations

import asyncio
import ssl

from pyconsul_agent.env.base import Net, Resolver, open_stream
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import DialError, NetError, NetTimeout
from pyconsul_agent.hostport import endpoint

PER_ADDRESS_TIMEOUT_S_MIN = 2.0
"""The minimum time for each address, even if that leaves less for the others."""


async def open_by_name(
    net: Net,
    resolver: Resolver,
    host: str,
    port: int,
    *,
    timeout_s: float,
    tls: ssl.SSLContext | None = None,
    server_name: str = "",
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Try each address of `host` in turn, with a share of the timeout, until one connects.

    Raises the NetError of the first address, as Go does. `server_name` defaults to `host`.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + timeout_s
    try:
        async with timeout(timeout_s):
            addresses = await resolver.resolve(host)
    except TimeoutError:
        raise NetTimeout(f"dial tcp: lookup {host}: i/o timeout") from None
    except NetError as error:
        raise DialError(f"dial tcp: {error}") from error
    first_error: NetError | None = None
    for position, address in enumerate(addresses):
        left_s = end - loop.time()
        if left_s <= 0:
            break
        attempt_timeout_s = min(left_s, max(left_s / (len(addresses) - position), PER_ADDRESS_TIMEOUT_S_MIN))
        try:
            return await open_stream(
                net, address, port, timeout_s=attempt_timeout_s, tls=tls, server_name=server_name or host
            )
        except NetError as error:
            first_error = first_error or error
    raise first_error or NetTimeout(f"dial tcp {endpoint(host, port)}: i/o timeout")
