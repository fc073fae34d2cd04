"""Decides when a problem has lasted long enough to be reported, and been gone long enough to be resolved. Does no I/O.

Every server keeps these timers, not only the leader. Otherwise each election would restart them, and an outage that
spans one could end unreported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.record import MutableRecord
from pyconsul_agent.server.notifications.problems import is_worse
from pyconsul_agent.structs.notifications import Problem

Key = tuple[str, str, str]

UNREPORTED_KEPT_S = 60.0
"""How long after an unreported outage ends a new leader will still report it."""
FLAPPING_WINDOW_S = 3600.0
CALM_S_MIN, CALM_S_MAX = 5.0, 900.0


class Episode(MutableRecord):
    """The recent history of one problem. Times are monotonic seconds."""

    problem: Problem
    bad_since: float
    good_since: float | None = None
    is_due: bool = False
    """Whether the problem has lasted for the receiver's `after` delay and has no incident yet."""
    has_incident: bool = False
    incidents: int = 0
    """The number of incidents for this problem since it was last absent for a full hour."""


class Episodes:
    """Tracks how long each problem has been present or absent, for one receiver."""

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._episodes: dict[Key, Episode] = {}

    def update(self, problems: Iterable[Problem], reported: Iterable[Problem], now: float) -> None:
        """Update the timers from the current problems. `reported` lists those with an unresolved incident."""
        current: dict[Key, Problem] = {}
        for problem in problems:
            if problem.key not in current or is_worse(problem.severity, current[problem.key].severity):
                current[problem.key] = problem
        for key, problem in current.items():
            episode = self._episodes.setdefault(key, Episode(problem, now))
            if episode.good_since is not None:
                episode.bad_since, episode.good_since = now, None
            episode.problem = problem
        open_keys = set()
        for problem in reported:
            open_keys.add(problem.key)
            self._episodes.setdefault(problem.key, Episode(problem, now))
        for key, episode in list(self._episodes.items()):
            episode.incidents += key in open_keys and not episode.has_incident
            episode.has_incident = key in open_keys
            if key in current:
                episode.is_due |= now - episode.bad_since >= self._after_s
            else:
                self._age(key, episode, now)
            episode.is_due &= not episode.has_incident

    def due(self) -> Iterator[Episode]:
        """Yield the problems that have lasted long enough to open an incident."""
        return (episode for episode in list(self._episodes.values()) if episode.is_due)

    def current(self, key: Key) -> Problem | None:
        """Return the problem if it is present now."""
        episode = self._episodes.get(key)
        return episode.problem if episode is not None and episode.good_since is None else None

    def has_calmed(self, key: Key, now: float) -> bool:
        """Return whether a problem has been gone long enough to be resolved.

        That time doubles with each of its recent incidents. So a check that keeps flapping soon stays in one incident.
        """
        episode = self._episodes.get(key)
        if episode is None or episode.good_since is None:
            return False
        first_s = min(max(self._after_s, CALM_S_MIN), CALM_S_MAX)
        return now - episode.good_since >= backoff_s(episode.incidents - 1, first_s, CALM_S_MAX)

    def _age(self, key: Key, episode: Episode, now: float) -> None:
        if episode.good_since is None:
            episode.good_since = now
        good_s = now - episode.good_since
        episode.is_due &= good_s < UNREPORTED_KEPT_S
        is_remembered = episode.incidents and good_s < FLAPPING_WINDOW_S
        if not (episode.is_due or episode.has_incident or is_remembered):
            del self._episodes[key]
