"""UDP health checks, which Consul added in 1.13."""

from __future__ import annotations

import asyncio

from pyconsul_agent.agent.checks.runners import TIMEOUT_S, CheckDependencies, Probe, Result, split_address
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Address, Net, Resolver
from pyconsul_agent.env.dialing import split_families
from pyconsul_agent.errors import NetError
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a `udp` check."""
    return udp_probe(check, dependencies.net, dependencies.resolver)


def udp_probe(check: CheckType, net: Net, resolver: Resolver) -> Probe:
    """Create a probe that sends an empty datagram. A reply or silence passes; an error such as a closed port fails."""
    timeout_s = seconds(check.timeout) or TIMEOUT_S

    async def probe() -> Result:
        try:
            host, port = split_address(check.udp)
            async with timeout(timeout_s):
                addresses = await resolver.resolve(host)
        except (NetError, ValueError) as error:
            return Result(CRITICAL, f"dial udp: {error}")
        except TimeoutError:
            return Result(CRITICAL, f"dial udp: lookup {host}: i/o timeout")
        problems = []
        for family in filter(None, split_families(addresses)):
            problem = await _send_probe(net, (family[0], port), timeout_s)
            if problem is None:
                return Result(PASSING, f"UDP connect {check.udp}: Success")
            problems.append(problem)
        return Result(CRITICAL, problems[0])

    return probe


async def _send_probe(net: Net, peer: Address, timeout_s: float) -> str | None:
    """Send a datagram to the peer, and return the resulting error, or None if there is none."""
    outcome: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

    def end(problem: str | None) -> None:
        if not outcome.done():
            outcome.set_result(problem)

    bind_host = "::" if ":" in peer[0] else "0.0.0.0"  # noqa: S104 - connected to one peer below
    try:
        socket = await net.datagrams(
            lambda data, from_: end(None), bind_host, 0, connected=(peer, lambda error: end(str(error)))
        )
    except NetError as error:
        return str(error)
    try:
        socket.send(b"", peer)
        async with timeout(timeout_s):
            return await outcome
    except TimeoutError:
        return None
    finally:
        socket.close()
