"""Replay the HTTP scenarios recorded from Consul 1.16.4 against an agent that presents that version.

    python -m conformance.http.later [--processes] [area | area/name ...]

Scenarios run in virtual time, except those of `NEED_A_MACHINE`; `--processes` runs all of them in processes. The order
of keys and the layout of JSON are not compared. The last line is `N passed, N failed`.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path

from conformance.http.agent import NotReady
from conformance.http.compare import Comparison, parse_json
from conformance.http.golden import PORT_BLOCKS, PORTS_PER_SCENARIO, Run
from conformance.http.stages import Processes, Simulation
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE

VERSION = "1.16.4"
ROOT = Path(__file__).parents[1] / "golden" / "1.16" / "http"
PORT_BASE = 25000
NEED_A_MACHINE = ("agent/script-checks",)
"""They run programs."""
OURS: dict[str, tuple[str, ...]] = {
    "acl/captured-token": ("step 23 ", "step 29 ", "step 30 ", "step 32 ", "indexes: recorded 30 and 33,"),
    "acl/default-allow": ("indexes: recorded 21 and 22,",),
    "acl/deny-reads": ("node/n1) @X-Consul-Index", "node-services/n1) @X-Consul-Index", "indexes: recorded 23 and 24,"),
    "acl/deny-writes": ("check/pass/lc) body",),
    "acl/identities": ("indexes: recorded 32 and 32,",),
    "acl/precedence": ("step 22 ", "step 23 ", "step 24 ", "step 50 "),
    "acl/tokens": ("indexes: recorded 33 and 33,",),
    "kv/blocking-prefix": ("step 15 (r) duration", "indexes: recorded 22 and 22,"),
}
"""Scenario -> words in the names of steps whose answers are ours by intent. docs/versions.md gives the reasons."""


def replay(name: str, port_base: int, *, simulated: bool) -> list[str]:
    """Run one scenario; what differs from its transcript."""
    scenario = json.loads((ROOT / "scenarios" / f"{name}.json").read_text())
    transcript = parse_json((ROOT / "transcripts" / f"{name}.json").read_text())
    stage = Simulation(VERSION) if simulated else Processes()
    try:
        with Run(scenario, f"{sys.executable} -m pyconsul_agent", port_base, stage) as run:
            observed = list(run.steps())
    except (NotReady, OSError) as error:
        return [f"could not run: {error}"]
    problems = Comparison(scenario, transcript, run.watermark).problems(observed)
    excused = (" key order", " body formatting", *OURS.get(name, ()))
    return [problem for problem in problems if not any(words in problem.partition("\n")[0] for words in excused)]


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description="Replay the HTTP scenarios recorded from Consul 1.16.4.")
    parser.add_argument("names", nargs="*", help="areas or scenarios (default: all)")
    parser.add_argument("--processes", action="store_true", help="real processes and real time for every scenario")
    parser.add_argument("--max-problems", type=int, default=8, help="differences shown of each scenario")
    options = parser.parse_intermixed_args()
    os.environ[PRESENT_VERSION_VARIABLE] = VERSION
    known = sorted(f"{path.parent.name}/{path.stem}" for path in ROOT.glob("scenarios/*/*.json"))
    names = [name for name in known if not options.names or {name, name.partition("/")[0]} & {*options.names}]
    failed = 0
    for place, name in enumerate(names):
        block = PORT_BASE + place % PORT_BLOCKS * PORTS_PER_SCENARIO
        problems = replay(name, block, simulated=not options.processes and name not in NEED_A_MACHINE)
        failed += bool(problems)
        print(f"{'FAIL' if problems else 'ok  '}  {name}", flush=True)
        for problem in problems[: options.max_problems]:
            print(f"    {problem}")
        if len(problems) > options.max_problems:
            print(f"    ... and {len(problems) - options.max_problems} more")
    print(f"{len(names) - failed} passed, {failed} failed")
    return 0 if names and not failed else 1


if __name__ == "__main__":
    raise SystemExit(main())
