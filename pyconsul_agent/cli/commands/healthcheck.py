"""`healthcheck`: tests whether this agent's HTTP API responds.

It is meant for the image's HEALTHCHECK, which starts Python on every probe, so it opens one socket, reads one line and
imports nothing else. Any status counts as up: a lone server that is waiting for its peers is not unhealthy.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any
lazy import ssl

from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.failures import NOT_AN_AGENT, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.env import address_file
from pyconsul_agent.primitives.hostport import split
lazy from pyconsul_agent.cli.http_api import require_one_address

DEFAULT_ADDRESS = "127.0.0.1:8500"
PROBE_TIMEOUT_S = 2.0
PROBE_REQUEST = b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n"
"""The probe request. It needs neither a leader nor a token, so probes are not logged or counted as denials."""


def fetch_status_line(address: str, timeout_s: float) -> str:
    """Return the first response line from the agent at `host:port`, a URL or `unix://path`.

    Raises OSError, ValueError.
    """
    socket_address: Any
    is_https = address.startswith("https://")
    if address.startswith("unix://"):
        family = socket.AF_UNIX
        socket_address = address.removeprefix("unix://")
    else:
        host, port = split(address.removeprefix("http://").removeprefix("https://").rstrip("/"))
        name = host or "127.0.0.1"
        family, *_, socket_address = socket.getaddrinfo(name, int(port), type=socket.SOCK_STREAM)[0]
    with socket.socket(family, socket.SOCK_STREAM) as stream:
        stream.settimeout(timeout_s)
        stream.connect(socket_address)
        if is_https:
            return _tls_version(stream)
        stream.sendall(PROBE_REQUEST)
        start = stream.recv(1024)
    if not start.startswith(b"HTTP/1."):
        raise ValueError("the response is not HTTP")
    if _is_nomad_or_vault(start):
        raise ValueError(NOT_AN_AGENT)
    return start.split(b"\r\n")[0].decode("latin-1")


def _is_nomad_or_vault(response: bytes) -> bool:
    """Recognize their redirect to the web interface. A Consul agent redirects with status 301."""
    return response.partition(b" ")[2].startswith(b"307 ") and b"\r\nLocation: /ui/\r\n" in response


def _tls_version(stream: socket.socket) -> str:
    """Perform a TLS handshake and return the version. The certificate is not verified, since no data is exchanged."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with context.wrap_socket(stream) as tls_socket:
        return tls_socket.version() or ""


def run(context: Context, arguments: Sequence[str]) -> int:
    """Return exit code 0 if the agent responds, and 1 otherwise."""
    file_address = address_file.read(context.environ)
    address = (
        context.text("http-addr") or context.environ.get("CONSUL_HTTP_ADDR", "") or file_address or DEFAULT_ADDRESS
    )
    if address == address_file.NO_HTTP:
        context.print_line("this agent has no HTTP API")
        return 0
    if "," in address:
        require_one_address(address, is_flag=bool(context.text("http-addr")))
    with fail_on_error(address, OSError, ValueError):
        context.print_line(fetch_status_line(address, PROBE_TIMEOUT_S))
    return 0


HEALTHCHECK = Command(
    "consul healthcheck [options]",
    "Exits with 0 if the agent's HTTP API responds, regardless of the response.",
    run,
    (Flag("http-addr", "string", "Address of the agent's HTTP API.", shown="address"),),
)
