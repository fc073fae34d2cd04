"""Keeps the last hour of the metrics that the web interface plots, in a bounded in-memory buffer."""

from __future__ import annotations

from collections import deque

from pyconsul_agent.structs.metrics_history import MetricsHistory, MetricsPoint
from pyconsul_agent.telemetry.registry import INTERVAL_S, Aggregate, Interval, Key

RETENTION_S = 3600


class Recorder:
    """Keeps one point for each complete interval. `commit_time_key` is the key of the samples of `raft.commitTime`."""

    def __init__(self, node: str, commit_time_key: Key) -> None:
        self._node = node
        self._commit_time_key = commit_time_key
        self._points: deque[MetricsPoint] = deque(maxlen=RETENTION_S // INTERVAL_S)
        self._lag_ms = 0.0

    def note_lag(self, milliseconds: float) -> None:
        """Record event loop lag. The next point reports the maximum."""
        self._lag_ms = max(self._lag_ms, milliseconds)

    def add(self, interval: Interval, leader: str, term: int) -> None:
        """Add a complete interval, unless it repeats the last one.

        If the clock was set back, drop the points after it.
        """
        points = self._points
        if points and points[-1].time == interval.start:
            return
        while points and points[-1].time >= interval.start:
            points.pop()
        commits = interval.samples.get(self._commit_time_key) or Aggregate()
        point = MetricsPoint(
            time=interval.start,
            commits=commits.count,
            commit_mean_ms=round(commits.mean, 3),
            commit_max_ms=round(commits.highest, 3),
            loop_lag_ms=round(self._lag_ms, 3),
            leader=leader,
            term=term,
        )
        points.append(point)
        self._lag_ms = 0.0

    def history(self) -> MetricsHistory:
        """Return the recorded history."""
        return MetricsHistory(node=self._node, points=tuple(self._points))
