"""Writes the missing config entries of `config_entries.bootstrap` when a server becomes leader."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.endpoints.config_entry import UPSERT_CAS
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.config_rules import validate_entry
from pyconsul_agent.state.intention import in_config_entries
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_kinds import SERVICE_INTENTIONS, ConfigEntry, entry_kind, entry_name
from pyconsul_agent.structs.config_requests import ConfigEntryRequest


def prepare_entry(entry: ConfigEntry) -> ConfigEntry:
    """Validate the entry, and return it with its defaults filled in. Raises RPCError."""
    return validate_entry(entry)


async def establish_entries(
    store: Store,
    proposer: Proposer,
    log: Log,
    entries: Sequence[ConfigEntry],
    *,
    datacenter: str,
    connect_enabled: bool,
) -> None:
    """Write the entries that do not exist yet, and leave existing ones unchanged. For the primary datacenter only.

    compat: a rejected entry is logged and skipped, whereas in 1.10 it prevents the server from leading at all. Raises
    RPCError if leadership is lost.
    """
    for entry in entries:
        kind, name = entry_kind(entry), entry_name(entry)
        entry_label = f'"{kind}" / "{name}"'
        if kind == SERVICE_INTENTIONS and not connect_enabled:
            reason = "Connect must be enabled to bootstrap intentions"
            log.error(f"Refusing to apply configuration entry {entry_label} because {reason}")
        elif kind == SERVICE_INTENTIONS and not in_config_entries(store.tables):
            reason = "intentions are still being migrated to config entries"
            log.error(f"Refusing to apply configuration entry {entry_label} because {reason}")
        elif config_entry.get(store, WatchSet(), kind, name)[1] is None:
            # A check-and-set against no entry, so that a concurrent write is not overwritten.
            request = ConfigEntryRequest(op=UPSERT_CAS, datacenter=datacenter, entry=config_entry.to_log_form(entry))
            await _write(proposer, log, entry_label, request)


async def _write(proposer: Proposer, log: Log, entry_label: str, request: ConfigEntryRequest) -> None:
    try:
        await propose(proposer, CommandType.CONFIG_ENTRY, request)
    except RPCError as error:
        log.error(f"Failed to apply configuration entry {entry_label}", error=str(error))
        if not proposer.is_leader:
            raise
