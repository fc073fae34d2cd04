"""A server's files in a rollback: which enrollment features it would undo, and what an older release must not find."""

from __future__ import annotations

from pyconsul_agent.capabilities import (
    Capability,
)
from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import ConfigError, DecodeError
from pyconsul_agent.ops.cluster.enrollment.server.roster import ROSTER_FILE, read_roster
from pyconsul_agent.runtime.raft import consul_marker
from pyconsul_agent.structs.enrollment import Identity


def enrollment_features_in_use(files: Files, data_dir: str) -> set[Capability]:
    """Return the capabilities that a server's enrollment files rely on. Raises ConfigError or OSError."""
    trust = (stored_identity(files, data_dir) or Identity()).grant.trust
    try:
        roster = read_roster(files, data_dir)
    except (ValueError, DecodeError):
        raise ConfigError(f"{data_dir}/{ROSTER_FILE} is damaged: restart the agent, which writes it again") from None
    in_use = set()
    if trust.admin_salt:
        in_use.add(Capability.ADMIN_ROTATION)
    if trust.horizon:
        in_use.add(Capability.TRIMMED_REMOVALS)
    if roster.ephemeral_tokens or any(machine.retire_after_s for machine in roster.machines):
        in_use.add(Capability.EPHEMERAL_MACHINES)
    return in_use


def remove_consul_marker(data_dir: str) -> None:
    """Remove the marker. An older release would take it for Consul's log when it creates a log. Raises OSError."""
    consul_marker.remove(f"{data_dir}/raft")
