"""The `History.Kept` and `History.Keep` RPCs, which manage the key prefixes whose values the journal records."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.raft.proposals import current_actor
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.server.history import setting
from pyconsul_agent.server.history.journal import Journal
from pyconsul_agent.server.history.setting import Setting
from pyconsul_agent.server.metadata_tables import KEPT_PREFIX_BYTES_MAX, KEPT_PREFIXES_MAX, KEPT_VALUES
from pyconsul_agent.server.protocols import Proposer, ServerEnrollment
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import SYSTEM_METADATA
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.history import FROM_COMMAND, UNKNOWN, KeepRequest, KeptPrefixes
from pyconsul_agent.structs.requests import DCSpecificRequest

NO_JOURNAL_CONFIG = HistoryConfig(max_age_s=0, max_bytes=0)


class KeptValuesSetting(RPCService):
    """The endpoints for the kept-values setting.

    `unconfirmed_servers` takes the caller's token, waits for the servers, and returns those that have not confirmed.
    """

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        blocking: BlockingQueries,
        config: HistoryConfig | None,
        log: Log,
        unconfirmed_servers: Callable[[str], Awaitable[tuple[str, ...]]],
    ) -> None:
        self._store = store
        self._proposer = proposer
        self._blocking = blocking
        self._config = config or NO_JOURNAL_CONFIG
        self._log = log
        self._unconfirmed_servers = unconfirmed_servers
        self._change_lock = asyncio.Lock()

    def _current_setting(self) -> Setting:
        return (KEPT_VALUES.get(self._store.tables) or Setting()).effective(self._config)

    @rpc_handler(methods.HISTORY_KEPT)
    async def get_kept_prefixes(self, request: DCSpecificRequest) -> KeptPrefixes:
        """Return the key prefixes whose values this server's journal records, and the source of that setting."""
        current = self._current_setting()
        index = self._store.index(SYSTEM_METADATA)
        return self._blocking.finish(KeptPrefixes(index=index, prefixes=current.prefixes, source=current.source))

    @rpc_handler(methods.HISTORY_KEEP)
    async def set_kept_prefixes(self, request: KeepRequest) -> KeptPrefixes:
        """Set the key prefixes whose values are recorded. Erasing stored values must be explicitly allowed."""
        prefixes = tuple(sorted(set(request.prefixes or ())))
        if len(prefixes) > KEPT_PREFIXES_MAX or any(len(prefix) > KEPT_PREFIX_BYTES_MAX for prefix in prefixes):
            raise RPCError(f"at most {KEPT_PREFIXES_MAX} prefixes of up to {KEPT_PREFIX_BYTES_MAX} bytes can be kept")
        new_setting = Setting() if request.reset else Setting(FROM_COMMAND, prefixes)
        # An earlier change that adds a prefix may be in the log but not applied yet. Compared with the older setting,
        # this request would appear to drop nothing, and would erase that prefix's values without consent.
        # The barrier covers that case. The lock covers two requests that pass the barrier before either has proposed.
        async with self._change_lock:
            await self._proposer.barrier()
            old_setting = self._current_setting()
            effective_setting = new_setting.effective(self._config)
            dropped_prefixes = tuple(
                prefix for prefix in old_setting.prefixes if not prefix.startswith(effective_setting.prefixes)
            )
            if dropped_prefixes and not request.erase:
                return KeptPrefixes(
                    prefixes=old_setting.prefixes, source=old_setting.source, would_erase=dropped_prefixes
                )
            await KEPT_VALUES.put(self._proposer, new_setting)
        prefix_texts = [prefix.decode(errors="replace") for prefix in effective_setting.prefixes]
        self._log.info(
            "updated the key prefixes whose values are kept in the journal",
            prefixes=str(prefix_texts),
            actor=current_actor() or UNKNOWN,
        )
        pending = await self._unconfirmed_servers(request.token)
        return KeptPrefixes(prefixes=effective_setting.prefixes, source=effective_setting.source, pending=pending)


async def establish_setting(
    store: Store, proposer: Proposer, journal: Journal | None, enrollment: ServerEnrollment | None
) -> None:
    """Initialize the kept-values setting if the state has none. Raises RPCError.

    After a restore, the previous setting is reused. A new cluster gets the default.
    """
    if KEPT_VALUES.entry(store.tables) is not None:
        return
    if journal is not None and journal.setting is not None:
        await KEPT_VALUES.put(proposer, journal.setting)
    elif enrollment is not None and enrollment.is_founding():
        await KEPT_VALUES.put(proposer, setting.NEW_CLUSTER_DEFAULT)
