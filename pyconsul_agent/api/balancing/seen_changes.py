"""Records service changes that this process made or observed, so that outdated instance caches are refreshed.

A watch learns of a change slightly later than the client that made it. A program that changes an instance's health, or
sees it change, should never route a request based on the earlier state. Any cached instance table that predates such a
change is therefore read again. This module does no I/O.
"""

from __future__ import annotations

import itertools
import re
from collections import deque
from urllib.parse import unquote

from pyconsul_agent.api.transport import Reply, query_parameter

READS_MAX = 64
CHECKS_MAX = 1024
_READ_PATHS = tuple(
    f"/v1/{route}/"
    for route in ("health/service", "health/connect", "health/checks", "catalog/service", "catalog/connect")
)
_WRITE_PATHS = ("/v1/agent/service/", "/v1/agent/check/", "/v1/agent/maintenance", "/v1/catalog/", "/v1/snapshot")
_CHECK_UPDATE = r"/v1/agent/check/(update|pass|warn|fail)/([^?]*)"


class SeenChanges:
    """A numbered log of observed changes. `latest` is the newest event's number. Any thread may add events."""

    def __init__(self) -> None:
        self.latest = self._last_write = 0
        self._event_counter = itertools.count(1)
        self._reads: deque[tuple[int, tuple[str, str, str], int]] = deque(maxlen=READS_MAX)
        self._check_statuses: dict[str, object] = {}

    def note(self, method: str, target: str, body: bytes, reply: Reply) -> Reply:
        """Record any change revealed by a request to an agent, and return `reply`."""
        if reply.status == 200 and method == "GET" and target.startswith(_READ_PATHS):
            service = unquote(target.partition("?")[0].split("/", 4)[4]).lower()
            number = next(self._event_counter)
            subject = (service, query_parameter(target, "dc").lower(), query_parameter(target, "peer").lower())
            self._reads.append((number, subject, reply.index))
            self.latest = number
        elif reply.status == 200 and method != "GET" and self._may_change_health(target, body):
            self.note_change()
        return reply

    def note_change(self) -> None:
        """Record a write that may have changed any service."""
        self._last_write = self.latest = next(self._event_counter)

    def outdates(self, known_event: int, service: str, datacenter: str, index: int, peer: str = "") -> bool:
        """Return whether a read of a service at `index` may lack an event newer than event number `known_event`."""
        subject = (service.lower(), datacenter.lower(), peer.lower())
        return self._last_write > known_event or any(
            number > known_event and read == subject and seen_index > index
            for number, read, seen_index in self._reads.copy()
        )

    def _may_change_health(self, target: str, body: bytes) -> bool:
        """Return whether a write may affect service health. Renewing a TTL check with the same status does not."""
        if not target.startswith(_WRITE_PATHS):
            return target.startswith("/v1/txn") and re.search(rb'"(Node|Service|Check)"\s*:', body) is not None
        update = re.match(_CHECK_UPDATE, target)
        if update is None or len(self._check_statuses) >= CHECKS_MAX:
            self._check_statuses = {}
        if update is None:
            return True
        status = (update[1], re.findall(rb'(?i)"status"\s*:\s*"(\w+)"', body))
        old_status = self._check_statuses.get(update[2])
        self._check_statuses[update[2]] = status
        return status != old_status


SEEN_CHANGES = SeenChanges()
