"""What one agent remembers of its unexpected errors. Components reach it through their log, as `Log.defects`."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.record import Record

REPEAT_AFTER_S = 60.0
PLACES_MAX = 256


class TaskKind(Record):
    """A kind of lasting task. Its name contains no ID, because findings are sent over gossip, which has no ACLs."""

    name: str
    is_monitoring: bool = False


class DefectRecord:
    """The errors that were logged recently, and the tasks that keep failing."""

    def __init__(self, wall_ns: Callable[[], int]) -> None:
        self._wall_ns = wall_ns
        self._places = BoundedCache[str, tuple[float, int]](PLACES_MAX)
        """When an error from each place was last logged, and how often it has occurred since."""
        self.failing_tasks: dict[object, TaskKind] = {}
        """The tasks that keep failing, by their supervisor."""

    def count(self, place: str) -> int:
        """Count an error. Return how many errors its log record stands for, or 0 if it is too early for another."""
        now = self._wall_ns() / 1e9
        logged_at, count = self._places.pop(place, (float("-inf"), 0))
        count += 1
        if 0 <= now - logged_at < REPEAT_AFTER_S:
            self._places.put(place, (logged_at, count))
            return 0
        self._places.put(place, (now, 0))
        return count

    def failing_kinds(self, *, is_monitoring: bool) -> tuple[str, ...]:
        """Return the kinds of task that keep failing: either those of a server's monitoring, or all others."""
        names = {kind.name for kind in self.failing_tasks.values() if kind.is_monitoring == is_monitoring}
        return tuple(sorted(names))
