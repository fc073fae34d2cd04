"""The quota of one server: it measures its own headroom and, on the leader, admits or refuses growth.

The decision is made before a write is proposed. The log and the state machine know nothing about the quota, so servers
that run Consul or an older release apply exactly the same entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.pacing import run_paced
from pyconsul_agent.env.tasks import run_until_first_done
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import QuotaExceeded, RaftError, Retryable, StorageError
from pyconsul_agent.raft.quorum import quorum_size
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.raft.proposals import current_actor
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.leader.server_health import ServerState
from pyconsul_agent.server.protocols import Endpoint
from pyconsul_agent.server.quota.growth import GROWTH_ESTIMATORS, LockReserve, lock_key
from pyconsul_agent.server.quota.resources import MIB, HeadroomEstimate, read_memory
from pyconsul_agent.server.quota.usage import Usage, size_text
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.observations import QuotaStatus
from pyconsul_agent.structs.operator import Headroom

POLL_S, NEAR_LIMIT_POLL_S = 2.0, 0.5
NEAR_LIMIT_HEADROOM_BYTES = 256 * MIB
"""Writes are examined only below this headroom. It is more than a cluster can write between two measurements."""
REPORT_DELAY_S = 10.0
"""How long admitted growth is subtracted from a headroom that was measured before it, at most."""
WARNING_BYTES_MIN = 8 * MIB
SNAPSHOT_INTERVAL_S = 10.0
SNAPSHOT_MARGIN_BYTES = 8 * MIB
DESCRIPTION_INTERVAL_S = 10.0
REFUSAL_RETENTION_S = 10.0


class Quota:
    """Keeps the state within what a quorum of servers can hold.

    `on_measured` receives each measurement of this server's headroom and free disk space.
    """

    def __init__(
        self,
        config: ServerConfig,
        env: Env,
        store: Store,
        raft: RaftNode,
        log: Log,
        server_states: Callable[[], Mapping[str, ServerState]],
        on_measured: Callable[[Headroom, int], None],
    ) -> None:
        self._config = config
        self._env = env
        self._now = env.clock.monotonic
        self._store = store
        self._raft = raft
        self._log = log
        self._server_states = server_states
        self._on_measured = on_measured
        self._own_headroom: Headroom | None = None
        self._disk_free_bytes = 0
        self._limiting_server: tuple[str, Headroom] | None = None
        """The name and the headroom of the tightest server in the roomiest quorum, as far as this server knows."""
        self.is_near_limit = False
        """Whether writes have to pass `admit`."""
        self._admitted_writes: deque[tuple[float, int, int]] = deque()
        """The time, the preceding log index and the size of each recent write that adds data."""
        self._admitted_bytes = 0
        self._refused_at = -REFUSAL_RETENTION_S
        self._lock_reserve = LockReserve()
        self._usage = Usage()
        self._usage_description = ""

    def with_quota_check(self, endpoint: Endpoint) -> Endpoint:
        """Return the endpoint with the quota check before it, if it can add rows."""
        name, run = endpoint.method.name, endpoint.run
        if name not in GROWTH_ESTIMATORS:
            return endpoint

        def checked(request: Any, **caller: Any) -> Any:
            if self.is_near_limit:
                self.admit(name, request, current_actor())
            return run(request, **caller)

        return replace(endpoint, run=checked)

    def admit(self, method_name: str, request: Any, actor: str) -> None:
        """Count a write against the headroom.

        Raises QuotaExceeded if it does not fit, or Retryable if that is not known yet.
        """
        size = 0
        for location, added_bytes in GROWTH_ESTIMATORS[method_name](self._store.tables, request):
            self._usage.record_write(location, actor)
            size += added_bytes
        if not size or self._limiting_server is None:
            return
        if self._own_headroom is None or not self._was_state_loaded(self._own_headroom):
            raise Retryable("the leader has just started, and has not measured its free disk space and memory yet")
        if size > self._remaining_bytes() and not self._reserve_lock_key(request):
            if not self._is_refusing():
                self._log.warn("refusing writes that add data", reason=self._cause())
            self._refused_at = self._now()
            raise QuotaExceeded(
                f"storage quota exceeded: {self._cause()}. Reads, deletions and updates of existing data still work. "
                "Delete data or give the servers more room; `troubleshoot` on the leader names the largest data"
            )
        self._admitted_writes.append((self._now(), self._raft.last_index, size))
        self._admitted_bytes += size

    def _was_state_loaded(self, headroom: Headroom) -> bool:
        """Return whether a server had loaded its snapshot and replayed its log when it measured this headroom.

        A restarted server can be elected before that, and its memory and its log then still look empty.
        """
        return 0 < self._raft.caught_up_index <= headroom.index

    def _reserve_lock_key(self, request: object) -> bool:
        key = lock_key(request)
        return key is not None and self._lock_reserve.try_reserve(self._store.tables, key, self._now())

    def status(self) -> QuotaStatus | None:
        """Return the state of the quota for the leader's findings, or None if there is enough room."""
        if self._limiting_server is None or not self._raft.is_leader:
            return None
        if not (self._is_headroom_low(self._limiting_server[1]) or self._is_refusing()):
            return None
        is_exceeded = self._limiting_server[1].growth_bytes <= 0 or self._is_refusing()
        return QuotaStatus(is_exceeded=is_exceeded, cause=self._cause(), usage=self._usage_description)

    def _is_refusing(self) -> bool:
        return self._now() - self._refused_at < REFUSAL_RETENTION_S

    def _is_headroom_low(self, headroom: Headroom) -> bool:
        return headroom.growth_bytes < max(WARNING_BYTES_MIN, self._raft.snapshot_bytes // 2)

    def _cause(self) -> str:
        assert self._limiting_server is not None
        name, headroom = self._limiting_server
        return f"server {name} is running out of {headroom.resource} ({size_text(max(headroom.free_bytes, 0))} free)"

    def _remaining_bytes(self) -> int:
        assert self._limiting_server is not None
        headroom, admitted_writes, oldest = (
            self._limiting_server[1],
            self._admitted_writes,
            self._now() - REPORT_DELAY_S,
        )
        while admitted_writes and (admitted_writes[0][0] < oldest or admitted_writes[0][1] < headroom.index):
            self._admitted_bytes -= admitted_writes.popleft()[2]
        return headroom.growth_bytes - self._admitted_bytes

    async def run(self) -> None:
        """Measure until cancelled. A server without a data directory has no quota."""
        if self._config.data_dir:
            await run_until_first_done(self._measure_headroom_loop(), self._describe_usage(), self._snapshot_early())

    async def _measure_headroom_loop(self) -> None:
        files, estimate = self._env.files, HeadroomEstimate()
        worker = self._env.blocking.worker("quota")  # a hung disk must not block the shared thread
        while True:
            index = self._raft.applied_index
            try:
                (free_bytes, _), memory = await worker(lambda: (files.space(self._config.data_dir), read_memory(files)))
            except OSError as error:  # the disk probe reports it
                self._log.debug("cannot measure the free disk space", error=str(error))
            else:
                headroom = estimate.update(free_bytes, memory, self._raft.snapshot_bytes, self._raft.log_bytes)
                self._own_headroom = replace(headroom, index=index)
                self._disk_free_bytes = free_bytes
                self._on_measured(self._own_headroom, free_bytes)
                self.update_limit()
            await sleep(
                NEAR_LIMIT_POLL_S
                if self._own_headroom and self._own_headroom.growth_bytes < NEAR_LIMIT_HEADROOM_BYTES
                else POLL_S
            )

    async def _describe_usage(self) -> None:
        """Keep the description of the largest data current while a finding needs it."""
        while True:
            if self.status() is None:
                await sleep(POLL_S)
            else:
                self._usage_description = await run_paced(self._usage.describe(self._store.tables))
                await sleep(DESCRIPTION_INTERVAL_S)

    def update_limit(self) -> None:
        """Find the headroom that a quorum has. A voter that reports none counts as unlimited if it responds.

        A follower has no reports, and uses its own headroom. If it is elected, that limit applies from its first write
        until the other servers have reported.
        """
        if self._own_headroom is None:
            return
        headrooms, unlimited_count = [(self._config.node_name, self._own_headroom)], 0
        for state in self._server_states().values() if self._raft.is_leader else ():
            if state.has_vote and not state.no_response_reason and state.id != self._config.node_id:
                if state.headroom is None:
                    unlimited_count += 1
                elif (
                    self._was_state_loaded(state.headroom)
                    or state.headroom.growth_bytes < self._own_headroom.growth_bytes
                ):
                    headrooms.append((state.name, state.headroom))
        voters = sum(state.has_vote for state in self._server_states().values())
        needed_count = quorum_size(max(voters, 1)) - unlimited_count
        if needed_count <= 0:
            self._limiting_server, self.is_near_limit = None, False
            return
        self._limiting_server = sorted(headrooms, key=lambda server: -server[1].growth_bytes)[:needed_count][-1]
        self.is_near_limit = self._limiting_server[1].growth_bytes < NEAR_LIMIT_HEADROOM_BYTES

    async def _snapshot_early(self) -> None:
        """While room is low, take snapshots early. They show what deletions have freed, and free it on the disk."""
        while True:
            await sleep(SNAPSHOT_INTERVAL_S)
            if self._own_headroom is None or not self._is_headroom_low(self._own_headroom):
                continue
            if self._disk_free_bytes < self._raft.snapshot_bytes + self._raft.log_bytes + SNAPSHOT_MARGIN_BYTES:
                continue  # a snapshot that fills the disk would make the next commit fail
            try:
                await self._raft.take_snapshot()
            except (RaftError, StorageError) as error:
                self._log.debug("raft snapshot not taken", error=str(error))
