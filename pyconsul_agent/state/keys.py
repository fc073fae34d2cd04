"""Builds the keys of rows, and the names of entries in the index table."""

from __future__ import annotations

from functools import lru_cache

from pyconsul_agent.primitives.patterns import pattern
from pyconsul_agent.state.table import fold, join

PEERING_INDEX = "peering"
UUID_CACHE_SIZE = 1024
SINGLETON_KEY = b""
"""The key of the row in a single-row table."""

_UUID_PATTERN = pattern(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


@lru_cache(maxsize=UUID_CACHE_SIZE)  # one write with a lock needs its session's key up to three times
def uuid_key(text: str) -> bytes:
    """Convert a UUID to a key. Raises ValueError with Consul's messages, such as "UUID must be 36 characters"."""
    if _UUID_PATTERN.fullmatch(text):  # shortcut: the code below takes four times as long
        return bytes.fromhex(text.replace("-", ""))
    if len(text.encode("utf-8", "surrogateescape")) != 36:
        raise ValueError("UUID must be 36 characters")
    hyphen_count = text.count("-")
    if hyphen_count > 4:
        raise ValueError(f'UUID should have maximum of 4 "-"; got {hyphen_count}')
    digits = text.replace("-", "")
    if len(digits) % 2:
        raise ValueError("Input (without hyphens) must be even length")
    for character in digits:
        if character not in "0123456789abcdefABCDEF":
            raise ValueError(f"Invalid UUID: encoding/hex: invalid byte: U+{ord(character):04X} '{character}'")
    return bytes.fromhex(digits)


def row_id(text: str) -> bytes:
    """Convert a UUID to a key without raising. Any other text is used as the key directly."""
    try:
        return uuid_key(text)
    except ValueError:
        return text.encode("utf-8", "surrogateescape")


def service_key(node: str, service_id: str) -> bytes:
    """Return a key in the services table."""
    return fold(f"{node}\0{service_id}")


def check_key(node: str, check_id: str) -> bytes:
    """Return a key in the checks table."""
    return fold(f"{node}\0{check_id}")


def node_prefix(node: str) -> bytes:
    """Return the key prefix of a node's services, checks and coordinates."""
    return fold(node) + b"\0"


def peer_key(peer: str, *names: str) -> bytes:
    """Return a primary or secondary key in a table of imported rows."""
    return join(fold(peer), *map(fold, names))


def peer_index_name(peer: str, name: str) -> str:
    """Return the name of a peer's entry in the index table."""
    return f"peer.{peer.lower()}:{name}"


def service_index(name: str) -> str:
    """Return the name of a service's entry in the index table."""
    return f"service.{name}"


def kind_index_name(kind: str) -> str:
    """Return the name of a service kind's entry in the index table."""
    return f"service_kind.{kind or 'typical'}"


def exact_key(text: str) -> bytes:
    """Encode text as a case-sensitive key."""
    return text.encode("utf-8", "surrogateescape")
