"""Decides which of a receiver's waiting messages to send next, and when. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from pyconsul_agent.errors import DeliveryError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.structs.diagnosis import CRITICAL
from pyconsul_agent.structs.notifications import FIRING, Incident

RETRY_S, RETRY_S_MAX = 1.0, 60.0
TOO_MANY_REQUESTS = 429


class Outbox:
    """The order of messages, and the delay after a failed delivery."""

    def __init__(self) -> None:
        self._failure_counts: Counter[str] = Counter()
        """How often each incident has led a failed message since the last delivery."""
        self._consecutive_failures = 0
        self._sends_singly = False

    def ordered(self, incidents: Sequence[Incident]) -> list[Incident]:
        """Return the incidents that the next message may cover: critical ones first, and otherwise the oldest.

        One that the receiver has refused goes behind the others, so that it cannot block them.
        """
        self._failure_counts = Counter({incident.id: self._failure_counts[incident.id] for incident in incidents})

        def rank(incident: Incident) -> tuple[int, bool, bool]:
            is_firing = incident.waiting_status == FIRING
            return (
                self._failure_counts[incident.id],
                not (is_firing and incident.problem.severity == CRITICAL),
                not is_firing,
            )

        return sorted(incidents, key=rank)[: 1 if self._sends_singly else None]

    def record_delivery(self) -> None:
        """Note that the receiver has accepted a message."""
        self._failure_counts.clear()
        self._consecutive_failures = 0
        self._sends_singly = False

    def record_failure(self, first_incident: Incident, error: DeliveryError) -> float:
        """Note a failed message that began with `first_incident`, and return the seconds to wait."""
        if error.status != TOO_MANY_REQUESTS and not error.retry_after_s:
            self._failure_counts[first_incident.id] += 1
            self._sends_singly = 400 <= error.status < 500
        self._consecutive_failures += 1
        return backoff_s(self._consecutive_failures - 1, RETRY_S, RETRY_S_MAX)
