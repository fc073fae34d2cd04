"""A server's periodically sampled metrics: gauges of raft, members and state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

from pyconsul_agent.server.ca_lifetimes import validity_periods
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.history.journal import Journal
from pyconsul_agent.server.leader.server_health import ServerState, all_healthy, failure_tolerance
from pyconsul_agent.server.service_gauges import Gauge
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.config_kinds import entry_kind
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.observations import AutopilotSummary

LEADER_REPORT_VALID_S = 60.0


class RaftGaugeSource(Protocol):
    """The part of the raft node that the gauges read."""

    @property
    def is_leader(self) -> bool: ...
    @property
    def last_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    def configuration(self) -> tuple[Any, int]: ...


class ServerGauges:
    """Samples the gauges. `read` is called once per metrics interval."""

    def __init__(
        self,
        raft: RaftGaugeSource,
        store: Callable[[], Store],
        members: Callable[[], Iterable[Member]],
        session_count: Callable[[], int],
        *,
        datacenter: str,
        journal: Journal | None = None,
        extra_gauges: Callable[[], Iterable[Gauge]] = tuple,
    ) -> None:
        self._extra_gauges = extra_gauges
        self._journal = journal
        self._raft = raft
        self._store = store
        self._members = members
        self._session_count = session_count
        self._datacenter = datacenter
        self._last_commit_index = 0

    def read(self) -> Iterator[Gauge]:
        """Yield the current value of every gauge."""
        yield from self._raft_gauges()
        if (journal := self._journal) is not None:
            row_bytes, value_bytes = journal.sizes
            yield "history.reach", journal.coverage_s, {}
            yield "history.failing", float(bool(journal.write_error)), {}
            yield "history.bytes", row_bytes, {}
            yield "history.value_bytes", value_bytes, {}
        yield from self._extra_gauges()
        watcher_count = len(self._store().watchers)
        yield "rpc.queries_blocking", watcher_count, {}
        yield "runtime.watchers", watcher_count, {}
        for name, value, labels in (*self._member_gauges(), *self._state_gauges()):
            yield name, value, labels
            yield f"consul.{name}", value, labels  # compat: the metric's name in Consul 1.10

    def _member_gauges(self) -> Iterator[Gauge]:
        labels = {"datacenter": self._datacenter}
        alive_members = [member for member in self._members() if member.status is MemberStatus.ALIVE]
        servers = sum(member.tags.get("role") == "consul" for member in alive_members)
        yield "members.servers", servers, labels
        yield "members.clients", len(alive_members) - servers, labels

    def _raft_gauges(self) -> Iterator[Gauge]:
        raft = self._raft
        yield "raft.last_index", raft.last_index, {}
        yield "raft.applied_index", raft.applied_index, {}
        yield "raft.commitNumLogs", max(raft.commit_index - self._last_commit_index, 0), {}
        self._last_commit_index = raft.commit_index
        yield "raft.peers", len(raft.configuration()[0].servers), {}
        yield "server.isLeader", float(raft.is_leader), {}
        if raft.is_leader:
            yield "session_ttl.active", self._session_count(), {}

    def _state_gauges(self) -> Iterator[Gauge]:
        tables = self._store().tables
        labels = {"datacenter": self._datacenter}
        yield "state.nodes", len(tables.nodes), labels
        yield "state.services", sum(1 for _ in tables.services.index_keys("name")), labels
        yield "state.service_instances", len(tables.services), labels
        yield "state.kv_entries", len(tables.kvs), labels
        for kind, count in sorted(Counter(entry_kind(entry) for entry in tables.config_entries.scan()).items()):
            yield "state.config_entries", count, {**labels, "kind": kind}


def cluster_gauges(core: Core, server_states: Mapping[str, ServerState]) -> Iterator[Gauge]:
    """Yield the gauges that exist only while their values are known: autopilot's, the CA's and the last restore's."""
    if (summary := _autopilot_summary(core, server_states)) is not None:
        yield "autopilot.healthy", float(summary.is_healthy), {}
        yield "autopilot.failure_tolerance", summary.failure_tolerance, {}
    if (restore_s := core.meters.raft.last_restore_s) is not None:
        yield "raft.fsm.lastRestoreDuration", restore_s * 1000, {}
    if core.raft.is_leader and (periods := validity_periods(core.store)):
        now_s = core.env.clock.wall_ns() / 1e9
        _, root_ends = periods["root"]
        _, signer_ends = periods.get("intermediate", periods["root"])
        yield "mesh.active-root-ca.expiry", round(root_ends - now_s), {}
        yield "mesh.active-signing-ca.expiry", round(signer_ends - now_s), {}


def _autopilot_summary(core: Core, server_states: Mapping[str, ServerState]) -> AutopilotSummary | None:
    """Return the leader's evaluation of the servers, or None if it is unknown. Without a leader, none is healthy."""
    if core.raft.is_leader:
        if not server_states:
            return None
        return AutopilotSummary(
            is_healthy=all_healthy(server_states), failure_tolerance=failure_tolerance(server_states.values())
        )
    if not core.raft.leader_id:
        return AutopilotSummary(is_healthy=False, failure_tolerance=0)
    leader = core.directory.by_id(core.raft.leader_id)
    received = None if leader is None else core.lan.reports.received.get(leader.name)
    if received is None or core.env.clock.monotonic() - received.report.stamp > LEADER_REPORT_VALID_S:
        return None
    return received.report.autopilot
