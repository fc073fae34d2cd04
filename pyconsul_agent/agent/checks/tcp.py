"""TCP checks: a connection to the address must succeed."""

from __future__ import annotations

from pyconsul_agent.agent.checks.runners import (
    TIMEOUT_S,
    CheckDependencies,
    Probe,
    Result,
    split_address,
    tls_for_check,
)
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING
from pyconsul_agent.env.dialing import open_by_name
from pyconsul_agent.errors import NetError
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a `tcp` check.

    It connects to any of the host's addresses, performs a handshake if `tcp_use_tls` is set, and closes the connection.
    """
    timeout_s = seconds(check.timeout) or TIMEOUT_S

    async def run() -> Result:
        try:
            host, port = split_address(check.tcp)
            tls, name = await tls_for_check(check, host, dependencies, "") if check.tcp_use_tls else (None, "")
            _, writer = await open_by_name(
                dependencies.net, dependencies.resolver, host, port, timeout_s=timeout_s, tls=tls, server_name=name
            )
        except NetError as error:
            return Result(CRITICAL, str(error))
        except ValueError as error:
            return Result(CRITICAL, f"dial tcp: {error}")
        if tls is None:
            writer.transport.abort()
        else:
            writer.close()  # close cleanly, because servers log connections that are reset after the handshake
        return Result(PASSING, f"TCP connect {check.tcp}: Success")

    return run
