"""The configuration keys as a flat list, for help and suggestions. Not imported during agent startup."""

from __future__ import annotations

import re
from collections.abc import Iterator
from difflib import get_close_matches
from typing import Any

from pyconsul_agent.config.options import Options
from pyconsul_agent.config.secret_files import FILE_SUFFIX, SECRET_KEYS
from pyconsul_agent.primitives.record import Record, fields

TYPE_NAMES = {
    "text": "string",
    "flag": "boolean",
    "texts": "list of strings",
    "text_map": "map of strings",
    "duration_map": "map of durations",
    "blocks": "list of blocks",
}
"""Maps field kinds from `config.fields` to their type names in the manual, where these differ."""

LEGACY_TLS_PREFIXES = ("ca_file", "ca_path", "cert_file", "key_file", "tls_min_version", "tls_cipher_suites", "verify_")
"""Prefixes of the top-level keys that `config.tls` moves into the `tls` block, and which reload with it."""
STARTUP_ONLY_KEY = "acl.tokens.initial_management"
"""A key that servers read only at startup, although the rest of its block is reloadable."""


class Key(Record):
    """One configuration key. `default` is spelled as in a file, and empty if there is none."""

    name: str
    type: str
    default: str
    reloads: bool


def all_keys() -> list[Key]:
    """Return every key that holds a value, in the order of `Options`."""
    keys = []
    for name, kind, value, is_reloadable in _walk_keys(Options()):
        keys.append(Key(name, TYPE_NAMES.get(kind, kind), _format_value(kind, value), is_reloadable))
        if name in SECRET_KEYS:
            keys.append(Key(name + FILE_SUFFIX, TYPE_NAMES["text"], "", is_reloadable))
    return keys


def similar_keys(name: str) -> list[str]:
    """Return up to three keys or blocks similar to `name`, best first. A match of the last component is enough."""
    names = dict.fromkeys(
        key_name for key in all_keys() for key_name in (key.name.rpartition(".")[0], key.name) if key_name
    )
    if matches := get_close_matches(name, names, cutoff=0.8):
        return matches
    keys_by_suffix: dict[str, list[str]] = {}
    for key_name in names:
        keys_by_suffix.setdefault(key_name.rpartition(".")[2], []).append(key_name)
    close_suffixes = get_close_matches(name.rpartition(".")[2], keys_by_suffix, 1, cutoff=0.75)
    return keys_by_suffix[close_suffixes[0]][:3] if close_suffixes else get_close_matches(name, names)


def with_key_suggestions(message: str) -> str:
    """Return a configuration error's message with a similar key after each unknown one."""
    return re.sub(r"(?<=invalid config key )[\w.]+$", _with_suggestion, message, flags=re.M)


def _with_suggestion(key: re.Match[str]) -> str:
    # Service and check fields are not configuration keys.
    suggestions = [] if key[0].startswith(("service.", "check.")) else similar_keys(key[0])
    return f"{key[0]}; did you mean {suggestions[0]}?" if suggestions else key[0]


def keys_needing_restart(running_options: Options, reloaded_options: Options) -> list[str]:
    """Return the changed keys that a reload does not apply."""
    old_values = {name: value for name, _, value, _ in _walk_keys(running_options)}
    return [
        name
        for name, _, value, is_reloadable in _walk_keys(reloaded_options)
        if not is_reloadable and value != old_values[name]
    ]


def _walk_keys(section: Any, prefix: str = "", *, reloads: bool = False) -> Iterator[tuple[str, str, Any, bool]]:
    """Yield each key's name, kind and value, and whether it is reloadable."""
    for option in fields(section):
        kind = option.metadata["kind"]
        value = getattr(section, option.name)
        name = prefix + (option.metadata["key"] or option.name)
        is_reloadable = reloads or option.metadata.get("reloads", False) or name.startswith(LEGACY_TLS_PREFIXES)
        if kind == "section":
            yield from _walk_keys(value, f"{name}.", reloads=is_reloadable)
        elif kind != "derived":
            yield name, kind, value, is_reloadable and name != STARTUP_ONLY_KEY


def _format_value(kind: str, value: Any) -> str:
    if value is None:
        return ""
    if kind == "flag":
        return "true" if value else "false"
    if kind == "duration":
        unit, size = next(((u, s) for u, s in (("h", 3600), ("m", 60)) if value and not value % s), ("s", 1))
        return f"{value * 1000:g}ms" if 0 < value < 1 else f"{value / size:g}{unit}"
    if kind == "number":
        return f"{value:g}"
    return str(value) if kind in ("text", "integer") else " ".join(value)
