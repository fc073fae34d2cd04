"""Data types of the metrics history: the last hour of an agent's commit time, leader and loop lag.

The metrics history is a pyconsul extension.
"""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire


class MetricsPoint(GoStruct):
    """One interval of the metrics; `time` is its start in Unix seconds.

    Commits are measured only while the agent is the leader. `leader` and `term` are as of the interval's end: the name
    is empty while there is no leader, and a client agent knows neither.
    """

    time: int = wire("Time", default=0)
    commits: int = wire("Commits", default=0)
    commit_mean_ms: float = wire("CommitMeanMs", default=0.0)
    commit_max_ms: float = wire("CommitMaxMs", default=0.0)
    loop_lag_ms: float = wire("LoopLagMs", default=0.0)
    leader: str = wire("Leader", default="")
    term: int = wire("Term", default=0)


class MetricsHistory(GoStruct):
    """One agent's metrics data points, oldest first."""

    node: str = wire("Node", default="")
    points: tuple[MetricsPoint, ...] = wire("Points", default=())
