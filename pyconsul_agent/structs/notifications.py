"""Notifications: their receivers, the problems that they report, and the incidents that track each report."""

from __future__ import annotations

from pyconsul_agent.record import Record, field
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.diagnosis import WARNING
from pyconsul_agent.structs.requests import WriteRequest

RECEIVERS_MAX = 16
FORMATS = ("json", "slack", "ntfy")
SERVICE, NODE, FINDING = "service", "node", "finding"
FIRING, RESOLVED, TEST = "firing", "resolved", "test"


class Receiver(Record, kw_only=True):
    """One entry of `notifications`. `label` names it in logs and findings, because `url` is a secret."""

    label: str
    url: str = field(repr=False)
    format: str = "json"
    after_s: float = 30.0
    severity: str = WARNING
    """The minimum severity that is sent to this receiver."""
    services: tuple[str, ...] = ()
    """If set, the receiver is notified only about these services and about failed nodes that run one of them."""


class Problem(GoStruct):
    """A problem to send notifications about. `kind` is `SERVICE`, `NODE` or `FINDING`."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    """The service, the node, or the kind of finding."""
    node: str = wire("Node", default="")
    severity: str = wire("Severity", default="")
    summary: str = wire("Summary", default="")
    details: tuple[str, ...] = wire("Details", default=())
    services: tuple[str, ...] = wire("Services", default=())
    """The services that the problem affects."""

    @property
    def key(self) -> tuple[str, str, str]:
        """The identity of the problem, which stays the same while it lasts."""
        return self.kind, self.name, self.node


class Incident(GoStruct):
    """A problem that must be reported to one receiver.

    It is stored in Raft until the receiver has been notified of its resolution.
    """

    id: str = wire("ID", default="")
    problem: Problem = wire("Problem", default=Problem())
    since: str = wire("Since", default="")
    delivered_severity: str = wire("DeliveredSeverity", default="")
    """The severity that the receiver has acknowledged; empty before the first message."""
    resolved_at: str = wire("ResolvedAt", default="")
    resolution: str = wire("Resolution", default="")


class NotificationTestRequest(WriteRequest):
    """Arguments of `Notification.Test`."""

    datacenter: str = wire("Datacenter", default="")


class ReceiverResult(GoStruct):
    """Whether one receiver accepted the test message."""

    receiver: str = wire("Receiver", default="")
    error: str = wire("Error", default="")


class NotificationTest(GoStruct):
    """The reply of `Notification.Test`."""

    sender: str = wire("Sender", default="")
    results: tuple[ReceiverResult, ...] = wire("Results", default=())
