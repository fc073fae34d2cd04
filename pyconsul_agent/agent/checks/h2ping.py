"""H2PING checks, which test whether an HTTP/2 server responds to a PING frame."""

from __future__ import annotations

import h2.events

from pyconsul_agent.agent.checks.http2 import run_over_http2, split_target
from pyconsul_agent.agent.checks.runners import TIMEOUT_S, CheckDependencies, Probe, Result
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING
from pyconsul_agent.agent.outgoing.http2 import HTTP2Client
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import NetError
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType

PING_PAYLOAD = b"consul\0\0"


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for an `h2ping` check: an HTTP/2 PING, over TLS unless `h2ping_use_tls` is false."""
    timeout_s = seconds(check.timeout) or TIMEOUT_S
    target = check.h2ping

    async def run() -> Result:
        is_connected = False

        async def ping(client: HTTP2Client) -> None:
            nonlocal is_connected
            is_connected = True
            await _ping(client)

        try:
            _, host, port = split_target(target)
            async with timeout(timeout_s):
                await run_over_http2(dependencies, host, port, check, ping, tls=check.h2ping_use_tls)
        except (NetError, OSError, ValueError, TimeoutError) as error:
            if not is_connected:
                timeout_message = f"dial tcp {target}: i/o timeout"
                reason = timeout_message if isinstance(error, TimeoutError) else error
                return Result(CRITICAL, f"Failed to dial to {target}: {reason}")
            text = "context deadline exceeded" if isinstance(error, TimeoutError) else str(error)
            return Result(CRITICAL, f"HTTP2 ping failed: {text}")
        return Result(PASSING, "HTTP2 ping was successful")

    return run


async def _ping(client: HTTP2Client) -> None:
    client.h2.ping(PING_PAYLOAD)
    await client.flush()
    while True:
        for event in await client.events():
            if isinstance(event, h2.events.PingAckReceived) and event.ping_data == PING_PAYLOAD:
                return
