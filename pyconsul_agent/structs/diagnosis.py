"""The reply of /v1/status/diagnosis: the problems found in an agent or its cluster.

This endpoint is a pyconsul extension.
"""

from __future__ import annotations

from collections.abc import Callable, Set

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.base import GoStruct, newer_field, wire

CRITICAL, WARNING, UNKNOWN = SEVERITIES = ("critical", "warning", "unknown")
"""The finding severities.

Critical means that something is broken, warning that it will break, and unknown that it could not be checked.
"""
ERROR_CLASS_PATTERN = patterns.pattern(r"(?<=\()(?:DialRefused|NetTimeout|ConnectionLost|\w+Error): ")
"""Matches the error class that precedes a dial failure in a `Reason`, which is meant for the log."""

SERVICE_NAMES = "services"
NODE_NAMES = "nodes"
PEER_NAMES = "peers"
ACCESSOR_IDS = "accessor IDs"


class Reader(Record, kw_only=True):
    """The names that the caller of a diagnosis may see."""

    reads_all: Set[str]
    """The sorts of names, such as `SERVICE_NAMES`, of which it may read every one."""
    reads_node: Callable[[str], bool]
    reads_keys_under: Callable[[str], bool]


class Finding(GoStruct):
    """A problem, or something that could not be verified. `node` is empty for the cluster; `since` is RFC 3339."""

    kind: str = wire("Kind", default="")
    severity: str = wire("Severity", default=UNKNOWN)
    node: str = wire("Node", default="")
    summary: str = wire("Summary", default="")
    since: str = wire("Since", default="")
    action: str = wire("Action", default="")
    is_absence: bool = newer_field("IsAbsence", default=False)
    """Whether it says that its machine is away. Several findings and a problem can say that of one machine."""


class DiagnosedServer(GoStruct):
    """A server known to Raft or gossip.

    `gossip` is serf's status or `unknown`. `vote` and `dial` explain why it did not help elect this server: its last
    response to our vote request, and why it could not be reached. Both are empty if there is nothing to report.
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
    """This agent's view of leadership. `reason` is one line, and is empty while there is a leader."""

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
    divergence: tuple[str, ...] = newer_field("Divergence", default=())
    """The reasons why the servers' data has diverged or may diverge. Omitted if there are none."""
    release: str = wire("Release", default="")
    findings: tuple[Finding, ...] = wire("Findings", default=())
    """The findings, with causes listed first."""
