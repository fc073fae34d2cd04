"""Chooses the HTTP proxy of an outgoing request from the environment, by the rules of Go's programs. Pure.

`HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, or the same in small letters. This host is never asked through a proxy.
`NO_PROXY` lists addresses, networks (`10.0.0.0/8`), names with all below them, names that begin with a dot for what is
below them alone, each with a port or for all; `*` is everything.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping

from pyconsul_agent.agent.outgoing.url import URL, BadURL, parse


class Proxies:
    """What the environment says."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._proxies = {"http": _of(environ, "HTTP_PROXY"), "https": _of(environ, "HTTPS_PROXY")}
        self._spared = [entry.strip().lower() for entry in _of(environ, "NO_PROXY").split(",") if entry.strip()]

    def of(self, url: URL) -> URL | None:
        """The proxy to ask for it. Raises BadURL for one that cannot be used."""
        proxy = self._proxies[url.scheme]
        if not proxy or url.host == "localhost" or _is_loopback(url.host):
            return None
        if any(_spares(entry, url.host, url.port) for entry in self._spared):
            return None
        found = parse(proxy if "://" in proxy else f"http://{proxy}")
        if found.scheme != "http":
            raise BadURL(f"proxies of the scheme {found.scheme} are not supported")
        return found


def _of(environ: Mapping[str, str], name: str) -> str:
    return environ.get(name) or environ.get(name.lower()) or ""


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _spares(entry: str, host: str, port: int) -> bool:
    """Whether an entry of NO_PROXY means this host."""
    if entry == "*":
        return True
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:  # one of them is no address
        name, colon, its_port = entry.rpartition(":")
    if colon and its_port.isdecimal() and (name.endswith("]") or ":" not in name):
        return int(its_port) == port and _spares(name.removeprefix("[").removesuffix("]"), host, port)
    below = entry.removeprefix("*")
    return host.endswith(below if below.startswith(".") else f".{below}") or host == below
