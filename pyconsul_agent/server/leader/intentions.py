"""Migrates pre-1.9 intentions into config entries. Runs on the leader if Connect is enabled."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import RPCError
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.endpoints.config_entry import UPSERT
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.intention import in_config_entries
from pyconsul_agent.state.intention_rules import legacy_to_entries, validate_intentions
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.intention_requests import IntentionRequest

FEATURE_TAG = "si"
"""Tag `ft_si` of servers that read intentions from config entries."""
POLL_INTERVAL_S = 5.0
PAUSE_S = 0.02
"""The pause between two entries, which lets other writes proceed while thousands are migrated."""


def _all_support_entries(servers: Iterable[ServerInfo]) -> bool:
    """Return whether all servers read intention entries.

    Pre-1.9 servers panic on a snapshot that says they are used.
    """
    return all(server.features.get(FEATURE_TAG) == 1 for server in servers)


async def establish_intentions(store: Store, proposer: Proposer, log: Log, servers: Iterable[ServerInfo]) -> None:
    """Record once in the log that config entries are in use, if there is nothing to migrate. Raises RPCError."""
    if in_config_entries(store.tables) or len(store.tables.intentions) or not _all_support_entries(servers):
        return
    try:
        await propose(proposer, CommandType.INTENTION, IntentionRequest(op="delete-all"))
    except RPCError as error:
        log.error("failed to prepare config entries for intentions", error=str(error))
        raise


class IntentionMigration:
    """Migrates the rows of the pre-1.9 intentions table, which may come from a snapshot or a log.

    Until the last step, all reads use the table and writes are rejected. That step empties the table and switches to
    the entries in one command. So a leader that fails midway leaves only entries that are not read yet, and the next
    leader writes them again.
    """

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        log: Log,
        *,
        connect_enabled: bool,
        is_primary: bool,
        servers: Callable[[], Iterable[ServerInfo]],
    ) -> None:
        self._store = store
        self._proposer = proposer
        self._log = log
        self._connect_enabled = connect_enabled
        self._is_primary = is_primary
        self._servers = servers

    async def run(self) -> None:
        """Migrate the intentions, or return immediately if entries are already in use.

        Raises RPCError if a write fails.
        """
        tables = self._store.tables
        if not self._connect_enabled or in_config_entries(tables):
            return
        if not self._is_primary and len(tables.intentions):
            self._log.warn("intentions from before Consul 1.9 are kept as they are and cannot be changed")
            return
        while not _all_support_entries(self._servers()):
            await sleep(POLL_INTERVAL_S)
        entries = legacy_to_entries(self._store.tables.intentions.scan())
        try:
            for entry in entries:
                validate_intentions(entry, legacy=True)
        except RPCError as error:
            self._log.error("intentions cannot be moved to config entries", error=str(error))
            return
        for entry in entries:
            await propose(self._proposer, CommandType.CONFIG_ENTRY, ConfigEntryRequest(op=UPSERT, entry=entry))
            await sleep(PAUSE_S)
        await propose(self._proposer, CommandType.INTENTION, IntentionRequest(op="delete-all"))
        self._log.info("intentions were moved to config entries", entries=len(entries))
