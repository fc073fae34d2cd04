"""The on/off switch for the HTTP, DNS and RPC shortcuts (docs/internals/decisions/0016-plain-reads.md)."""

from __future__ import annotations

from collections.abc import Mapping

ENV_VAR = "PYCONSUL_SHORTCUTS"


def has_shortcuts(environ: Mapping[str, str]) -> bool:
    """Return whether the shortcuts are enabled. If not, every request takes the general path."""
    return environ.get(ENV_VAR, "").lower() not in ("0", "false", "no", "off")
