"""Measure gossip timings between agents on loopback. The exit code is 1 if a result is outside its limits.

    scripts/bench gossip [failure] [move] [leave] [--rounds 10] [--net 127.0.50]

`failure` is the time until peers mark a killed agent as failed. `move` is the time until all members see an agent as
alive after it changes its address. `leave` is the time to leave a two-member pool, for pyconsul and, if available,
Consul. By default, all three are measured.
"""

from __future__ import annotations

import argparse
import sys

from scripts.lib.bench import gossip_figures as figures
from tests.support.processes import OURS
from tests.support.programs import Missing, real_consul


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--net", default="127.0.50")
    options = parser.parse_args(arguments)
    net, rounds = options.net, options.rounds
    jobs = {
        "failure": [lambda: figures.failure(net, rounds)],
        "move": [lambda: figures.move(net, rounds), lambda: figures.move_from_silence(net, rounds)],
        "leave": leave_jobs(net, rounds),
    }
    if unknown := [name for name in options.names if name not in jobs]:
        parser.error(f"unknown figure {', '.join(unknown)}; choose from: {', '.join(jobs)}")
    selected_jobs = [job for name, group in jobs.items() if not options.names or name in options.names for job in group]
    return 0 if all(figure.holds for figure in figures.run(selected_jobs)) else 1


def leave_jobs(net: str, rounds: int) -> list:
    makes = [(OURS, "ours")]
    try:
        makes.append(((real_consul(),), "real 1.8.7"))
    except Missing as reason:
        print(f"skipping Consul: {reason}", file=sys.stderr)
    return [
        lambda measure=measure, program=program, make=make: measure(net, rounds, program, make)
        for measure in (figures.leave, figures.leave_together)
        for program, make in makes
    ]
