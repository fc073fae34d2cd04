"""Opens the HTTP/2 connections of gRPC and H2PING checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.agent.checks.runners import TIMEOUT_S, CheckDependencies, split_address, tls_for_check
from pyconsul_agent.agent.outgoing.http2 import HTTP2Client
from pyconsul_agent.env.dialing import open_by_name
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType


def split_target(target: str) -> tuple[str, str, int]:
    """Split `host:port[/service]` into (service, host, port). Raises ValueError."""
    address, _, service = target.partition("/")
    return service, *split_address(address)


async def run_over_http2[T](
    dependencies: CheckDependencies,
    host: str,
    port: int,
    check: CheckType,
    operation: Callable[[HTTP2Client], Awaitable[T]],
    *,
    tls: bool,
) -> T:
    """Open a connection, run `operation` on it, and close it. Raises NetError."""
    context, name = await tls_for_check(check, host, dependencies, "h2") if tls else (None, "")
    reader, writer = await open_by_name(
        dependencies.net,
        dependencies.resolver,
        host,
        port,
        timeout_s=seconds(check.timeout) or TIMEOUT_S,
        tls=context,
        server_name=name,
    )
    try:
        return await operation(HTTP2Client(reader, writer, "https" if tls else "http"))
    finally:
        writer.close()
