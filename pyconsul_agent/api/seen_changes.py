"""Records the changes of services that this process made or saw, so that outdated instance tables are read again.

No I/O.

A watch hears of a change a moment after whoever made it. So that a program which changes an instance's health, or sees
it changed, never calls that service by the state before, an instance table that is behind such a change is read again.
"""

from __future__ import annotations

import itertools
import re
from collections import deque
from urllib.parse import unquote

from pyconsul_agent.api.transport import Reply, parameter

READS_MAX = 64
CHECKS_MAX = 1024
_READS = tuple(
    f"/v1/{route}/"
    for route in ("health/service", "health/connect", "health/checks", "catalog/service", "catalog/connect")
)
_WRITES = ("/v1/agent/service/", "/v1/agent/check/", "/v1/agent/maintenance", "/v1/catalog/", "/v1/snapshot")
_CHECK_UPDATE = r"/v1/agent/check/(update|pass|warn|fail)/([^?]*)"


class SeenChanges:
    """Numbered events; `latest` is the number of the last. Any thread may add one."""

    def __init__(self) -> None:
        self.latest = self._written = 0
        self._numbers = itertools.count(1)
        self._reads: deque[tuple[int, tuple[str, str, str], int]] = deque(maxlen=READS_MAX)
        self._statuses: dict[str, object] = {}

    def note(self, method: str, target: str, body: bytes, reply: Reply) -> Reply:
        """Take note of a request to any agent. Returns `reply`."""
        if reply.status == 200 and method == "GET" and target.startswith(_READS):
            service = unquote(target.partition("?")[0].split("/", 4)[4]).lower()
            number = next(self._numbers)
            subject = (service, parameter(target, "dc").lower(), parameter(target, "peer").lower())
            self._reads.append((number, subject, reply.index))
            self.latest = number
        elif reply.status == 200 and method != "GET" and self._may_change_health(target, body):
            self.note_change()
        return reply

    def note_change(self) -> None:
        """Any service may have changed."""
        self._written = self.latest = next(self._numbers)

    def outdates(self, known: int, service: str, datacenter: str, index: int, peer: str = "") -> bool:
        """Whether an event after the one numbered `known` may be missing in a read of a service at `index`."""
        subject = (service.lower(), datacenter.lower(), peer.lower())
        return self._written > known or any(
            number > known and read == subject and seen > index for number, read, seen in self._reads.copy()
        )

    def _may_change_health(self, target: str, body: bytes) -> bool:
        """Not the renewal of a TTL with the status that it had."""
        if not target.startswith(_WRITES):
            return target.startswith("/v1/txn") and re.search(rb'"(Node|Service|Check)"\s*:', body) is not None
        update = re.match(_CHECK_UPDATE, target)
        if update is None or len(self._statuses) >= CHECKS_MAX:
            self._statuses = {}
        if update is None:
            return True
        status = (update[1], re.findall(rb'(?i)"status"\s*:\s*"(\w+)"', body))
        before, self._statuses[update[2]] = self._statuses.get(update[2]), status
        return status != before


SEEN_CHANGES = SeenChanges()
