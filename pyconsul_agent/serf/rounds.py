"""The schedule of a serf node's periodic tasks, each with its interval."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.swim.timing import next_round_at


class PeriodicSchedule:
    """The due times of periodic tasks. A late run delays the next one, so runs are always a full interval apart."""

    def __init__(self) -> None:
        self._intervals_s: dict[str, float] = {}
        self._due_times: dict[str, float] = {}
        self.next_due_at: float | None = None
        """The earliest due time in monotonic seconds, or None before `start`."""

    def start(self, intervals_s: Mapping[str, float], now: float) -> None:
        """Start the schedule. Each task is first due after one interval."""
        self._intervals_s = dict(intervals_s)
        self._due_times = {name: now + interval_s for name, interval_s in intervals_s.items()}
        self.next_due_at = min(self._due_times.values(), default=None)

    def next_round_at(self, task_name: str, now: float) -> float:
        """Return when to run a task that may have skipped rounds for lack of work."""
        return next_round_at(self._due_times[task_name], self._intervals_s[task_name], now)

    def take_due(self, task_name: str, now: float) -> bool:
        """Return whether a task is due, and if so schedule its next run. An unknown task is never due."""
        deadline = self._due_times.get(task_name)
        if deadline is None or now < deadline:
            return False
        self._due_times[task_name] = now + self._intervals_s[task_name]
        self.next_due_at = min(self._due_times.values())
        return True
