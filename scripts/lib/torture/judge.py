"""Runs the checkers on one generation of a recorded history. They check only what the clients observed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.checkers import blocking, monotone_index
from pyconsul_agent.sim.history import History, Operation, Violation
from tests.support.checkers import holders, real_time, register, watched


@dataclass(frozen=True, slots=True)
class Circumstances:
    """Context that the checkers need in addition to the responses."""

    starts: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """Maps each server to the monotonic times at which it was started."""
    calm: Sequence[tuple[float, float]] = ()
    """Intervals in which no fault was going on and every server had caught up."""
    real: str = ""
    """The server that runs Consul, if any.

    A Consul leader serves default reads until its lease expires, so it may return old state after a pause or partition.
    Default reads are then checked as stale reads. Three rules apply only to pyconsul: a blocking query does not return
    early, no acquisition or renewal succeeds while its session is ending, and a newly started leader does not report an
    existing session as unknown.
    """

    @property
    def all_starts(self) -> list[float]:
        return sorted(start for starts in self.starts.values() for start in starts)


def judge(operations: Iterable[Operation], at: Circumstances) -> list[str]:
    """Return one message per violation, with at most one for each key and rule."""
    done = [_weakened(operation) if at.real else operation for operation in operations]
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in done:
        if operation.key:
            by_key[operation.key].append(operation)
    rules: list[Callable[[], None]] = [
        partial(real_time.check, done),
        partial(holders.check, done, at.all_starts, consul=at.starts.get(at.real, ()) if at.real else None),
    ]
    for of_key in by_key.values():
        rules.append(partial(watched.check, of_key, at.starts, at.calm))
        rules.append(partial(monotone_index.check, History(of_key)))
        if not any(operation.f == "acquire" for operation in of_key):
            rules.append(partial(register.check, of_key))
    if not at.real:
        rules.append(
            partial(blocking.check, History([operation for operation in done if _in_calm(operation, at.calm)]))
        )
    violations = []
    for rule in rules:
        try:
            rule()
        except Violation as violation:
            violations.append(str(violation))
    return violations


def _weakened(operation: Operation) -> Operation:
    return replace(operation, mode="stale") if operation.mode == "default" else operation


def _in_calm(operation: Operation, calm_periods: Sequence[tuple[float, float]]) -> bool:
    return any(begin <= operation.begin and operation.end <= end for begin, end in calm_periods)
