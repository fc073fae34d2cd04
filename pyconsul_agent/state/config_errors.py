"""Validation errors that several kinds of config entries share, with Consul's messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_agent.errors import RPCError, multi_error
from pyconsul_agent.wire.go.gotypes import quote

META_PAIRS_MAX = 64
META_KEY_MAX = 128
META_VALUE_MAX = 512
LABEL_LENGTH_MAX = 63
HOST_LENGTH_MAX = 255
HTTP_METHODS = frozenset(["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "CONNECT", "OPTIONS", "TRACE"])


def combine_problems(problems: list[str]) -> RPCError:
    """Combine several problems into one error, in Consul's format."""
    return RPCError(multi_error(problems))


def meta_problems(meta: Mapping[str, str] | None) -> list[str]:
    """Return the problems in an entry's metadata."""
    problems = []
    if len(meta or ()) > META_PAIRS_MAX:
        problems.append(f"Meta exceeds maximum element count {META_PAIRS_MAX}")
    for key, value in sorted((meta or {}).items()):
        if len(key.encode("utf-8", "surrogateescape")) > META_KEY_MAX:
            problems.append(f"Meta key {quote(key)} exceeds maximum length {META_KEY_MAX}")
        if len(value.encode("utf-8", "surrogateescape")) > META_VALUE_MAX:
            problems.append(f"Meta value for key {quote(key)} exceeds maximum length {META_VALUE_MAX}")
    return problems


def methods_problem(location: str, methods: Iterable[str] | None) -> str | None:
    """Return the first problem in a list of uppercase HTTP methods, or None."""
    seen_methods = set()
    for method in methods or ():
        if method not in HTTP_METHODS:
            return f"{location} contains an invalid method {quote(method)}"
        if method in seen_methods:
            return f"{location} contains {quote(method)} more than once"
        seen_methods.add(method)
    return None


def is_domain_name(host: str) -> bool:
    """Return whether the name and its labels have lengths that DNS allows."""
    return len(host) <= HOST_LENGTH_MAX and all(
        0 < len(label) <= LABEL_LENGTH_MAX for label in host.removesuffix(".").split(".")
    )
