"""Detects the changes that a server would undo if it were rolled back to release 0.3.0."""

from __future__ import annotations

from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import ConfigError, DecodeError
from pyconsul_agent.server.enrollment.roster import ROSTER_FILE, read_roster
from pyconsul_agent.structs.enrollment import Identity


def harms_of_rollback(files: Files, data_dir: str) -> list[str]:
    """Describe the harm of a rollback, as phrases that complete "a 0.3.0 server would".

    Raises ConfigError or OSError.
    """
    trust = (stored_identity(files, data_dir) or Identity()).grant.trust
    try:
        roster = read_roster(files, data_dir)
    except (ValueError, DecodeError):
        raise ConfigError(f"{data_dir}/{ROSTER_FILE} is damaged: restart the agent, which writes it again") from None
    harms = []
    if trust.admin_salt:
        harms.append("restore the admin.token from before `cluster rotate admin`")
    if trust.horizon:
        harms.append("accept the keys of machines that were retired or removed long ago")
    if roster.ephemeral_tokens or any(each.retire_after_s for each in roster.machines):
        harms.append("stop retiring ephemeral machines")
    return harms
