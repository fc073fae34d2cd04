"""Notifications: their receivers, the problems that they report, and the incidents that track each report."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from pyconsul_agent.primitives.record import Record, field, replace
from pyconsul_agent.structs.base import GoStruct, newer_field, wire
from pyconsul_agent.structs.diagnosis import WARNING
from pyconsul_agent.structs.requests import WriteRequest

RECEIVERS_MAX = 16
FORMATS = ("json", "slack", "ntfy")

SERVICE = "service"
NODE = "node"
FINDING = "finding"
CLUSTER = "cluster"

FIRING = "firing"
RESOLVED = "resolved"
TEST = "test"

LOST_WHILE_FAILING = "failing"
LOST_WITH_MACHINE = "machine"
CRASH_LOOP = "crash-loop"

SERVICES_LISTED_MAX = 100


def settings_digest(*values: object) -> str:
    """Return an ID for these settings that is the same on every server, and does not reveal them."""
    return hashlib.sha256(repr(values).encode("utf-8", "surrogateescape")).hexdigest()[:16]


class Receiver(Record, kw_only=True):
    """One entry of `notifications`. `label` names it in logs and findings, because `url` is a secret."""

    label: str
    url: str = field(repr=False)
    name: str = ""
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    format: str = "json"
    after_s: float = 30.0
    severity: str = WARNING
    """The minimum severity that is sent to this receiver."""
    services: tuple[str, ...] = ()
    """If set, the receiver is notified only about these services and about failed nodes that run one of them."""
    ui_url: str = ""
    """The address of the web interface that messages link to, with a final slash. Empty for no links."""
    twin: int = 0
    """The number of earlier receivers that have the same name, URL, format and filters."""

    @property
    def url_id(self) -> str:
        """A digest of the URL."""
        return settings_digest(self.url)

    @property
    def settings_id(self) -> str:
        """A digest of the URL, the format, the filters and `twin`. Together with `name`, it is unique."""
        digest = settings_digest(self.url, self.format, self.severity, sorted(self.services))
        return settings_digest(digest, self.twin) if self.twin else digest


class Problem(GoStruct):
    """Something that needs attention. `kind` is `SERVICE`, `NODE`, `FINDING`, `CLUSTER` or a config entry's kind."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    """The service, the node, the config entry, or the kind of finding."""
    node: str = wire("Node", default="")
    severity: str = wire("Severity", default="")
    summary: str = wire("Summary", default="")
    details: tuple[str, ...] = wire("Details", default=())
    services: tuple[str, ...] = wire("Services", default=())
    """The services that the problem affects."""
    down: tuple[str, ...] | None = wire("Down", default=None)
    """The services that it has left without a healthy instance. None in the incidents that 0.4.0 stored."""
    missing: tuple[str, ...] = wire("Missing", default=())
    """The services that an operator can dismiss."""
    action: str = wire("Action", default="")
    has_checks: bool = wire("HasChecks", default=False)
    """Whether failing checks in the catalog show this problem."""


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
    updates: int = wire("Updates", default=0)
    """How often the incident has gained a condition since it opened."""
    delivered_updates: int = wire("DeliveredUpdates", default=0)
    receiver_name: str = wire("ReceiverName", default="")
    url_id: str = wire("URLID", default="")
    reported: Mapping[str, str] | None = newer_field("Reported", default=None)
    """The severity of each reported condition, by its key. None in the incidents of earlier releases."""

    def owned_by(self, receiver: Receiver) -> Incident:
        """Return the incident with its receiver's current identity."""
        return replace(self, receiver_name=receiver.name, url_id=receiver.url_id)

    @property
    def waiting_status(self) -> str:
        """The status of the next message to send: `FIRING`, `RESOLVED`, or empty if there is none."""
        if (self.delivered_severity, self.delivered_updates) != (self.problem.severity, self.updates):
            return FIRING
        return RESOLVED if self.resolved_at else ""


class LocalIncidents(GoStruct):
    """The incidents that a server keeps on its own disk, by the `settings_id` of their receivers."""

    incidents: Mapping[str, Incident] | None = wire("Incidents", default=None)


class MissingService(GoStruct):
    """A service that lost its last instance in the commit `index`. `cause` is how: see `LOST_WHILE_FAILING`."""

    name: str = wire("Name", default="")
    index: int = wire("Index", default=0)
    cause: str = wire("Cause", default="")
    node: str = wire("Node", default="")
    instance: str = wire("Instance", default="")
    output: str = wire("Output", default="")
    """The output of the check that failed, or empty if none did."""
    was_enrolled: bool = wire("WasEnrolled", default=False)
    """Whether the node was an enrolled machine. If so, retiring it ends the problem."""
    removed_at_s: int = wire("RemovedAt", default=0)
    """The Unix time of the loss. 0.5.0 does not store it."""


class AbsentMachine(GoStruct):
    """An enrolled or drained machine that was removed from the catalog in the commit `index`."""

    name: str = wire("Name", default="")
    index: int = wire("Index", default=0)
    has_left: bool = wire("HasLeft", default=False)
    """Whether it left gracefully, instead of failing."""
    was_drained: bool = wire("WasDrained", default=False)
    services: tuple[str, ...] = wire("Services", default=())


class RevivedServices(GoStruct):
    """The services that had no instance until a restore, which ended at `index`, put theirs back into the catalog."""

    index: int = wire("Index", default=0)
    names: tuple[str, ...] = wire("Names", default=())
    """In lowercase."""


class MaintenanceStarts(GoStruct):
    """The Unix time at which each condition of maintenance began, by its key."""

    starts: Mapping[str, int] | None = wire("Starts", default=None)


ROLE_META = "pyconsul-role"
"""The service metadata that names the role for which an instance competes."""


class Standby(GoStruct):
    """An instance whose own failing checks are no problem, because they only say that another one has its role."""

    node: str = wire("Node", default="")
    service_id: str = wire("ServiceID", default="")
    service: str = wire("ServiceName", default="")


class Vacancy(GoStruct):
    """A role without a holder, and the instance that held it until the commit `index`."""

    service: str = wire("ServiceName", default="")
    role: str = wire("Role", default="")
    node: str = wire("Node", default="")
    """Empty, like `service_id` and `reason`, for a reader who may not read this node."""
    service_id: str = wire("ServiceID", default="")
    reason: str = wire("Reason", default="")
    """The output of the check whose failure began the vacancy, or what else did."""
    since: str = wire("Since", default="")
    """The time of that commit. Empty if it is known only from replaying the log."""
    index: int = wire("Index", default=0)
    drained_removal_index: int = wire("DrainedRemovalIndex", default=0)
    """The later commit that removed the instance together with a maintenance check, or 0."""


class ProblemList(GoStruct):
    """The reply of `Problem.List`. `hidden` counts the problems that the token may not read."""

    problems: tuple[Problem, ...] = wire("Problems", default=())
    hidden: int = wire("Hidden", default=0)
    maintenance: tuple[Problem, ...] = newer_field("Maintenance", default=())
    """The machines and services that maintenance still excuses."""
    standbys: tuple[Standby, ...] = newer_field("Standbys", default=())
    vacancies: tuple[Vacancy, ...] = newer_field("Vacancies", default=())
    """The vacant roles whose last holder is known."""


class DismissRequest(WriteRequest):
    """Arguments of `Problem.Dismiss`. Without a service, it dismisses the lost servers."""

    datacenter: str = wire("Datacenter", default="")
    service: str = wire("Service", default="")


class DeliveryState(GoStruct):
    """The outcome of the leader's last request to one receiver, or to the heartbeat's URL."""

    outcome: str = wire("Outcome", default="")
    """`delivered`, `failed`, `paused` for a heartbeat that is withheld, or empty if there has been no request."""
    age_s: float = wire("AgeSeconds", default=0.0)


class NotificationStatus(GoStruct):
    """The reply of `Notification.Status`. It has no URL, host or error text, because those may be secret."""

    receivers: tuple[DeliveryState, ...] = wire("Receivers", default=())
    heartbeat: DeliveryState | None = wire("Heartbeat", default=None)
    """None if no heartbeat is configured."""


class NotificationTestRequest(WriteRequest):
    """Arguments of `Notification.Test`."""

    datacenter: str = wire("Datacenter", default="")


class ReceiverResult(GoStruct):
    """Whether one receiver accepted the test message."""

    receiver: str = wire("Receiver", default="")
    error: str = wire("Error", default="")
    response: str = newer_field("Response", default="")
    """The start of the response's body. Some receivers refuse a message there, although the status is 200."""


class NotificationTest(GoStruct):
    """The reply of `Notification.Test`."""

    sender: str = wire("Sender", default="")
    results: tuple[ReceiverResult, ...] = wire("Results", default=())
    warning: str = newer_field("Warning", default="")
    """What the receivers will not be told, although they accept messages."""
