"""Measure how costs grow at ten times the size, and how soon 5,000 simulated agents see a change.

See docs/reference/performance.md.

The limits apply to counts and virtual time. CPU time is shown for information only.
"""

from __future__ import annotations

import argparse

AGENTS = 5000


def main(arguments: list[str]) -> int:
    from scripts.lib.bench.rounds import table
    from scripts.lib.scaling.fanout import SEEN_WITHIN_S, fan_out
    from scripts.lib.scaling.growth import CAUSES, growths
    from scripts.lib.scaling.work import FACTOR, Growth

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--divide", type=int, default=1, choices=(1, 5, 10, 50), help="divide all sizes by this number")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", choices=("state", "subscriptions", "queries"), help="run only this part")
    options = parser.parse_args(arguments)
    causes = CAUSES if options.only in (None, "state") else {}
    costs = [growth for cause, (_, size) in causes.items() for growth in growths(cause, size // options.divide)]
    verdicts, large_count = [], AGENTS // options.divide
    small_count = large_count // FACTOR
    for mode, streaming in (("subscriptions", True), ("blocking queries", False)):
        if options.only and options.only not in mode:
            continue
        small, large = (fan_out(count, streaming=streaming, seed=options.seed) for count in (small_count, large_count))
        costs.append(
            Growth(
                f"agents with {mode}: lines to notify each",
                small_count,
                small.lines / small_count,
                large.lines / large_count,
            )
        )
        verdicts.append(large.virtual_s <= SEEN_WITHIN_S)
        for count, result in ((small_count, small), (large_count, large)):
            print(
                f"{count:,} agents with {mode}: all see the change after {result.virtual_s:.3f} s of virtual time; "
                f"processor time: busiest server {max(result.processor_s):.3f} s, "
                f"total {sum(result.processor_s):.3f} s",
                flush=True,
            )
    rows = [
        {"cost": growth.what, "N": f"{growth.size:,}", "at N": f"{growth.small:,.0f}",
         f"at {FACTOR} N": f"{growth.large:,.0f}" + ("" if growth.holds else " GROWS")}
        for growth in costs
    ]  # fmt: skip
    verdicts += [growth.holds for growth in costs]
    print(f"\n{table(rows)}")
    return 0 if all(verdicts) else 1
