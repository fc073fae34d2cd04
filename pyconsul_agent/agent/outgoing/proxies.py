"""Chooses the HTTP proxy for an outgoing request from the environment, as Go programs do. Performs no I/O.

The variables are `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, or their lowercase forms. Requests to the
local host never use a proxy. `NO_PROXY` lists addresses, networks (`10.0.0.0/8`), domains including their subdomains,
and domains with a leading dot for subdomains only. An entry may be limited to one port. `*` matches everything.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping

from pyconsul_agent.agent.outgoing.url import DEFAULT_PORTS, URL, parse
from pyconsul_agent.primitives.hostport import is_loopback

SOCKS_SCHEMES = ("socks5", "socks5h")
"""With both schemes the proxy resolves the host name, as in Go."""
PROXY_PORTS = {**DEFAULT_PORTS, **dict.fromkeys(SOCKS_SCHEMES, 1080)}


class Proxies:
    """The proxy settings from the environment."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._proxies = {"http": _get_variable(environ, "HTTP_PROXY"), "https": _get_variable(environ, "HTTPS_PROXY")}
        self._no_proxy = [
            entry.strip().lower() for entry in _get_variable(environ, "NO_PROXY").split(",") if entry.strip()
        ]

    def for_url(self, url: URL) -> URL | None:
        """Return the proxy for a URL, or None for a direct connection. Raises BadURL for an unusable proxy."""
        proxy = self._proxies[url.scheme]
        if not proxy or is_loopback(url.host):
            return None
        if any(_matches_no_proxy(entry, url.host, url.port) for entry in self._no_proxy):
            return None
        return parse(proxy if "://" in proxy else f"http://{proxy}", PROXY_PORTS)


def _get_variable(environ: Mapping[str, str], name: str) -> str:
    return environ.get(name) or environ.get(name.lower()) or ""


def _matches_no_proxy(entry: str, host: str, port: int) -> bool:
    """Return whether a NO_PROXY entry matches this host and port."""
    if entry == "*":
        return True
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:  # the host or the entry is not an IP address
        name, colon, entry_port = entry.rpartition(":")
    if colon and entry_port.isdecimal() and (name.endswith("]") or ":" not in name):
        return int(entry_port) == port and _matches_no_proxy(name.removeprefix("[").removesuffix("]"), host, port)
    domain = entry.removeprefix("*")
    return host.endswith(domain if domain.startswith(".") else f".{domain}") or host == domain
