"""Formats and parses addresses and `host:port` strings, like Go's `net.JoinHostPort` and `net.SplitHostPort`."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address


def endpoint(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split(text: str, default_port: int | str = "") -> tuple[str, str]:
    """Split `host`, `host:port`, `[v6]:port` or a bare IPv6 address into host and port, without validating them.

    Without a default, the port is required, so it follows the last colon even if an IPv6 address has no brackets.

    >>> split("fd00::1:80"), split("fd00::1:80", 8301)
    (('fd00::1', '80'), ('fd00::1:80', '8301'))
    """
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest.removeprefix(":") or str(default_port)
    host, colon, port = text.rpartition(":")
    has_port = colon and (":" not in host or default_port == "")
    return (host, port) if has_port else (text, str(default_port))


def has_closed_bracket(text: str) -> bool:
    """Return False if an address starts with a bracket, but is neither `[host]` nor `[host]:port`."""
    return not text.startswith("[") or text.endswith("]") or "]:" in text


def parse_ip(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, or return None if `text` is not one."""
    try:
        return ip_address(text)
    except ValueError:
        return None


def is_ip(text: str) -> bool:
    """Return whether a host is an IP address, and not a name."""
    return parse_ip(text) is not None


def is_loopback(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback address."""
    ip = parse_ip(host)
    return host == "localhost" if ip is None else ip.is_loopback


def dialable_host(host: str) -> str:
    """Return the address for connecting to a local listener on `host`. Wildcard addresses map to loopback."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - compared, not bound
