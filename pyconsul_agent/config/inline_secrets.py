"""Finds the secrets in settings that were given on the command line, which other users of a machine can read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from pyconsul_agent.config.secret_files import SECRET_KEYS
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.wire import cloud_join
from pyconsul_agent.wire.go.documents import read
from pyconsul_agent.wire.redaction import redacted

_OTHER_SECRET_KEYS = frozenset({"watches.http_handler_config.path"})
_SECRET_ENDINGS = ("token", "secret", "secretid", "password", "privatekey")
"""How the names of further secret keys end, without underscores, as in a CA provider's settings."""
_HEADER_BLOCKS = frozenset({"header", "headers"})
_SECRET_HEADER_WORDS = ("auth", "token", "key", "secret", "cookie")


def keys_with_secrets(sources: Sources) -> list[str]:
    """Return the keys to which flags or `-hcl` give a secret. Raises DecodeError for invalid HCL."""
    blocks = [sources.flags, sources.list_flags, *(read(fragment, "hcl", []) for fragment in sources.fragments)]
    return sorted({".".join(path) for block in blocks for path, text in _texts(block, ()) if _is_secret(path, text)})


def _texts(value: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield each string that is not empty, with its lowercase key."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _texts(item, (*path, name.lower()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _texts(item, path)
    elif isinstance(value, str) and value:
        yield path, value


def _is_secret(path: tuple[str, ...], text: str) -> bool:
    key, name = ".".join(path), path[-1]
    if key in SECRET_KEYS or key in _OTHER_SECRET_KEYS or name.replace("_", "").endswith(_SECRET_ENDINGS):
        return True
    if _HEADER_BLOCKS.intersection(path[:-1]):
        return any(word in name for word in _SECRET_HEADER_WORDS)
    if key in ("retry_join", "retry_join_wan"):
        return cloud_join.has_secret(text)
    return "://" in text and redacted(text) != text
