"""Meters for Raft, the state machine and leader tasks. Performs no I/O.

Durations are passed in seconds. The number of distinct peer and operation labels is bounded.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.telemetry.registry import Registry, Series

PEERS_MAX = 64
COMMANDS_MAX = 256
COMMAND_NAMES: dict[int, str] = {
    CommandType.REGISTER: "register",
    CommandType.DEREGISTER: "deregister",
    CommandType.KVS: "kvs",
    CommandType.SESSION: "session",
    CommandType.TOMBSTONE: "tombstone",
    CommandType.COORDINATES: "coordinate.batch-update",
    CommandType.PREPARED_QUERY: "prepared-query",
    CommandType.TXN: "txn",
    CommandType.AUTOPILOT: "autopilot",
    CommandType.INTENTION: "intention",
    CommandType.CONNECT_CA: "ca",
    CommandType.ACL_TOKEN_SET: "acl.token",
    CommandType.ACL_TOKEN_DELETE: "acl.token",
    CommandType.ACL_POLICY_SET: "acl.policy",
    CommandType.ACL_POLICY_DELETE: "acl.policy",
    CommandType.CONNECT_CA_LEAF: "ca.leaf",
    CommandType.CONFIG_ENTRY: "config_entry",
    CommandType.ACL_ROLE_SET: "acl.role",
    CommandType.ACL_ROLE_DELETE: "acl.role",
    CommandType.ACL_BINDING_RULE_SET: "acl.bindingrule",
    CommandType.ACL_BINDING_RULE_DELETE: "acl.bindingrule",
    CommandType.ACL_AUTH_METHOD_SET: "acl.authmethod",
    CommandType.ACL_AUTH_METHOD_DELETE: "acl.authmethod",
    CommandType.FEDERATION_STATE: "federation_state",
    CommandType.SYSTEM_METADATA: "system_metadata",
}
"""The name of each command type in metrics."""


class FSMMeter:
    """Measures applied Raft commands. Each is recorded under both `raft.fsm.apply` and `fsm.<command>`."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._apply_samples = registry.samples("raft.fsm.apply")
        self._rows: dict[tuple[int, str, str], Series] = {}

    def __call__(self, kind: int, op: str, qualifier: str, seconds: float) -> None:
        """Record an applied command. `op` and `qualifier` (a config entry kind or a datacenter) may be empty."""
        row = self._rows.get((kind, op, qualifier))
        if row is None:
            row = self._make_series(kind, op, qualifier)
        milliseconds = seconds * 1000
        self._apply_samples.add(milliseconds)
        row.add(milliseconds)

    def _make_series(self, kind: int, op: str, qualifier: str) -> Series:
        is_full = len(self._rows) >= COMMANDS_MAX
        if is_full:
            op = op and "other"
            qualifier = qualifier and "other"
        name = ".".join(part for part in ("fsm", COMMAND_NAMES.get(kind, "other"), qualifier) if part)
        row = self._registry.samples(name, **({"op": op} if op else {}))
        if not is_full:
            self._rows[kind, op, qualifier] = row
        return row


class RaftMeter:
    """Measures Raft operations. Durations are passed in seconds."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.applied = registry.counter("raft.apply")
        self.barriers = registry.counter("raft.barrier")
        self.verified = registry.counter("raft.verify_leader")
        self.commit_time = registry.samples("raft.commitTime")
        self.last_restore_s: float | None = None
        self._round_trips_s: dict[str, float] = {}
        self._last_contact = registry.samples("raft.leader.lastContact")
        self._dispatch_samples = registry.samples("raft.leader.dispatchLog")
        self._store_logs_samples = registry.samples("raft.rpc.appendEntries.storeLogs")
        self._request_series: dict[str, Series] = {}
        self._peers: dict[tuple[str, str], tuple[Series, Series]] = {}

    def record_store(self, entries: int, seconds: float, *, is_leader: bool) -> None:
        """Record the time to persist entries, as the leader or as a follower."""
        if is_leader:
            self._dispatch_samples.add(seconds * 1000)
            self._registry.gauge("raft.leader.dispatchNumLogs", entries)
        else:
            self._store_logs_samples.add(seconds * 1000)

    def request(self, kind: str, seconds: float) -> None:
        """Record a handled peer request: `appendEntries`, `processHeartbeat`, `requestVote` or `installSnapshot`."""
        series = self._request_series.get(kind)
        if series is None:
            series = self._request_series[kind] = self._registry.samples(f"raft.rpc.{kind}")
        series.add(seconds * 1000)

    def record_reply(self, peer: str, kind: str, entries: int, seconds: float) -> None:
        """Record a peer's response to `heartbeat`, `installSnapshot`, or `appendEntries.rpc` with `entries` entries."""
        peer_series = self._peers.get((peer, kind))
        if peer_series is None:
            has_capacity = len(self._peers) < PEERS_MAX
            label = peer if has_capacity else "other"
            name = "raft.replication"
            peer_series = (
                self._registry.samples(f"{name}.{kind}", peer_id=label),
                self._registry.counter(f"{name}.appendEntries.logs", peer_id=label),
            )
            if has_capacity:
                self._peers[peer, kind] = peer_series
        peer_series[0].add(seconds * 1000)
        if entries:
            peer_series[1].add(entries)
        if kind == "heartbeat":
            self._round_trips_s[peer] = seconds

    def record_contacts(self, overdue_s_by_peer: Mapping[str, float]) -> None:
        """Record how long the leader waits for each voter: its last round trip, or for how long a response is overdue.

        The plain time since the last response would mostly show the heartbeat interval, which is longer than Consul's
        100 ms between requests.
        """
        self._round_trips_s = {peer: self._round_trips_s.get(peer, 0.0) for peer in overdue_s_by_peer}
        for peer, overdue_s in overdue_s_by_peer.items():
            self._last_contact.add(max(overdue_s, self._round_trips_s[peer]) * 1000)

    def record_duration(self, name: str, seconds: float) -> None:
        """Record the duration of an infrequent operation, such as `raft.snapshot.persist`."""
        self._registry.sample(name, seconds * 1000)
        if name == "raft.fsm.restore":
            self.last_restore_s = seconds

    def record_restore(self) -> None:
        """Count a restore of a user's snapshot."""
        self._registry.count("raft.restore")


class DutyMeter:
    """Measures a leader's occasional tasks, by full metric name."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    def __call__(self, name: str, seconds: float) -> None:
        """Record the duration of a task such as `leader.barrier`."""
        self._registry.sample(name, seconds * 1000)
