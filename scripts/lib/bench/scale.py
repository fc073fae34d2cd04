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
    costs = [each for cause, (_, size) in causes.items() for each in growths(cause, size // options.divide)]
    verdicts, many = [], AGENTS // options.divide
    few = many // FACTOR
    for way, streaming in (("subscriptions", True), ("blocking queries", False)):
        if options.only and options.only not in way:
            continue
        small, large = (fan_out(count, streaming=streaming, seed=options.seed) for count in (few, many))
        costs.append(Growth(f"agents with {way}: lines to notify each", few, small.lines / few, large.lines / many))
        verdicts.append(large.virtual_s <= SEEN_WITHIN_S)
        for count, took in ((few, small), (many, large)):
            print(
                f"{count:,} agents with {way}: all see the change after {took.virtual_s:.3f} s of virtual time; "
                f"processor time: busiest server {max(took.processor_s):.3f} s, total {sum(took.processor_s):.3f} s",
                flush=True,
            )
    rows = [
        {"cost": each.what, "N": f"{each.size:,}", "at N": f"{each.small:,.0f}",
         f"at {FACTOR} N": f"{each.large:,.0f}" + ("" if each.holds else " GROWS")}
        for each in costs
    ]  # fmt: skip
    verdicts += [each.holds for each in costs]
    print(f"\n{table(rows)}")
    return 0 if all(verdicts) else 1
