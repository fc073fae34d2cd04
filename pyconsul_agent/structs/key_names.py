"""Which names a new key may have, unless `disable_kv_key_validation` is set."""

from __future__ import annotations

from urllib.parse import unquote_to_bytes


def key_name_problem(key: bytes) -> str | None:
    """Return why the key would be ambiguous to programs that treat keys as paths, or None if it would not."""
    if key != key.strip():
        return "it begins or ends with white space"
    if b".." in unquote_to_bytes(key).split(b"/"):
        return "it has a path segment '..'"
    return None
