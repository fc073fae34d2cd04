"""The leader's duty that turns virtual IPs on at the first use of transparent mode."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import batched

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import RaftError, RPCError
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.leader.features import POLL_INTERVAL_S, FeatureEnabler
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.server.state_changes import wait_for_change
from pyconsul_agent.state import config_entry, virtual_ip
from pyconsul_agent.state.catalog import SERVICES
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_kinds import entry_kind, entry_name
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.requests import TxnRequest
from pyconsul_agent.structs.txn import TxnOp, TxnServiceOp

SCAN_PAUSE_S = 0.5
"""The shortest time between two searches of the catalog for a transparent proxy."""
WRITES_PER_BATCH = 64


class TransparentMode:
    """Enables virtual IPs, and assigns them to services that were registered earlier.

    A service receives its address when one of its rows is written, so existing rows are rewritten. Each write is a
    check-and-set that Consul servers apply in the same way. If it loses a race, the row was either deleted or received
    its address from the other write. Imported rows do not support check-and-set, so `reimport` asks the peers to
    resend them.
    """

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        features: FeatureEnabler,
        log: Log,
        *,
        reimport: Callable[[], Awaitable[None]],
    ) -> None:
        self._store = store
        self._proposer = proposer
        self._features = features
        self._log = log
        self._reimport = reimport

    async def run(self) -> None:
        """Wait until transparent mode is first used, then assign every service a virtual IP. Raises RPCError."""
        while not virtual_ip.is_transparent_mode_used(self._store.tables):
            await wait_for_change(self._store, SERVICES, config_entry.CONFIG_ENTRIES)
            await sleep(SCAN_PAUSE_S)
        if not virtual_ip.is_enabled(self._store.tables):
            await self._enable_virtual_ips()
            if self._store.tables.imported_services.rows:
                await self._reimport()
        await self._assign_instance_ips()
        await self._assign_entry_ips()

    async def _enable_virtual_ips(self) -> None:
        """Wait until every server can apply virtual IPs, and enable them if transparent mode is still in use."""
        reported_servers: list[str] = []
        while True:
            lacking_servers = self._features.servers_without_virtual_ips()
            is_used = virtual_ip.is_transparent_mode_used(self._store.tables)
            if is_used and not lacking_servers:
                break
            if is_used and lacking_servers != reported_servers:
                message = "Transparent mode needs virtual IPs, which some servers lack: upgrade or remove them"
                self._log.warn(message, servers=",".join(lacking_servers))
                reported_servers = lacking_servers
            await sleep(POLL_INTERVAL_S)
        await self._features.enable_virtual_ips()
        self._log.info("Enabled virtual IPs, because transparent mode is in use")

    async def _assign_instance_ips(self) -> None:
        rows = virtual_ip.instances_without_address(self._store.tables)
        for batch in batched(rows, WRITES_PER_BATCH, strict=False):
            for outcome in await asyncio.gather(*map(self._rewrite_instance, batch), return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

    async def _rewrite_instance(self, row: ServiceRow) -> None:
        operation = TxnOp(service=TxnServiceOp(verb="cas", node=row.node, service=row.service))
        await propose(self._proposer, CommandType.TXN, TxnRequest(ops=(operation,)))

    async def _assign_entry_ips(self) -> None:
        for entry in virtual_ip.entries_without_address(self._store.tables):
            request = ConfigEntryRequest(op="upsert-cas", entry=config_entry.to_log_form(entry))
            try:
                await propose(self._proposer, CommandType.CONFIG_ENTRY, request)
            except RPCError as error:
                if isinstance(error.__cause__, RaftError):
                    raise
                message = "A service has no virtual IP, because its config entry is no longer valid"
                self._log.warn(message, service=entry_name(entry), kind=entry_kind(entry), error=str(error))
