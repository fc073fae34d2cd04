"""Sessions of an absent node: those that do not ask for `serfHealth` outlive its failure (promise P10).

Deregistering a node ends all its sessions. So the leader does not, of its own accord, take a node for gone while it
has such a session: neither a failed server that autopilot removes, nor a node that this leader's gossip has not met.
"""

from __future__ import annotations

from pyconsul_agent.server.leader.session_ttl import lifetime_s
from pyconsul_agent.state.store import Store, session_checks
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.session import Session

SERF_CHECK = "serfHealth"
UNKNOWN_S_MIN = 300.0
"""A node that gossip does not know is waited for at least so long, also for a session without TTL."""


def lasting_sessions(store: Store, node: str) -> list[Session]:
    """The sessions of a node that its failure does not end."""
    sessions = store.tables.sessions.lookup("node", fold(node))
    return [each for each in sessions if fold(SERF_CHECK) not in map(fold, session_checks(each))]


def patience_s(store: Store, node: str) -> float:
    """How long a node that gossip does not know stays in the catalog. It may be away, or have left unheard."""
    return max((max(UNKNOWN_S_MIN, lifetime_s(each)) for each in lasting_sessions(store, node)), default=0.0)
