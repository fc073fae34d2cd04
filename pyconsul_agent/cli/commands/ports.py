"""`troubleshoot ports`: reports which TCP ports of a host accept connections."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import urlsplit

from pyconsul_agent.cli.command import FORMAT_FLAG, Command, Context
from pyconsul_agent.cli.commands.troubleshoot import dial_member
from pyconsul_agent.cli.flags import Flag

CONSUL_PORTS = "8300,8301,8302,8500,8501,8502,8503,8600"
PORT_MAX = 65535
DIALS_MAX = 16
CLOSED_MESSAGE = "closed, unreachable, or the connection timed out"


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print one line per port. A closed port is a finding, not an error."""
    if arguments:
        return context.print_error("Too many arguments (expected 0)")
    host = _host_of(context.text("host") or context.environ.get("CONSUL_HTTP_ADDR", ""))
    if not host:
        return context.print_error("A host is required: pass -host, or set a TCP address in CONSUL_HTTP_ADDR")
    ports = []
    for text in context.text("ports").replace(" ", "").split(","):
        if not (text.isdecimal() and len(text) <= len(str(PORT_MAX)) and 0 < int(text) <= PORT_MAX):
            return context.print_error(f"Invalid port {text!r} in -ports: must be a number from 1 to {PORT_MAX}")
        ports.append(int(text))
    as_json = context.wants_json()
    with ThreadPoolExecutor(DIALS_MAX) as executor:
        results = zip(ports, executor.map(partial(dial_member, host), ports), strict=True)
        if as_json:
            context.print_json([{"Host": host, "Port": port, "Open": not problem} for port, problem in results])
            return 0
        for port, problem in results:
            context.print_line(f"TCP: Port {port} on {host} is {CLOSED_MESSAGE if problem else 'open'}.")
    return 0


def _host_of(address: str) -> str:
    """Return the host in a name, an IP, `host:port` or a URL, or "" if there is none."""
    if address.count(":") > 1 and not set("[/") & set(address):
        return address
    try:
        parts = urlsplit(address if "://" in address else f"//{address}")
    except ValueError:
        return ""
    return "" if parts.scheme == "unix" else parts.hostname or ""


PORTS = Command(
    "consul troubleshoot ports [options]",
    "Connects to TCP ports of a host and reports which are open. Gossip and DNS also need UDP, which is not tested.",
    run,
    (
        FORMAT_FLAG,
        Flag("host", "string", "Host to check. Defaults to the host of CONSUL_HTTP_ADDR."),
        Flag("ports", "string", "Comma-separated list of ports to check.", CONSUL_PORTS),
    ),
)
