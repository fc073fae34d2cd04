"""Decides which status a check starts with, whether it is new, changed, reloaded or restored. Performs no I/O.

The checks guide shows these rules as a table, in the order of `initial_status`.
"""

from __future__ import annotations

import enum

from pyconsul_agent.agent.checks.saved_statuses import RESTORED_OUTPUT
from pyconsul_agent.agent.checks.status import CRITICAL
from pyconsul_agent.agent.services.persist import TTLState
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType

HEARTBEAT_TTL_S_MAX = 600.0
"""A TTL check up to this long shows that a process runs, which a reboot ends. A longer one records a periodic job."""


class Origin(enum.Enum):
    """Where a check's definition comes from."""

    REQUEST = enum.auto()
    FILE = enum.auto()
    DATA_DIR = enum.auto()


class CheckStatus(Record):
    """A check's status and output."""

    status: str
    output: str = ""
    age_s: float = 0.0
    """How much of a TTL check's time has passed."""
    last_output: str = ""
    """The output of the last TTL report, which the output of an expired check quotes."""
    report: TTLState | None = None
    """The TTL report that set the status, unless it has expired."""


class RunningCheck(Record):
    """A check at the moment when another with its ID replaces it."""

    definition: CheckType
    service_id: str
    current: CheckStatus


class Past(Record):
    """What the agent knows about a check's ID."""

    running: RunningCheck | None = None
    saved_status: str | None = None
    """The status of the same definition before a quick restart."""
    saved_report: TTLState | None = None
    """The last TTL report before the agent's start."""
    excused_s: float = 0.0
    """How long a planned restart has kept applications from reporting."""


def initial_status(check: CheckType, service_id: str, origin: Origin, past: Past, now_unix: float) -> CheckStatus:
    """Return the status that a check starts with."""
    # compat: in Consul, a check that moves to another service takes its status along.
    if past.running is not None and past.running.service_id == service_id:
        return _continued_status(check, origin, past.running, now_unix)
    report = past.saved_report
    if report is not None and report.service_id in (None, service_id):
        restored = _restored_report(report, seconds(check.ttl), now_unix, past.excused_s)
        if restored is not None:
            return restored
    if past.saved_status is not None:
        return CheckStatus(past.saved_status, RESTORED_OUTPUT)
    if origin is Origin.DATA_DIR:
        return CheckStatus(CRITICAL)
    return CheckStatus(check.status or CRITICAL)


def _continued_status(check: CheckType, origin: Origin, running: RunningCheck, now_unix: float) -> CheckStatus:
    """Return the status of a check that replaces a running one. compat: Consul always starts the TTL again."""
    current = running.current
    if check.ttl <= 0:
        return CheckStatus(current.status, current.output)
    ttl_s = seconds(check.ttl)
    is_request = origin is Origin.REQUEST
    is_heartbeat_request = is_request and ttl_s <= HEARTBEAT_TTL_S_MAX
    if current.report is None:
        # Some programs never report, and repeat their registration instead.
        is_repeated_request = is_request and check == running.definition
        return replace(current, age_s=0.0) if is_heartbeat_request or is_repeated_request else current
    if is_heartbeat_request:
        # The program has restarted, and counts the time to its first heartbeat from now. Its definition may differ even
        # without an edit: go-zero registers each check twice, first in its service and then under another name.
        renewed_report = replace(current.report, reported=int(now_unix))
        return replace(current, age_s=0.0, report=_with_ttl(renewed_report, ttl_s))
    return replace(current, report=_with_ttl(current.report, ttl_s))


def _restored_report(report: TTLState, ttl_s: float, now_unix: float, excused_s: float) -> CheckStatus | None:
    """Return the status from a saved report, or None if its time or a reboot has ended it."""
    reported = report.reported
    if reported is None:
        reported = min(report.expires - int(ttl_s), int(now_unix))
    shortest_ttl_s = min(ttl_s, report.expires - reported)
    if report.is_from_earlier_boot and shortest_ttl_s <= HEARTBEAT_TTL_S_MAX:
        return None
    age_s = max(0.0, now_unix - reported)
    if age_s - excused_s >= ttl_s:
        return None
    report = _with_ttl(replace(report, reported=reported), ttl_s)
    if ttl_s <= HEARTBEAT_TTL_S_MAX:
        # A heartbeat may have found no agent. The report keeps its own time, so repeated restarts do not add up.
        age_s = 0.0
    return CheckStatus(report.status, report.output, age_s, report.output, report)


def _with_ttl(report: TTLState, ttl_s: float) -> TTLState:
    assert report.reported is not None
    return replace(report, expires=report.reported + int(ttl_s))
