"""Official clients against our agent: `python -m conformance.clients [--long] [NAME...]`.

Names are the keys of CLIENTS. They run side by side, each with an agent of its own. Each step prints its result;
closes with 'N passed, N failed, N skipped'. A client that cannot be had is skipped with the reason, in CI it fails.
`--long` runs the long form of what has one; `--real` has a real Consul in our agent's place, to judge the steps.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from conformance.agents import Checks
from conformance.clients import (
    go_client,
    https,
    libraries,
    patroni,
    prometheus,
    prometheus_discovery,
    provisioning,
    spring_cloud,
)
from conformance.clients.scenario import Scenario
from tests.support.processes import OURS
from tests.support.programs import Missing, real_consul

CLIENTS: dict[str, Callable[[Scenario], None]] = {
    "py-consul": libraries.py_consul,
    "python-consul": libraries.python_consul,
    "npm-consul": libraries.npm_consul,
    "prometheus": prometheus.run,
    "patroni": patroni.run,
    "https": https.run,
    "go": go_client.default_version,
    "go-later": go_client.later_version,
    "prometheus3": prometheus_discovery.run,
    "spring": spring_cloud.run,
    "terraform": provisioning.terraform,
    "ansible": provisioning.ansible,
}
LARGE = ("terraform", "ansible")
"""Slow to install: they run only by name or with `--long`."""
COMPILED = ("go", "go-later", "prometheus3", "spring")
"""These run after the others, whose sessions and checks could expire while compilers and a JVM take the processors."""


def drive(name: str, long: bool, program: tuple[str, ...]) -> Checks:
    """What came of one client."""
    checks, started = Checks(), time.monotonic()
    try:
        CLIENTS[name](Scenario(name, checks, long, program))
    except Missing as reason:
        if os.environ.get("CI") == "true":
            checks.note(f"{name}: can be had", False, reason)
        else:
            checks.skipped += 1
            print(f"skip {name}: {reason}", flush=True)
    except Exception as error:
        checks.note(f"{name}: the steps reached their end", False, f"{type(error).__name__}: {error}")
    print(f"==> {name}: {time.monotonic() - started:.0f} s", flush=True)
    return checks


def main() -> int:
    """Exit code of the program."""
    parser = argparse.ArgumentParser(prog="python -m conformance.clients", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(CLIENTS))
    parser.add_argument("--long", action="store_true", help="the long form")
    parser.add_argument("--real", action="store_true", help="with a real Consul as the agent")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in CLIENTS]:
        parser.error(f"no client {', '.join(unknown)}; there are {', '.join(CLIENTS)}")
    names = options.names or [name for name in CLIENTS if options.long or name not in LARGE]
    agent = (real_consul(),) if options.real else OURS
    with ThreadPoolExecutor(len(names)) as pool:
        groups = [name for name in names if name not in COMPILED], [name for name in names if name in COMPILED]
        results = [one for group in groups for one in pool.map(lambda name: drive(name, options.long, agent), group)]
    passed, failed, skipped = (sum(getattr(r, word) for r in results) for word in ("passed", "failed", "skipped"))
    print(f"{passed} passed, {failed} failed, {skipped} skipped", flush=True)
    return 1 if failed or not passed + skipped else 0


if __name__ == "__main__":
    sys.exit(main())
