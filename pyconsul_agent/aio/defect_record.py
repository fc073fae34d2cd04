"""What one agent remembers of its unexpected errors. Components reach it through their log, as `Log.defects`."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.record import Record

REPEAT_AFTER_S = 60.0
PLACES_MAX = 256
KEEPS_FAILING_COUNT = 3
"""The number of failures in a row from which work keeps failing."""
RECOVERY_S_MIN, RECOVERY_S_MAX = 30.0, 600.0
RECOVERY_FACTOR = 3
BURST_S = 0.5
"""Failures of a callback within this time count as one, since one bad moment can hit many of its instances."""


def recovery_s(failed_after_s: float) -> float:
    """Return how long work must run without an error to have recovered, if its last run failed after this time.

    Much work sleeps before the step that fails. With a fixed time, slow work would seem to recover in each run.
    """
    return min(max(RECOVERY_FACTOR * failed_after_s, RECOVERY_S_MIN), RECOVERY_S_MAX)


class TaskKind(Record):
    """A kind of lasting task. Its name contains no ID, because findings are sent over gossip, which has no ACLs."""

    name: str
    is_monitoring: bool = False


class _CallbackFailures(Record):
    """The failures in a row of one timer or callback. They are forgotten `lasts_s` after the last one."""

    kind: str
    count: int
    last_at: float
    lasts_s: float

    def are_current(self, now: float) -> bool:
        return abs(now - self.last_at) < self.lasts_s  # the wall clock may have been set back


class DefectRecord:
    """The errors that were logged recently, and the tasks and callbacks that keep failing."""

    def __init__(self, wall_ns: Callable[[], int]) -> None:
        self._wall_ns = wall_ns
        self._places = BoundedCache[str, tuple[float, int]](PLACES_MAX)
        """When an error from each place was last logged, and how often it has occurred since."""
        self.failing_tasks: dict[object, TaskKind] = {}
        """The tasks that keep failing, by their supervisor."""
        self._callbacks = BoundedCache[str, _CallbackFailures](PLACES_MAX)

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

    def count_callback_failure(self, callback: str, kind: str) -> bool:
        """Count a failure of a timer or callback. Return True if it has only now begun to keep failing."""
        now = self._wall_ns() / 1e9
        count = 1
        lasts_s = RECOVERY_S_MAX  # its interval is unknown so far
        if (earlier := self._callbacks.get(callback)) is not None and earlier.are_current(now):
            interval_s = abs(now - earlier.last_at)
            if interval_s < BURST_S:
                return False
            count = earlier.count + 1
            lasts_s = recovery_s(interval_s)
        self._callbacks.put(callback, _CallbackFailures(kind, count, now, lasts_s))
        return count == KEEPS_FAILING_COUNT

    def failing_kinds(self, *, is_monitoring: bool) -> tuple[str, ...]:
        """Return the kinds of task that keep failing: either those of a server's monitoring, or all others."""
        names = {kind.name for kind in self.failing_tasks.values() if kind.is_monitoring == is_monitoring}
        if not is_monitoring:
            now = self._wall_ns() / 1e9
            for failures in self._callbacks.values():
                if failures.count >= KEEPS_FAILING_COUNT and failures.are_current(now):
                    names.add(failures.kind)
        return tuple(sorted(names))
