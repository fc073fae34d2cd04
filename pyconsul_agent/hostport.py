"""The one way to write and to read a host and a port, as Go's `net.JoinHostPort` and `SplitHostPort` do."""

from __future__ import annotations


def endpoint(host: str, port: int) -> str:
    """`host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split(text: str, default_port: int) -> tuple[str, str]:
    """Host and port, unchecked, of `host`, `host:port`, `[v6]:port` or a bare IPv6 address."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest.removeprefix(":") or str(default_port)
    host, _, port = text.partition(":")
    return (host, port) if text.count(":") == 1 else (text, str(default_port))


def reachable(host: str) -> str:
    """The address at which this machine reaches a listener on `host`: loopback for one that listens everywhere."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - compared, not bound
