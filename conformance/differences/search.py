"""Runs one seed, and shrinks each difference to a minimal finding."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from conformance.differences.compare import GRAVE, Difference
from conformance.differences.exceptions import explanation, filter_unexplained
from conformance.differences.messages import Request
from conformance.differences.pair import LEADERS, Pair
from conformance.differences.sequences import SavedSequence
from conformance.differences.shrink import shrink

WATCH_S = 0.25
REPEATS_S = (0.3, 3.5)
"""Catch-up times for reruns. A difference counts only if it reappears with each of them.

The second is longer than the 3 s for which a Consul agent that has just joined may delay the sync of a reload.
"""
REAPED_CHECK = "serfHealth"
"""The check that makes a leader delete a node that has no agent.

Each of the two leaders does this once a minute, so a difference after such a write may appear twice by chance, but not
three times.
"""


@dataclass(frozen=True)
class Finding:
    """A difference and the steps that reproduce it. It appears after the last step."""

    difference: Difference
    steps: list[Request]

    def __str__(self) -> str:
        difference = self.difference
        lines = [
            difference.kind,
            *(f"    {step}" for step in self.steps),
            f"  at {difference.read or 'the last request'}",
        ]
        return "\n".join(
            [*lines, f"  ours: {json.dumps(difference.ours)[:700]}", f"  real: {json.dumps(difference.real)[:700]}"]
        )

    def save(self, folder: Path, prefix: str, layout: str) -> Path:
        """Save the finding as a sequence file."""
        difference = self.difference
        folder.mkdir(parents=True, exist_ok=True)
        path = folder / f"{prefix}-{'-'.join(re.findall('[a-z0-9]+', difference.kind.lower()))}.json"
        reads = [difference.read] if difference.read else []
        path.write_text(SavedSequence(difference.kind, layout in LEADERS, self.steps, reads).text())
        return path


class Search:
    """Searches for differences between a pair of agents.

    `counts` tallies the observations that are not failures. Shrinking is slow, so at most `shrinks` findings are
    shrunk.
    """

    def __init__(self, pair: Pair, shrinks: int) -> None:
        self._pair, self._shrinks = pair, shrinks
        self.counts: Counter[str] = Counter()

    def run(self, steps: list[Request], reads: Sequence[Request]) -> list[Finding]:
        """Return one finding for each kind of difference that is reproducible and not documented in the manual."""
        deadlocks = self._pair.deadlocks
        self._pair.reset()  # agents that do not start are an error, not a finding
        findings: dict[str, Finding] = {}
        for candidate in list(self._collect_findings(steps, reads)):
            if candidate.difference.kind not in findings and (finding := self._examine_finding(candidate)):
                findings[candidate.difference.kind] = finding
        self.counts += Counter({"restores in which Consul hung": self._pair.deadlocks - deadlocks})
        return list(findings.values())

    def _collect_findings(self, steps: list[Request], reads: Sequence[Request]) -> Iterator[Finding]:
        """Collect the differences. A write that makes the states diverge is undone, so it cannot mask later ones."""
        begin = 0
        while begin < len(steps):
            for index, differences in enumerate(self._pair.play(steps, reads, WATCH_S, begin), begin):
                self.counts["writes"] += 1
                begin, so_far = index + 1, steps[: index + 1]
                causes = [
                    difference for difference in differences if difference.harm in ("crash", "deadlock", "status")
                ]
                causes = causes or [difference for difference in differences if difference.harm in GRAVE]
                open_ones = self._open(causes or differences, so_far)
                yield from (Finding(difference, so_far) for difference in (open_ones[:1] if causes else open_ones))
                if causes:
                    steps, begin = steps[:index] + steps[index + 1 :], index
                    break

    def _open(self, found: list[Difference], steps: list[Request]) -> list[Difference]:
        """Return the differences that are failures, and count the others."""
        self.counts.update(
            {f"{each.page}: {each.line}" for difference in found if (each := explanation(difference, steps))}
        )
        if any(difference.harm == "shared" for difference in found):
            self.counts["writes that a blocking query or cache of both misses"] += 1
        return [
            difference
            for difference in filter_unexplained(found, steps)
            if difference.harm not in ("shared", "deadlock")
        ]

    def _examine_finding(self, candidate: Finding) -> Finding | None:
        first, steps = candidate.difference, candidate.steps
        if first.harm == "crash":
            return candidate
        for watch_s in REPEATS_S if first.may_be_delay or REAPED_CHECK in str(steps) else REPEATS_S[:1]:
            if not self._reproduce(first, steps, watch_s):
                self.counts[f"did not repeat: {first.kind}"] += 1
                return None
        if self._shrinks:
            self._shrinks -= 1
            steps = shrink(steps, lambda fewer: self._reproduce(first, fewer, WATCH_S))
            if reproduced := self._reproduce(first, steps, REPEATS_S[-1]):
                return Finding(reproduced, steps)
        return candidate

    def _reproduce(self, first: Difference, steps: list[Request], watch_s: float) -> Difference | None:
        begin = 0 if "Index" in first.where else len(steps) - 1  # an index is named by the step at which it is seen
        *_, last = self._pair.play(steps, [first.read] if first.read else [], watch_s * first.may_be_delay, begin)
        return next(
            (difference for difference in filter_unexplained(last, steps) if difference.kind == first.kind), None
        )
