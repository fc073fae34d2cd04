"""The raft section of `consul info` and `/v1/agent/self`. Names and formats match Consul 1.10.11."""

from __future__ import annotations

from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.types import Role
from pyconsul_agent.runtime.raft.apply import Applier
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.raft import Configuration, Server, Suffrage
from pyconsul_agent.wire.go.gotypes import format_duration

_SUFFRAGE_NAMES: dict[int, str] = {Suffrage.VOTER: "Voter", Suffrage.NONVOTER: "Nonvoter", Suffrage.STAGING: "Staging"}


def raft_stats(raft: Raft, local_server: Server, applier: Applier, config: RaftConfig, now: float) -> dict[str, str]:
    """Return the Raft statistics, sorted by name."""
    snapshot = raft.snapshot
    return {
        "applied_index": str(applier.index),
        "commit_index": str(raft.commit_index),
        "fsm_pending": str(applier.backlog),
        "last_contact": format_last_contact(raft.last_contact(now), raft.role is Role.LEADER),
        "last_log_index": str(raft.last_index),
        "last_log_term": str(raft.last_term),
        "last_snapshot_index": str(snapshot.index if snapshot else 0),
        "last_snapshot_term": str(snapshot.term if snapshot else 0),
        "latest_configuration": _format_configuration(raft.configuration),
        # compat: 1.10.11 always shows 0 here (test_stats_keys_match_consul_info).
        "latest_configuration_index": "0",
        "num_peers": str(_count_other_voters(raft.configuration, local_server.id)),
        "protocol_version": str(config.protocol_version),
        "protocol_version_max": "3",
        "protocol_version_min": "0",
        "snapshot_version_max": "1",
        "snapshot_version_min": "0",
        "state": raft.role.value,
        "term": str(raft.term),
    }


def format_last_contact(contact_s: float | None, is_leader: bool) -> str:
    """Format the time since the last leader contact: `0` on the leader, `never` before any contact."""
    if is_leader:
        return "0"
    return "never" if contact_s is None else format_duration(duration(contact_s))


def _format_configuration(configuration: Configuration) -> str:
    servers = (
        f"{{Suffrage:{_SUFFRAGE_NAMES.get(server.suffrage, 'Voter')} ID:{server.id} Address:{server.address}}}"
        for server in configuration.servers or ()
    )
    return f"[{' '.join(servers)}]"


def _count_other_voters(configuration: Configuration, my_id: str) -> int:
    voters = [server.id for server in configuration.servers or () if server.suffrage == Suffrage.VOTER]
    return len(voters) - 1 if my_id in voters else 0
