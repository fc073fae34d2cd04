"""The leader duty that creates and maintains Connect's CA.

The code that issues certificates is imported on first use.
"""

from __future__ import annotations

from functools import cached_property

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.server.agreed_time import AgreedTime, server_clock_offsets
from pyconsul_agent.server.ca.primary import PrimaryCA
from pyconsul_agent.server.ca.tables import CATables
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.protocols import HTTPCall, RemoteCaller
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import connect_ca
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, duration
from pyconsul_agent.structs.methods import CONNECT_CA_ROOTS
from pyconsul_agent.structs.requests import DCSpecificRequest, QueryMeta
lazy from pyconsul_agent.server.ca.authority import Authority
lazy from pyconsul_agent.server.ca.signing import CSRSigner

RETRY_FIRST_S, RETRY_MAX_S = 2.0, 256.0
REPLICATION_WAIT_S = 5.0
MAINTENANCE_INTERVAL_S = 60.0
WATCH_PAUSE_S = 1.0
DAY_S = 86_400
EXPIRY_WARNING_DAYS = 28
CREDENTIALS_WAIT_MAX_S = 300.0
CREATION_FAILED = "Failed to initialize Connect CA"
MAINTENANCE_FAILED = "Failed to maintain Connect CA"
CREDENTIALS_FAILED = "Failed to renew the Connect CA provider's token"


class CADuty:
    """The leader duty for the CA. It exists only while Connect is enabled."""

    def __init__(
        self, core: Core, blocking: BlockingQueries, remote: RemoteCaller, http: HTTPCall | None = None
    ) -> None:
        self._core = core
        self._blocking = blocking
        self._remote = remote
        self._http = http
        self._log = core.log.named("connect")
        self._tables = CATables(core.store, core.raft)
        self._failures: dict[str, str] = {}
        self._last_expiry_warning: tuple[str, int] | None = None
        self._primary: PrimaryCA | None = None
        if not core.config.is_primary:
            self._primary = PrimaryCA(remote, core.config.primary_datacenter, lambda: core.tokens.replication)

    @cached_property
    def authority(self) -> Authority:
        """The component that creates and changes the CA."""
        core = self._core
        agreed_time = AgreedTime(core.env.clock, lambda: server_clock_offsets(core.lan), self._log)
        return Authority(self._tables, self._primary, self._http, core.config, core.env, self._log, agreed_time.now_ns)

    @cached_property
    def signing(self) -> CSRSigner:
        """The component that signs CSRs."""
        return CSRSigner(self.authority, self._tables, self._core.config, self._core.tls.server_name)

    @property
    def maintenance_error(self) -> str | None:
        """Why this server, while it was the leader, last failed to maintain an existing CA. None after a success."""
        return self._failures.get(MAINTENANCE_FAILED) or self._failures.get(CREDENTIALS_FAILED)

    async def ensure(self) -> None:
        """Create the CA if it does not exist yet. Call this before a request that needs it. Raises RPCError."""
        core = self._core
        if self._has_active_root():
            return
        if core.raft.is_leader:
            await self.authority.initialize()
            return
        # This is a stale read on a follower. Ask the leader to create the CA, and wait for it to be replicated.
        await self._remote(CONNECT_CA_ROOTS, DCSpecificRequest(datacenter=core.config.datacenter))
        wait_request = DCSpecificRequest(
            allow_stale=True, min_query_index=1, max_query_time=duration(REPLICATION_WAIT_S)
        )
        await self._blocking.run(wait_request, lambda watch: QueryMeta(index=connect_ca.roots(core.store, watch)[0]))

    async def establish(self) -> None:
        """Try once to create the CA, if that needs no external service. A failure does not prevent leadership."""
        if self._has_active_root():
            kind = "secondary" if self._primary else "primary"
            self._log.info(
                f"initialized {kind} datacenter CA from existing CARoot with provider", provider=self._provider_name()
            )
        elif self._is_self_contained():
            await self._attempt()

    async def run(self) -> None:
        """Retry until the CA exists, then maintain it and its provider's credentials."""
        await run_until_first_done(self._maintain(), self._renew_credentials())

    async def _renew_credentials(self) -> None:
        """Renew the provider's credentials. This runs separately, because maintenance pauses may outlast a token."""
        index = 0
        while True:
            pause_s = CREDENTIALS_WAIT_MAX_S
            if self._has_active_root() and self._provider_name() != "consul":
                try:
                    pause_s = await self.authority.active()[2].refresh()
                    self._log_failure_change(CREDENTIALS_FAILED, None)
                except RPCError as error:
                    pause_s = RETRY_FIRST_S
                    self._log_failure_change(CREDENTIALS_FAILED, error)
            change = DCSpecificRequest(allow_stale=True, min_query_index=index, max_query_time=duration(pause_s))
            index = (await self._blocking.run(change, self._configuration_index)).index

    def _configuration_index(self, watch: WatchSet) -> QueryMeta:
        return QueryMeta(index=connect_ca.config(self._core.store, watch)[0])

    def _log_failure_change(self, message: str, error: Exception | None) -> None:
        """Log a failure when it starts or its cause changes, and log the recovery. An `error` of None means success."""
        if error is None:
            if self._failures.pop(message, None) is not None and not self._failures:
                self._log.info("Connect CA has recovered")
            return
        reason = f"{type(error).__name__}: {error}"
        cause = reason.rpartition(": ")[2]  # the same outage can fail different requests
        if cause not in self._failures.values():
            log_failure(self._log, message, error)
        self._failures[message] = cause

    async def _maintain(self) -> None:
        failures = 0
        index = 0
        while True:
            self._warn_of_expiry()
            if await self._attempt():
                failures, index = 0, await self._wait_for_maintenance(index)
            else:
                await sleep(
                    backoff_s(
                        failures, RETRY_FIRST_S, MAINTENANCE_INTERVAL_S if self._has_active_root() else RETRY_MAX_S
                    )
                )
                failures += 1

    async def _attempt(self) -> bool:
        """Create or maintain the CA, and return whether that succeeded."""
        has_root = self._has_active_root()
        try:
            if has_root and (not self._is_self_contained() or len(self._core.store.tables.ca_roots) > 1):
                await self.authority.maintain()
            elif not has_root and (not self._core.config.ca_on_demand or self._tables.config() is not None):
                await self.authority.initialize()
        except Exception as error:  # no error may stop the maintenance loop
            self._log_failure_change(MAINTENANCE_FAILED if has_root else CREATION_FAILED, error)
            return False
        self._log_failure_change(CREATION_FAILED, None)
        self._log_failure_change(MAINTENANCE_FAILED, None)
        return True

    def _warn_of_expiry(self) -> None:
        """Warn once a day if the root is about to expire.

        Roots are never renewed automatically, and leaf certificates become invalid when their root expires.
        """
        root = self._tables.active_root()
        if root is None or root.not_after.is_zero:
            return
        days_left = (root.not_after.unix_seconds - self._core.env.clock.wall_ns() // NANOSECONDS_PER_SECOND) // DAY_S
        if days_left >= EXPIRY_WARNING_DAYS or self._last_expiry_warning == (root.id, days_left):
            return
        self._last_expiry_warning = root.id, days_left
        if days_left < 0:
            self._log.error("The Connect CA root has expired: rotate it with -force-without-cross-signing")
        else:
            self._log.warn("The Connect CA root expires soon: rotate it", days=days_left)

    async def _wait_for_maintenance(self, index: int) -> int:
        """Wait for the maintenance interval, or until the primary's roots pass `index`. Return their index."""
        if self._primary is None or not self._has_active_root():
            await sleep(MAINTENANCE_INTERVAL_S)
            return 0
        await sleep(WATCH_PAUSE_S)
        try:
            return (await self._primary.roots(index, MAINTENANCE_INTERVAL_S)).index
        except RPCError as error:
            self._log.warn("Cannot watch the CA roots", error=str(error))
            return 0

    def _provider_name(self) -> str:
        stored_config = self._tables.config()
        return stored_config.provider if stored_config is not None else self._core.config.ca_provider

    def _is_self_contained(self) -> bool:
        return self._primary is None and self._provider_name() == "consul"

    def _has_active_root(self) -> bool:
        return self._tables.active_root() is not None
