"""Structs of the operator API: autopilot, raft configuration, keyrings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, duration, newer_field, wire


class AutopilotConfig(GoStruct):
    """Autopilot's thresholds for healthy and stable servers, and whether it removes dead ones."""

    cleanup_dead_servers: bool = wire("CleanupDeadServers", default=False, snake=True)
    last_contact_threshold: Duration = wire("LastContactThreshold", default=Duration(0), snake=True)
    max_trailing_logs: int = wire("MaxTrailingLogs", default=0, snake=True)
    min_quorum: int = wire("MinQuorum", default=0, snake=True)
    server_stabilization_time: Duration = wire("ServerStabilizationTime", default=Duration(0), snake=True)
    redundancy_zone_tag: str = wire("RedundancyZoneTag", default="")
    disable_upgrade_migration: bool = wire("DisableUpgradeMigration", default=False)
    upgrade_version_tag: str = wire("UpgradeVersionTag", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


AUTOPILOT_DEFAULTS = AutopilotConfig(
    cleanup_dead_servers=True,
    last_contact_threshold=duration(0.2),
    max_trailing_logs=250,
    server_stabilization_time=duration(10.0),
)


class AutopilotServerHealth(GoStruct):
    """One server in an `AutopilotHealthReply`."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    address: str = wire("Address", default="")
    serf_status: int = wire("SerfStatus", default=0)
    version: str = wire("Version", default="")
    leader: bool = wire("Leader", default=False)
    last_contact: Duration = wire("LastContact", default=Duration(0))
    last_term: int = wire("LastTerm", default=0)
    last_index: int = wire("LastIndex", default=0)
    healthy: bool = wire("Healthy", default=False)
    voter: bool = wire("Voter", default=False)
    stable_since: GoTime = wire("StableSince", default=GoTime())


class AutopilotHealthReply(GoStruct):
    """The health of all servers, and how many may fail without losing quorum."""

    healthy: bool = wire("Healthy", default=False)
    failure_tolerance: int = wire("FailureTolerance", default=0)
    servers: tuple[AutopilotServerHealth, ...] | None = wire("Servers", default=None)


class AutopilotServer(GoStruct):
    """A server's identity, address and versions, as autopilot knows them (Consul's `raft-autopilot.Server`)."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    address: str = wire("Address", default="")
    node_status: str = wire("NodeStatus", default="")
    version: str = wire("Version", default="")
    meta: Mapping[str, str] | None = wire("Meta", default=None)
    raft_version: int = wire("RaftVersion", default=0)
    is_leader: bool = wire("IsLeader", default=False)
    node_type: str = wire("NodeType", default="")
    ext: Any = wire("Ext", default=None)


class AutopilotStability(GoStruct):
    """Whether a server is healthy, and when its health last changed (Consul's `raft-autopilot.ServerHealth`)."""

    healthy: bool = wire("Healthy", default=False)
    stable_since: GoTime = wire("StableSince", default=GoTime())


class AutopilotServerStats(GoStruct):
    """A server's last contact with the leader, and its last log position (Consul's `raft-autopilot.ServerStats`)."""

    last_contact: Duration = wire("LastContact", default=Duration(0))
    last_term: int = wire("LastTerm", default=0)
    last_index: int = wire("LastIndex", default=0)


class AutopilotServerState(GoStruct):
    """One server in an `AutopilotState` (Consul's `raft-autopilot.ServerState`)."""

    server: AutopilotServer = wire("Server", default=AutopilotServer())
    state: str = wire("State", default="")
    stats: AutopilotServerStats = wire("Stats", default=AutopilotServerStats())
    health: AutopilotStability = wire("Health", default=AutopilotStability())


class AutopilotState(GoStruct):
    """Autopilot's whole view: the leader, the voters, and each server's health (Consul's `raft-autopilot.State`)."""

    healthy: bool = wire("Healthy", default=False)
    failure_tolerance: int = wire("FailureTolerance", default=0)
    servers: Mapping[str, AutopilotServerState] | None = wire("Servers", default=None)
    leader: str = wire("Leader", default="")
    voters: tuple[str, ...] | None = wire("Voters", default=None)
    ext: Any = wire("Ext", default=None)


class RaftServer(GoStruct):
    """One server of the raft configuration, as operators see it."""

    id: str = wire("ID", default="")
    node: str = wire("Node", default="")
    address: str = wire("Address", default="")
    leader: bool = wire("Leader", default=False)
    protocol_version: str = wire("ProtocolVersion", default="")
    voter: bool = wire("Voter", default=False)
    last_index: int = newer_field("LastIndex", default=0)


class RaftConfigurationResponse(GoStruct):
    """Reply of `Operator.RaftGetConfiguration`."""

    servers: tuple[RaftServer, ...] | None = wire("Servers", default=None)
    index: int = wire("Index", default=0)


class Headroom(GoStruct):
    """By how many bytes a server's state can still grow, and which resource limits that. It may be negative."""

    growth_bytes: int = wire("GrowthBytes", default=0)
    resource: str = wire("Resource", default="")
    free_bytes: int = wire("FreeBytes", default=0)
    index: int = wire("Index", default=0)
    """The last log entry that was applied before the measurement."""
    limit_bytes: int = newer_field("LimitBytes", default=0)
    """The size that the state may reach."""


class ServerEvidence(GoStruct):
    """Extra diagnostics that a pyconsul server adds to its `RaftStats`. Consul ignores them."""

    durable_index: int = wire("DurableIndex", default=0)
    links: Mapping[str, str] | None = wire("Links", default=None)
    """The recent connection attempts to other servers by ID: an error, or an empty string for success."""
    commits_stalled: bool = wire("CommitsStalled", default=False)
    headroom: Headroom | None = newer_field("Headroom", default=None)
    disk_free_bytes: int | None = newer_field("DiskFreeBytes", default=None)
    backup_keys: tuple[bytes, ...] | None = newer_field("BackupKeys", default=None, keep_empty=True)
    """The public keys of its backups without enrollment, or None if it has not read them."""
    wants_to_leave: bool = newer_field("WantsToLeave", default=False)
    """Whether the server waits to leave until the other voters have a quorum without it."""


class RaftStats(GoStruct):
    """A server's last contact with the leader and its last log position, as it reports them to autopilot."""

    last_contact: str = wire("LastContact", default="")
    last_term: int = wire("LastTerm", default=0)
    last_index: int = wire("LastIndex", default=0)
    evidence: ServerEvidence | None = newer_field("Evidence", default=None)


class KeyringResponse(GoStruct):
    """The outcome of a keyring operation in one gossip pool."""

    wan: bool = wire("WAN", default=False)
    datacenter: str = wire("Datacenter", default="")
    segment: str = wire("Segment", default="")
    messages: Mapping[str, str] | None = wire("Messages", default=None)
    keys: Mapping[str, int] | None = wire("Keys", default=None)
    primary_keys: Mapping[str, int] | None = wire("PrimaryKeys", default=None)
    num_nodes: int = wire("NumNodes", default=0)
    error: str = wire("Error", default="")
