"""Parses `config_entries.bootstrap`: the config entries in the configuration, which a leader stores."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.errors import ConfigError, RPCError
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.structs.config_kinds import ConfigEntry
lazy from pyconsul_agent.server.leader.entries import prepare_entry

CONFIG_KEY = "config_entries.bootstrap"


def bootstrap_entries(section: Mapping[str, Any]) -> tuple[ConfigEntry, ...]:
    """Return the validated entries of `config_entries`, with their defaults. Raises ConfigError."""
    section = {key.lower(): value for key, value in section.items()}
    unknown_keys = sorted(key for key in section if key != "bootstrap")
    if unknown_keys:
        raise ConfigError(f"invalid config key config_entries.{unknown_keys[0]}")
    raw_entries = section.get("bootstrap", [])
    rows = raw_entries if isinstance(raw_entries, list | tuple) else [raw_entries]
    if not rows:
        return ()
    entries = []
    for position, row in enumerate(rows):
        try:
            entries.append(prepare_entry(decode_entry(_unwrap_block(row))))
        except (ValueError, RPCError) as error:
            raise ConfigError(f"{CONFIG_KEY}[{position}]: {error}") from None
    return tuple(entries)


def _unwrap_block(value: Any) -> Any:
    """Unwrap the one-element lists that HCL produces for blocks. Other lists remain lists.

    A real list of one block is unwrapped too, but the decoder turns it back into a list.
    """
    if isinstance(value, Mapping):
        return {key: _unwrap_block(nested_value) for key, nested_value in value.items()}
    if isinstance(value, list | tuple):
        if len(value) == 1 and isinstance(value[0], Mapping):
            return _unwrap_block(value[0])
        return [_unwrap_block(item) for item in value]
    return value
