"""Decides what `cluster recover` does, from the servers' reports. No I/O.

The cluster continues from a single copy: the one with the highest term and index, as in an election. Its server becomes
the only voter. The other servers then join it through the takeover, and set their own data aside.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.ops.cluster.recovery.rules import have_quorum
from pyconsul_agent.ops.cluster.recovery.states import ClusterState
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.recovery import DataCopy, ServerReport


class Plan(Record, kw_only=True):
    """The state of a cluster, and how to continue. `server` is set unless the state is NO_DATA."""

    state: ClusterState
    reports: Sequence[ServerReport]
    missing: Mapping[str, str]
    """The servers that did not report and may have later writes, by address, each with the reason."""
    server: ServerReport = ServerReport()
    """The server that has a leader, or that has the best copy."""
    source: DataCopy = DataCopy()
    lost_entries: int = 0
    """How many entries after `source` a reachable server is known to have had. Missing servers may have more."""
    is_latest: bool = False
    """Whether the reports show that the cluster's log ended at `source`."""

    @property
    def may_lose_writes(self) -> bool:
        """Whether the recovered cluster may lack writes that were committed."""
        return not self.is_latest


def make_plan(reports: Sequence[ServerReport], errors_by_address: Mapping[str, str]) -> Plan:
    """Return the plan for a cluster whose reachable servers sent these reports."""
    if reports_with_leader := [report for report in reports if report.has_leader]:
        return _plan_with_leader(reports_with_leader, reports, errors_by_address)
    # Servers that missed an earlier recovery have a log that the operator has already given up.
    latest_restore = max((report.restored for report in reports), default=0)
    current = [report for report in reports if report.restored == latest_restore]
    copies = [(report, copy) for report in current for copy in (report.log, report.backup) if copy.index]
    if not copies:
        return Plan(state=ClusterState.NO_DATA, reports=reports, missing=errors_by_address)
    server, source = max(copies, key=lambda pair: _rank(*pair))
    voters = {voter.id for voter in source.voters}
    can_elect = have_quorum(len(voters), (not report.is_complete for report in current if report.id in voters))
    lost_entries = max(max(report.reached for report in current) - source.index, 0)
    # A later write needs a quorum of these voters. If all of them report none, other addresses, such as those of
    # retired servers, cannot have one. A voter without a log is no witness.
    witnesses = {report.id for report in current if report.reached}
    # A backup says nothing about later entries, and a damaged log may have lost its high-water mark with them.
    ends_intact_log = any(report.is_complete and report.log.position == source.position for report in current)
    is_latest = ends_intact_log and bool(voters) and voters <= witnesses and not lost_entries
    return Plan(
        state=ClusterState.CAN_ELECT if can_elect else ClusterState.RECOVERABLE,
        reports=reports,
        missing={} if is_latest else errors_by_address,
        server=server,
        source=source,
        lost_entries=lost_entries,
        is_latest=is_latest,
    )


def _plan_with_leader(
    reports_with_leader: Sequence[ServerReport], reports: Sequence[ServerReport], errors_by_address: Mapping[str, str]
) -> Plan:
    """Return the plan for a cluster with a leader. If two clusters have one, the earlier cluster counts."""
    server = min(reports_with_leader, key=lambda report: (report.restored, not report.machines))
    has_stragglers = any(report.restored < server.restored and not report.is_stopped for report in reports)
    # A server that found its predecessors down needs no confirmation, but a machine that cannot tell still does.
    awaited_names = {
        name for report in reports_with_leader if report.restored == server.restored for name in report.awaited
    }
    has_absentees = any(machine.name.lower() in awaited_names and not machine.is_current for machine in server.machines)
    is_incomplete = has_stragglers or has_absentees or not server.is_authorized
    is_unconfirmed = server.restored and not server.is_confirmed and is_incomplete
    state = ClusterState.UNCONFIRMED if is_unconfirmed else ClusterState.HAS_LEADER
    return Plan(state=state, reports=reports, missing=errors_by_address, server=server)


def _rank(report: ServerReport, copy: DataCopy) -> tuple[tuple[int, int], bool, bool, bool, str]:
    """Return a copy's sort key. The address breaks ties, so that two operators choose the same server."""
    return copy.position, not copy.is_backup, not report.is_stopped, report.is_complete, report.address
