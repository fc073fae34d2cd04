"""Parses `config_entries.bootstrap`: the config entries in the configuration, which a leader stores."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.errors import ConfigError, RPCError
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.structs.config_kinds import ConfigEntry

KEY = "config_entries.bootstrap"


def bootstrap_entries(section: Mapping[str, Any]) -> tuple[ConfigEntry, ...]:
    """Return the validated entries of `config_entries`, with their defaults. Raises ConfigError."""
    foreign = sorted(key for key in section if key != "bootstrap")
    if foreign:
        raise ConfigError(f"invalid config key config_entries.{foreign[0]}")
    given = section.get("bootstrap", [])
    rows = given if isinstance(given, list | tuple) else [given]
    if not rows:
        return ()
    from pyconsul_agent.server.leader.entries import prepare_entry

    entries = []
    for place, row in enumerate(rows):
        try:
            entries.append(prepare_entry(decode_entry(_single(row))))
        except (ValueError, RPCError) as error:
            raise ConfigError(f"{KEY}[{place}]: {error}") from None
    return tuple(entries)


def _single(value: Any) -> Any:
    """Unwrap the one-element lists that HCL produces for blocks. Other lists remain lists.

    A real list of one block is unwrapped too, but the decoder turns it back into a list.
    """
    if isinstance(value, Mapping):
        return {key: _single(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return (
            _single(value[0]) if len(value) == 1 and isinstance(value[0], Mapping) else [_single(one) for one in value]
        )
    return value
