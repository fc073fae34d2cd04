"""Runs the rounds of a benchmark case, compares their ratios with the goals and prints the summary table."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from scripts.lib.bench.frame import CONSUL, OURS, Load, spread

WARM_S = 0.2
AGAINST_GOAL = 0.97
"""The minimum rate, as a multiple of an earlier commit's."""
NO_GOAL = 0.0
"""The goal value for a case that is compared with Consul for information only."""
NSD = "nsd"
"""The label for nsd, which shows the limit of the machine and the load generator. No goal refers to it."""


@dataclass
class Rounds:
    """Measurements by label, with one list entry per round. `goal` is the minimum rate, as a multiple of Consul's."""

    title: str
    goal: float = 1.0
    loads: dict[str, list[Load]] = field(default_factory=dict)

    def ratios(self, label: str, figure: str) -> list[float]:
        """Return the ratio of pyconsul's figure to that of `label` for each round."""
        pairs = zip(self.loads[OURS], self.loads[label], strict=True)
        return [getattr(a, figure) / getattr(b, figure) if getattr(b, figure) else float("inf") for a, b in pairs]

    def faults(self) -> Iterator[str]:
        """List the missed goals, and any reasons why the figures are not comparable."""
        for label, loads in self.loads.items():
            if any(load.astray for load in loads):
                yield f"UNEQUAL WAY of {label}"
            if any(load.errors or not load.requests for load in loads):
                yield f"ERRORS of {label}"
            goal = self.goal if label == CONSUL else AGAINST_GOAL
            if label not in (OURS, NSD) and median(self.ratios(label, "rate")) < goal:
                yield f"under {goal:g} of {label}"
            if label == CONSUL and goal != NO_GOAL and median(self.ratios(label, "p99_s")) > 1:
                yield f"p99 above {label}'s"

    def lines(self) -> Iterator[str]:
        """Format the full results as lines of output."""
        yield f"{self.title}:"
        for label, loads in self.loads.items():
            yield f"    {label} {_line(loads)}"
            yield from (f"        way: {route}" for route in dict.fromkeys(load.way for load in loads) if route)
            if label != OURS:
                rate, p99, cpu = (spread(self.ratios(label, figure)) for figure in ("rate", "p99_s", "cpu_us"))
                yield f"        ours/{label}: requests/s {rate}, p99 {p99}, cpu/request {cpu}"

    def cells(self) -> dict[str, str]:
        """Return this case's row in the summary table, keyed by heading."""
        cells = {"case": self.title, "per second": f"{median(load.rate for load in self.loads[OURS]):,.0f}"}
        cells |= {f"of {label}": f"{median(self.ratios(label, 'rate')):.2f}" for label in self.loads if label != OURS}
        for label in (OURS, CONSUL):
            if label in self.loads:
                cells[f"p99 ms, {label}"] = f"{median(load.p99_s for load in self.loads[label]) * 1e3:.1f}"
        cells |= {f"cpu us, {label}": _cpu_us(loads) for label, loads in self.loads.items()}
        return cells | {"missed": "; ".join(self.faults())}


def _cpu_us(loads: list[Load]) -> str:
    """Return the processor time of a request, and its parts if several processes share it."""
    total = f"{median(load.cpu_us for load in loads):.0f}"
    rounds = [[part / max(load.requests, 1) * 1e6 for part in load.cpu_by_process_s] for load in loads]
    parts = [f"{median(process):.0f}" for process in zip(*rounds, strict=True)]
    return f"{total} ({' + '.join(parts)})" if len(parts) > 1 else total


def _line(loads: list[Load]) -> str:
    errors = sum(load.errors for load in loads)
    return (
        f"{median(load.rate for load in loads):,.0f}/s p50 {median(load.p50_s for load in loads) * 1e3:.2f} ms "
        f"p99 {median(load.p99_s for load in loads) * 1e3:.2f} ms cpu {_cpu_us(loads)} us, "
        f"generator {median(load.generator_s / load.duration_s for load in loads):.0%} of a processor, "
        f"others {median(load.others for load in loads):.0%} of the machine" + (f", {errors} ERRORS" if errors else "")
    )


def alternate(
    title: str,
    labels: Sequence[str],
    options: argparse.Namespace,
    measure: Callable[[str, float], Load],
    *,
    goal: float = 1.0,
    warm_s: float = WARM_S,
) -> Rounds:
    """Call `measure(label, seconds)` for each label in turn, after a warm-up round. Print and return the results."""
    result = Rounds(title, goal, {label: [] for label in labels})
    for label in labels if warm_s else ():
        measure(label, min(warm_s, 2 * options.seconds))
    for number in range(options.rounds):
        # Reverse the order in every other round, so that the same program does not always run second.
        for label in reversed(labels) if number % 2 else labels:
            result.loads[label].append(measure(label, options.seconds))
    print(*result.lines(), sep="\n", flush=True)
    return result


def table(rows: Sequence[dict[str, str]]) -> str:
    """Format rows as a Markdown table. Each row maps headings to cells."""
    headings = list(dict.fromkeys(heading for row in rows for heading in row))
    lines = [headings, ["---"] * len(headings), *([row.get(heading, "") for heading in headings] for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def conclude(results: Sequence[Rounds]) -> int:
    """Print the summary table and verdict, and return the exit code."""
    failure_count = sum(any(result.faults()) for result in results)
    print(
        f"\n{table([result.cells() for result in results])}\n\n{len(results) - failure_count} passed, "
        f"{failure_count} failed"
    )
    return 1 if failure_count else 0
