"""The reply of /v1/status/diagnosis: the problems found in an agent or its cluster.

Ours: Consul has nothing like it.
"""

from __future__ import annotations

from pyconsul_agent import patterns
from pyconsul_agent.structs.base import GoStruct, later, wire

CRITICAL, WARNING, UNKNOWN = SEVERITIES = ("critical", "warning", "unknown")
"""It is broken; it will break; it could not be observed."""
ERROR_CLASS = patterns.pattern(r"(?<=\()(?:DialRefused|NetTimeout|ConnectionLost|\w+Error): ")
"""What a `Reason` has in front of a failed dial, for the log."""


class Finding(GoStruct):
    """One thing that is wrong, or not known to be right. `node` is empty for the cluster, `since` is RFC 3339."""

    kind: str = wire("Kind", default="")
    severity: str = wire("Severity", default=UNKNOWN)
    node: str = wire("Node", default="")
    summary: str = wire("Summary", default="")
    since: str = wire("Since", default="")
    action: str = wire("Action", default="")


class DiagnosedServer(GoStruct):
    """One server that raft or gossip knows.

    `gossip` is serf's word or `unknown`; `vote` and `dial` say why it did not help to elect this server: what it
    answered last to our candidacy, and why it could not be dialed. Both are empty when there is nothing to tell.
    """

    name: str = wire("Name", default="")
    id: str = wire("ID", default="")
    address: str = wire("Address", default="")
    voter: bool = wire("Voter", default=False)
    gossip: str = wire("Gossip", default="unknown")
    expect: int = wire("BootstrapExpect", default=0)
    vote: str = wire("Vote", default="")
    dial: str = wire("Dial", default="")


class Diagnosis(GoStruct):
    """What this agent knows of who leads. `reason` is one line, empty while there is a leader."""

    leader: str = wire("Leader", default="")
    reason: str = wire("Reason", default="")
    leaderless_s: float = wire("LeaderlessSeconds", default=0.0)
    role: str = wire("Role", default="")
    term: int = wire("Term", default=0)
    last_index: int = wire("LastIndex", default=0)
    expect: int = wire("BootstrapExpect", default=0)
    bootstrapped: bool = wire("Bootstrapped", default=False)
    quorum: int = wire("Quorum", default=0)
    servers: tuple[DiagnosedServer, ...] = wire("Servers", default=())
    divergence: tuple[str, ...] = later("Divergence", default=())
    """Why servers hold different states, or may come to; left out when there is no reason."""
    release: str = wire("Release", default="")
    findings: tuple[Finding, ...] = wire("Findings", default=())
    """Causes first."""
