"""Runs a server's probes, and adds their results to what it reports to autopilot."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.env.base import Clock
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import RPCPool
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.evidence.commits import CommitProbe
from pyconsul_agent.server.evidence.links import LinkProbe
from pyconsul_agent.server.membership.directory import ServerDirectory
from pyconsul_agent.structs.operator import Headroom, RaftStats, ServerEvidence
from pyconsul_agent.structs.raft import Server

MEASUREMENT_TTL_S = 6.0
"""The disk is measured every 2 s. An older result is not reported."""


class EvidenceCollector:
    """Owns the commit probe and the link probe of one server."""

    def __init__(
        self,
        config: ServerConfig,
        raft: RaftNode,
        directory: ServerDirectory,
        dialer: ServerDialer,
        clock: Clock,
        log: Log,
    ) -> None:
        self._own_id = config.node_id
        self._raft = raft
        self._now = clock.monotonic
        self._headroom: Headroom | None = None
        self._disk_free_bytes: int | None = None
        self._measured_at = 0.0
        self.commits = CommitProbe(raft, clock, log, has_disk=bool(config.data_dir))
        self.links = LinkProbe(self._peers, directory, RPCPool(dialer, clock, log), clock)
        self.backup_keys: tuple[bytes, ...] | None = ()
        self.wants_to_leave: Callable[[], bool] = lambda: False

    def start(self, tasks: TaskOwner) -> None:
        """Start both probes. Raft must have started."""
        tasks.keep_running(self.commits.run, "health data collection")
        tasks.keep_running(self.links.run, "health data collection")

    def note_resources(self, headroom: Headroom | None, disk_free_bytes: int | None) -> None:
        """Take the quota's newest measurement."""
        self._headroom = headroom
        self._disk_free_bytes = disk_free_bytes
        self._measured_at = self._now()

    def stats(self) -> RaftStats:
        """Return the response to `Status.RaftStats`."""
        evidence = ServerEvidence(
            durable_index=self._raft.durable_index,
            links=self.links.links(),
            headroom=self._headroom,
            disk_free_bytes=self._disk_free_bytes if self._now() - self._measured_at < MEASUREMENT_TTL_S else None,
            backup_keys=self.backup_keys,
            wants_to_leave=self.wants_to_leave(),
            commits_stalled=self._raft.is_leader and self.commits.stopwatch.stalled_s(self._now()) > 0,
        )
        return replace(self._raft.position(), evidence=evidence)

    def _peers(self) -> list[Server]:
        configuration, _ = self._raft.configuration()
        return [server for server in configuration.servers or () if server.id != self._own_id]
