"""Decides when a problem has lasted long enough to be reported, and been gone long enough to be resolved. Does no I/O.

Every server keeps these timers, not only the leader. Otherwise each election would restart them, and an outage that
spans one could end unreported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set

from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.ops.monitoring.notifications.problems import is_worse
from pyconsul_agent.ops.monitoring.problems.catalog import Detection
from pyconsul_agent.record import MutableRecord, field, replace
from pyconsul_agent.structs.notifications import Problem, ProblemKey

UNREPORTED_RETENTION_S = 60.0
"""How long after an unreported outage ends a new leader will still report it."""
FLAPPING_WINDOW_S = 3600.0
RESOLVE_DELAY_S_MIN, RESOLVE_DELAY_S_MAX = 5.0, 900.0
RECOVERY_S_MIN = 30.0
"""A shorter recovery never resets a timer."""
FLAPPING_FAILURES_MIN = 3
"""From this number of failures on, the recoveries between them count as part of the outage."""
STEP_S_MAX = 3.0
"""The most time that one update adds. A longer step means that this server was paused or had no leader."""


class FailureTimer(MutableRecord):
    """Measures a failure across short recoveries. Times are monotonic seconds."""

    began_at: float
    seen_at: float
    failed_s: float = 0.0
    failure_count: int = 1
    is_failing: bool = True

    def has_lasted(self, duration_s: float) -> bool:
        """Return whether the failure is present, and has lasted this long."""
        lasted_s = self.seen_at - self.began_at if self.failure_count >= FLAPPING_FAILURES_MIN else self.failed_s
        return self.is_failing and lasted_s >= duration_s


class Episode(MutableRecord):
    """The recent history of one problem."""

    detection: Detection
    bad_since: float
    good_since: float | None = None
    instances: dict[str, FailureTimer] = field(default_factory=dict)
    """A timer for each failing instance, or one for a problem that has none."""
    outages: dict[str, FailureTimer] = field(default_factory=dict)
    """A timer for each service that the problem has left without a healthy instance."""
    is_due: bool = False
    """Whether the problem has lasted for the receiver's `after` delay and has no incident yet."""
    has_incident: bool = False
    incidents: int = 0
    """The number of incidents for this problem since it was last absent for a full hour."""


class Episodes:
    """Tracks how long each problem has been present or absent, for one receiver."""

    def __init__(self, after_s: float) -> None:
        self.after_s = after_s
        self._episodes: dict[ProblemKey, Episode] = {}
        self._updated_at = 0.0

    def update(
        self,
        detections: Iterable[Detection],
        reported_problems: Iterable[Problem],
        now: float,
        unproven: Set[ProblemKey] = frozenset(),
    ) -> None:
        """Update the timers. `reported_problems` have an open incident; `unproven` are not known to have recovered."""
        step_s, self._updated_at = min(now - self._updated_at, STEP_S_MAX), now
        current_detections: dict[ProblemKey, Detection] = {}
        for detection in detections:
            key = detection.problem.key
            if key not in current_detections or is_worse(
                detection.problem.severity, current_detections[key].problem.severity
            ):
                current_detections[key] = detection
        causes = {
            cause
            for detection in (*current_detections.values(), *self._recently_cleared(now))
            for cause in detection.explains
        }
        current = {key: detection for key, detection in current_detections.items() if detection.cause not in causes}
        for key, detection in current.items():
            episode = self._episodes.setdefault(key, Episode(detection, now))
            if not episode.instances:
                episode.bad_since = now
            earlier_output = episode.detection.output if episode.instances else ""
            episode.detection, episode.good_since = _with_previous_output(detection, earlier_output), None
        open_keys = set()
        for problem in reported_problems:
            open_keys.add(problem.key)
            self._episodes.setdefault(problem.key, Episode(Detection(problem), now))
        for key, episode in list(self._episodes.items()):
            episode.incidents += key in open_keys and not episode.has_incident
            episode.has_incident = key in open_keys
            self._advance_timers(episode, current.get(key), now, step_s)
            if key not in current:
                if episode.has_incident and (key in current_detections or key in unproven):
                    episode.good_since = now
                self._age_episode(key, episode, now)
            episode.is_due &= not episode.has_incident

    def due(self) -> Iterator[Episode]:
        """Yield the problems that have lasted long enough to open an incident."""
        return (episode for episode in list(self._episodes.values()) if episode.is_due)

    def current(self, key: ProblemKey) -> Problem | None:
        """Return the problem if it is present now."""
        episode = self._episodes.get(key)
        is_present = episode is not None and any(timer.is_failing for timer in episode.instances.values())
        return episode.detection.problem if episode is not None and is_present else None

    def lasting_outages(self, key: ProblemKey) -> set[str]:
        """Return the services that a problem has left without a healthy instance for the `after` delay."""
        return {name for name, timer in self._episodes[key].outages.items() if timer.has_lasted(self.after_s)}

    def recent_outages(self, key: ProblemKey) -> set[str]:
        """Return the services that a problem has left without a healthy instance, now or a short time ago."""
        return set(self._episodes[key].outages)

    def is_resolved(self, key: ProblemKey, now: float) -> bool:
        """Return whether a problem has been gone long enough to be resolved.

        That time doubles with each of its recent incidents. So a check that keeps flapping soon stays in one incident.
        """
        episode = self._episodes.get(key)
        if episode is None or episode.good_since is None:
            return False
        base_delay_s = min(max(self.after_s, RESOLVE_DELAY_S_MIN), RESOLVE_DELAY_S_MAX)
        return now - episode.good_since >= backoff_s(episode.incidents - 1, base_delay_s, RESOLVE_DELAY_S_MAX)

    def _recently_cleared(self, now: float) -> Iterator[Detection]:
        """Yield the problems that have only just cleared. Their effects often last a little longer."""
        for episode in self._episodes.values():
            if any(now - timer.seen_at < RECOVERY_S_MIN for timer in episode.instances.values()):
                yield episode.detection

    def _advance_timers(self, episode: Episode, detection: Detection | None, now: float, step_s: float) -> None:
        instances = (detection.instances or ("",)) if detection else ()
        down_services = (detection.problem.down or ()) if detection else ()
        for timers, failing_names in ((episode.instances, set(instances)), (episode.outages, set(down_services))):
            for name, timer in list(timers.items()):
                if name in failing_names:
                    timer.failed_s += step_s if timer.is_failing else 0.0
                    timer.failure_count += not timer.is_failing
                    timer.seen_at = now
                elif now - timer.seen_at >= min(max(self.after_s, RECOVERY_S_MIN), RESOLVE_DELAY_S_MAX):
                    del timers[name]
                timer.is_failing = name in failing_names
            timers.update({name: FailureTimer(now, now) for name in failing_names - timers.keys()})
            episode.is_due |= any(timer.has_lasted(self.after_s) for timer in timers.values())

    def _age_episode(self, key: ProblemKey, episode: Episode, now: float) -> None:
        if episode.good_since is None:
            episode.good_since = now
        healthy_for_s = now - episode.good_since
        episode.is_due &= healthy_for_s < UNREPORTED_RETENTION_S
        is_remembered = episode.instances or (episode.incidents and healthy_for_s < FLAPPING_WINDOW_S)
        if not (episode.is_due or episode.has_incident or is_remembered):
            del self._episodes[key]


def _with_previous_output(detection: Detection, previous_output: str) -> Detection:
    """Keep the reason of a crash loop, whose message may be due before the newest instance has been checked."""
    if detection.output or not previous_output:
        return detection
    details = detection.problem.details
    if not any(previous_output in line for line in details):
        details = (*details, f"An earlier check reported: {previous_output}")
    return replace(detection, output=previous_output, problem=replace(detection.problem, details=details))
