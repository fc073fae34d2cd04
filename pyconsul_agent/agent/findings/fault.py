"""The result of a diagnostic rule."""

from __future__ import annotations

from pyconsul_agent.record import Record


class Fault(Record):
    """A finding without its history.

    `subject` distinguishes several of one kind and node. `age_s` is how long another agent has known it.
    """

    kind: str
    severity: str
    node: str
    summary: str
    subject: str = ""
    age_s: float = 0.0
