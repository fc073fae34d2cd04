"""Opens a tunnel through a SOCKS5 proxy (RFC 1928), with a password if its URL has one (RFC 1929)."""

from __future__ import annotations

import ipaddress
from urllib.parse import unquote_to_bytes, urlsplit

from pyconsul_agent.agent.outgoing.url import URL, BadURL
from pyconsul_agent.env.dialing import Stream
from pyconsul_agent.errors import ConnectionLost

VERSION = 5
PASSWORD_VERSION = 1
NO_AUTHENTICATION = 0
PASSWORD = 2
CONNECT = 1
IPV4 = 1
HOST_NAME = 3
IPV6 = 4
FIELD_BYTES_MAX = 255
FAILURES = {2: "connection not allowed", 3: "network unreachable", 4: "host unreachable", 5: "connection refused"}


async def open_socks_tunnel(stream: Stream, proxy: URL, url: URL) -> None:
    """Ask the proxy to connect to the URL's host. Raises ConnectionLost, BadURL, EOFError or OSError."""
    reader, writer = stream
    await _authenticate(stream, proxy)
    writer.write(bytes([VERSION, CONNECT, 0]) + _encode_host(url.host) + url.port.to_bytes(2, "big"))
    _, failure, _, address_type = await reader.readexactly(4)
    if failure:
        raise ConnectionLost(f"socks connect: {FAILURES.get(failure, f'error {failure}')}")
    address_bytes = {IPV4: 4, IPV6: 16}.get(address_type) or ord(await reader.readexactly(1))
    await reader.readexactly(address_bytes + 2)  # the proxy's own address and port


async def _authenticate(stream: Stream, proxy: URL) -> None:
    reader, writer = stream
    methods = [NO_AUTHENTICATION, PASSWORD] if proxy.credentials else [NO_AUTHENTICATION]
    writer.write(bytes([VERSION, len(methods), *methods]))
    _, method = await reader.readexactly(2)
    if method not in methods:
        raise ConnectionLost("socks connect: no acceptable authentication methods")
    if method == PASSWORD:
        parts = urlsplit(proxy.text)
        user = unquote_to_bytes(parts.username or "")
        password = unquote_to_bytes(parts.password or "")
        writer.write(bytes([PASSWORD_VERSION]) + _with_length(user) + _with_length(password))
        _, failure = await reader.readexactly(2)
        if failure:
            raise ConnectionLost("socks connect: the proxy refused the user name or password")


def _encode_host(host: str) -> bytes:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return bytes([HOST_NAME]) + _with_length(host.encode())
    return bytes([IPV4 if address.version == 4 else IPV6]) + address.packed


def _with_length(field: bytes) -> bytes:
    if len(field) > FIELD_BYTES_MAX:
        raise BadURL(f"socks connect: a name or password is longer than {FIELD_BYTES_MAX} bytes")
    return bytes([len(field)]) + field
