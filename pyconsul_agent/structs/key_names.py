"""Which names a new key may have, unless `disable_kv_key_validation` is set."""

from __future__ import annotations

from urllib.parse import unquote_to_bytes


def key_name_problem(key: bytes) -> str | None:
    """Return why the key would be ambiguous to programs that treat keys as paths, or None if it would not.

    >>> [key_name_problem(key) is None for key in (b"a/b", b"a..b/%2e", b"a/../b", b"a/%2e%2E/b", b"a%2f..")]
    [True, True, False, False, False]
    """
    if key != key.strip():
        return "it begins or ends with white space"
    if (b".." in key or b"%" in key) and b".." in unquote_to_bytes(key).split(b"/"):
        return "it has a path segment '..'"
    return None
