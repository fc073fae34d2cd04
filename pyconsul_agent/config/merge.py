"""Merges decoded configuration sources. Performs no I/O.

As in Consul 1.10.11, scalars are replaced, lists are appended, and blocks are merged key by key. The only special keys
are `service` and `check`, which are appended to the corresponding lists.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pyconsul_agent.config.fields import Raw

_PLURAL_BY_SINGULAR = {"service": "services", "check": "checks"}


def merge(sources: Iterable[Raw]) -> dict[str, Any]:
    """Merge the sources into one block. Later sources take precedence."""
    result: dict[str, Any] = {}
    for source in sources:
        _merge_into(result, _fold_singular_keys(source))
    return result


def _fold_singular_keys(source: Raw) -> dict[str, Any]:
    """Return `source` with `service` and `check` appended to `services` and `checks`."""
    folded_values = {key: value for key, value in source.items() if key not in _PLURAL_BY_SINGULAR}
    for singular, plural_key in _PLURAL_BY_SINGULAR.items():
        if singular in source:
            value = source[singular]
            folded_values[plural_key] = [*_as_list(folded_values.get(plural_key, [])), *_as_list(value)]
    return folded_values


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _merge_into(result: dict[str, Any], source: Mapping[str, Any]) -> None:
    for key, value in source.items():
        existing_value = result.get(key)
        if isinstance(value, Mapping):
            block: dict[str, Any] = dict(existing_value) if isinstance(existing_value, Mapping) else {}
            _merge_into(block, value)
            result[key] = block
        elif isinstance(value, list | tuple):
            result[key] = [*(existing_value if isinstance(existing_value, list) else []), *value]
        else:
            result[key] = value
