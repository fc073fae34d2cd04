"""The result of a diagnostic rule."""

from __future__ import annotations

from pyconsul_agent.record import Record


class Fault(Record):
    """A problem detected in one observation, before it is tracked over time as a finding.

    `subject` distinguishes faults with the same kind and node. `age_s` is how long another agent has known about the
    fault.
    """

    kind: str
    severity: str
    node: str
    summary: str
    subject: str = ""
    age_s: float = 0.0
