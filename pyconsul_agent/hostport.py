"""Formats and parses `host:port` strings, like Go's `net.JoinHostPort` and `net.SplitHostPort`."""

from __future__ import annotations


def endpoint(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split(text: str, default_port: int) -> tuple[str, str]:
    """Split `host`, `host:port`, `[v6]:port` or a bare IPv6 address into host and port, without validating them."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest.removeprefix(":") or str(default_port)
    host, _, port = text.partition(":")
    return (host, port) if text.count(":") == 1 else (text, str(default_port))


def dialable_host(host: str) -> str:
    """Return the address for connecting to a local listener on `host`. Wildcard addresses map to loopback."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - compared, not bound
