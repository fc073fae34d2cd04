"""The reachability check for a node with the metadata `external-probe`.

consul-esm uses ping, which requires privileges. This probe connects to the ports of the node's services and sends a
datagram to the traceroute port. Any response counts, including a refusal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from pyconsul_agent.agent.checks.runners import CheckDependencies, Probe, Result
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Net
from pyconsul_agent.errors import DialRefused, NetError

PROBE_TIMEOUT_S = 5.0
PORTS_MAX = 8
ADDRESSES_MAX = 2
FALLBACK_PORTS = (80, 443)
"""The ports to try if none of the node's services has one."""
TRACEROUTE_PORT = 33434


def node_probe(
    address: str, ports_of: Callable[[], Awaitable[Sequence[int]]], dependencies: CheckDependencies
) -> Probe:
    """Create the probe. `ports_of` returns the node's service ports; it is called first and after each failure."""
    ports: Sequence[int] = ()

    async def probe() -> Result:
        nonlocal ports
        ports = ports or (await ports_of())[:PORTS_MAX] or FALLBACK_PORTS
        try:
            async with timeout(PROBE_TIMEOUT_S):
                hosts = await dependencies.resolver.resolve(address)
        except (NetError, TimeoutError) as error:
            return Result(
                CRITICAL, f"Node {address} is not reachable: {str(error) or 'its name could not be resolved'}"
            )
        if await _is_reachable(dependencies.net, hosts[:ADDRESSES_MAX], ports):
            return Result(PASSING, f"Node {address} is reachable")
        tried_ports, ports = ", ".join(map(str, ports)), ()
        return Result(
            CRITICAL, f"Node {address} is not reachable: no response on TCP {tried_ports} or UDP {TRACEROUTE_PORT}"
        )

    return probe


async def _is_reachable(net: Net, hosts: Sequence[str], ports: Sequence[int]) -> bool:
    attempts = [asyncio.ensure_future(_probe_tcp(net, host, port)) for host in hosts for port in ports]
    attempts += [asyncio.ensure_future(_probe_udp(net, host)) for host in hosts]
    try:
        for attempt in asyncio.as_completed(attempts):
            if await attempt:
                return True
        return False
    finally:
        for pending_attempt in attempts:
            pending_attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)


async def _probe_tcp(net: Net, host: str, port: int) -> bool:
    try:
        transport, _ = await net.connect(asyncio.Protocol, host, port, timeout_s=PROBE_TIMEOUT_S)
    except NetError as error:
        return isinstance(error, DialRefused)
    transport.abort()
    return True


async def _probe_udp(net: Net, host: str) -> bool:
    got_reply = asyncio.Event()
    peer = (host, TRACEROUTE_PORT)

    def failed(error: NetError) -> None:
        if isinstance(error, DialRefused):  # other errors come from a router, not from the node
            got_reply.set()

    bind_host = "::" if ":" in host else "0.0.0.0"  # noqa: S104 - connected to one peer
    try:
        socket = await net.datagrams(lambda data, from_: got_reply.set(), bind_host, 0, connected=(peer, failed))
    except NetError:
        return False
    try:
        socket.send(b"", peer)
        async with timeout(PROBE_TIMEOUT_S):
            return await got_reply.wait()
    except TimeoutError:
        return False
    finally:
        socket.close()
