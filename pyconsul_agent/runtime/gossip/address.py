"""Parses join addresses, and formats the errors of a failed join. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.hostport import has_closed_bracket, split
from pyconsul_agent.primitives.record import Record

PORT_MAX = 65535


class JoinTarget(Record):
    """A parsed join address: an optional node name, a host name or IP address, and a port."""

    name: str
    host: str
    port: int


def parse_join_address(text: str, default_port: int) -> JoinTarget:
    """Parse `[name/]host[:port]`. An IPv6 address may be bare or in brackets. Raises NetError if invalid."""
    name, slash, rest = text.partition("/")
    if not slash:
        name = ""
        rest = text
    host, port = _split_host_port(rest, default_port)
    if not host:
        # compat: Go looks the empty name up
        raise NetError("lookup : no such host")
    return JoinTarget(name, host, port)


def _split_host_port(text: str, default_port: int) -> tuple[str, int]:
    if not has_closed_bracket(text):
        raise NetError(f"address {text}: malformed IPv6 address")
    host, port = split(text, default_port)
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) <= PORT_MAX):
        raise NetError(f"address {text}: invalid port")
    return host, int(port)


def errors_text(errors: Sequence[str]) -> str:
    r"""Format several errors in the same way as Go's multierror package.

    >>> errors_text(["a", "b"])
    '2 errors occurred:\n\t* a\n\t* b\n\n'
    """
    head = "1 error occurred:" if len(errors) == 1 else f"{len(errors)} errors occurred:"
    return head + "".join(f"\n\t* {error}" for error in errors) + "\n\n"
