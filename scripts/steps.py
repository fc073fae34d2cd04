"""What is checked, in one table, and how its steps run. `scripts/test`, `scripts/prove` and `.ci/run` share it.

A new check is a row. `quick` is for what every change must pass: seconds. What takes longer has a `short` form for CI,
and a `long` one without regard to time.
"""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.support.downloads import NO_DOWNLOAD
from tests.support.environments import STAMP, NoEnvironment, environment, fingerprint

ROOT = Path(__file__).resolve().parents[1]
VENV = ROOT / ".venv"
LIMITS_S = {"quick": 1200.0, "short": 1200.0, "long": 4 * 3600.0}
"""How long one step may take in each form before it is ended as hanging."""
USUAL = {"quick": "about 7 minutes", "short": "about 22 minutes", "long": "hours"}
"""How long all steps of a form take on two processors, as docs/testing.md has it."""


@dataclass(frozen=True)
class Step:
    """A check. Its forms are command lines, run in the project's folder."""

    name: str
    quick: str = ""
    """For `scripts/test`."""
    short: str = ""
    """For CI, beyond the quick ones."""
    long: str = ""
    """For `scripts/prove`, where the short one does not go far enough."""
    lane: int = 1
    """Steps of one lane run one after the other, lanes beside one another: no two share an address. Lane 0 comes first,
    alone: its steps publish ports on every address of the machine."""

    def command(self, form: str) -> str:
        """The command line of a form, "" when the step is no part of it."""
        return {"quick": self.quick, "short": self.short, "long": self.long or self.short}[form]


CHAOS = "scripts/container-chaos"
CONSUL_PEER = "python -m conformance.consul_peer"
SIMULATE = "python -m pyconsul_agent.simulate --quiet"
NO_SHORTCUTS = "env PYCONSUL_SHORTCUTS=0"
HTTP_LATER = "python -m conformance.http.later"
DNS_LATER = "python -m conformance.dns.golden --later"
DIFFERENCES = "pytest conformance/differences"
SEEDS = f"{DIFFERENCES}/test_seeds.py -n 4 -rs"
STEPS = (
    Step("types", quick="mypy", lane=2),
    Step("format", quick="ruff format --check --no-cache"),
    Step("lint", quick="ruff check --no-cache --output-format=concise"),
    Step("tests", quick="pytest -n 2 -m 'not slow' --doctest-modules tests pyconsul_agent"),
    Step("simulation", quick=f"{SIMULATE} --seeds 2", short=f"{SIMULATE} --seed 3 --seeds 5", long="scripts/sim"),
    Step("vectors", quick="python -m conformance.vectors"),
    Step("sequences", quick=f"{DIFFERENCES} -m 'not slow'"),
    Step("surface", quick="python -m conformance.released.surface"),
    Step("python_surface", quick="python -m conformance.released.python_surface"),
    Step("opens", quick="python -m conformance.released.opens"),
    Step("serf_peer", quick="python -m conformance.gossip.serf_peer", lane=2),
    # Too slow for every change.
    Step("mixed", short="python -m conformance.mixed", long="python -m conformance.mixed --minutes 10", lane=2),
    Step("torture", short="scripts/torture --seconds 60 --seed 7", long="scripts/torture --seconds 3600", lane=2),
    Step("journal", long="python -m tests.support.journal_run 1 300"),
    Step(
        "watchers", short="python -m tests.support.watching 2 7", long="python -m tests.support.watching 1 200", lane=2
    ),
    Step("watched_pairs", long="env WATCH_PAIRS=2000 pytest tests/integration/test_watchers.py"),
    Step("gossip_peer", short="python -m conformance.gossip.peer", lane=2),
    Step("clients", short="python -m conformance.clients", long="python -m conformance.clients --long", lane=2),
    Step("wan", short="python -m conformance.wan", lane=2),
    Step("snapshots", short="python -m conformance.snapshots", lane=2),
    Step("containers", short="scripts/cluster --docker --check", lane=0),
    Step("ways_to_start", long="scripts/docker-modes", lane=0),
    Step("py_consul_suite", long="python -m conformance.clients.py_consul_suite", lane=0),
    Step("blocks", short="scripts/docker-blocks", long="scripts/docker-blocks --times 10", lane=0),
    Step("container_chaos", short=f"{CHAOS} --short", long=f"{CHAOS} --minutes 20 --seed 7", lane=0),
    Step("site", short="scripts/site", lane=3),
    Step("browser", short="scripts/browser-test --install", long="scripts/browser-test --install --full", lane=3),
    Step("cluster", short="scripts/cluster --check"),
    Step("tutorials", short="python -m conformance.tutorials"),
    Step("slow_tests", short="pytest -n 3 -m slow tests --ignore=tests/integration/test_client_calls.py"),
    Step("newer_python", short="scripts/newer-python"),
    Step("http_golden", short="python -m conformance.http.golden --short", long="python -m conformance.http.golden"),
    Step(
        "general_path",
        short=f"{NO_SHORTCUTS} python -m conformance.http.golden kv/basic kv/cas health/read",
        long=f"{NO_SHORTCUTS} python -m conformance.http.golden",
    ),
    Step("general_dns", long=f"{NO_SHORTCUTS} python -m conformance.dns.golden"),
    Step("http_later", short=HTTP_LATER, long=f"{HTTP_LATER} --processes"),
    Step("acl_matrix", short="python -m conformance.acl.matrix", lane=3),
    Step("stranger", short="scripts/stranger", lane=3),
    Step("stranger_newest", short="scripts/stranger newest", lane=2),
    Step("stranger_floors", short="scripts/stranger floors", lane=2),
    Step("not_linux", short="scripts/stranger not-linux"),
    Step("tls_golden", short="python -m conformance.tls.golden", lane=3),
    Step("tls_peer", short="python -m conformance.tls.golden --real", lane=3),
    Step("envoy", short="python -m conformance.mesh.envoy --short", long="python -m conformance.mesh.envoy", lane=3),
    Step("stack", short="python -m conformance.stack --short", long="python -m conformance.stack", lane=3),
    Step("stack_later", long="python -m conformance.stack --present 1.22", lane=3),
    Step("acl_peer", short="python -m conformance.acl.peer", lane=3),
    Step("acl_rollout", long="python -m conformance.acl.rollout", lane=3),
    Step("simulation_tls", short=f"{SIMULATE} --tls --seeds 2", long=f"{SIMULATE} --tls --seeds 100", lane=2),
    Step("torture_tls", short="scripts/torture --seconds 40 --seed 9 --tls", lane=2),
    Step("proxy_peer", short="python -m conformance.mesh.proxy_peer", lane=3),
    Step("root_rotation", long="python -m conformance.mesh.root_rotation", lane=3),
    Step("dns_golden", short="python -m conformance.dns.golden"),
    Step("dns_later", short=f"{DNS_LATER} addr-names domain-alt zone-apex", long=DNS_LATER),
    Step("cli_golden", short="python -m conformance.cli"),
    Step("resolvers", short="python -m conformance.dns.resolvers"),
    Step("serf_peer_key", short="python -m conformance.gossip.serf_peer --key", lane=3),
    Step("real_cli", short=f"{CONSUL_PEER} encrypted_client real_cli auto_encrypt", long=CONSUL_PEER, lane=2),
    Step("real_client", short="pytest -m slow tests/integration/test_client_calls.py", lane=2),
    Step("connect_ca", short=f"{CONSUL_PEER} connect_ca", lane=2),
    Step("filters", long="python -m conformance.http.filter_peer --count 4000"),
    Step("differences", long=f"{SEEDS} --seeds fresh:100 --layouts apart,clients,crossed -k a_seed"),
    Step("mixed_seeds", long=f"{SEEDS} --seeds fresh:50 --layouts ours-leads,consul-leads"),
    Step("default_seeds", long=f"{SEEDS} --seeds fresh:30 --layouts apart,ours-leads,consul-leads --beside 1.10.11"),
    Step("control_seeds", long=f"{SEEDS} --seeds fresh:31 --layouts apart,clients,ours-leads --control -k a_seed"),
    Step("mutants", short="scripts/mutants --draw 5", long="scripts/mutants", lane=2),
    Step("gossip_fuzz", short="scripts/fuzz gossip --count 100000", long="scripts/fuzz gossip --count 5000000", lane=2),
    Step("dns_fuzz", short="scripts/fuzz_dns --count 80000 --seed 7", long="scripts/fuzz_dns", lane=2),
    Step("alerts", long="python -m conformance.alerts", lane=3),
    Step("cloud_join", long="python -m conformance.cloud_join", lane=3),
    Step("checks_peer", long="python -m conformance.checks"),
    Step("external_checks", long="env EXTERNAL_CHECKS=1000 pytest -s tests/sim/test_external_checks.py -k killed"),
    Step("scale", long="scripts/scale"),
    Step("pools", long="scripts/pool all"),
)
"""In the order in which they run."""

COUNT = re.compile(r"(\d+) (passed|failed|errors?|skipped)\b")


@dataclass
class Result:
    """What came of a step."""

    step: Step
    passed: int = 0
    failed: int = 0
    wall_s: float = 0.0
    processor_s: float = 0.0
    """Of its process and of all that this one has waited for."""
    no_download: str = ""
    """The line that tells of a failed download, if it failed and there is one."""


def say(text: str) -> None:
    print(f"==> {text}", flush=True)


# --- the environment ----------------------------------------------------------------------------------------------


def prepare() -> None:
    """Make .venv, or bring it up to date when the requirements have changed."""
    try:
        environment(VENV, ROOT / "requirements-test.lock", stamp="pyconsul-test-stamp")
    except NoEnvironment as error:
        reason = "A DOWNLOAD FAILED: " if NO_DOWNLOAD.search(str(error)) else ""
        sys.exit(f"{reason}{error}\nnothing was checked")
    if not VENV.is_symlink():  # all of requirements.lock is in it: scripts/cluster need not make it again
        (VENV / STAMP).write_text(fingerprint(sys.executable, ROOT / "requirements.lock"))


# --- running ------------------------------------------------------------------------------------------------------


running: set[int] = set()
"""Process groups of the steps that run now."""


def end_group(pid: int) -> None:
    """End a step with all that it started: each step has a session of its own."""
    try:
        os.killpg(pid, 9)
    except ProcessLookupError:
        return


def counted(line: str) -> tuple[int, int]:
    """(passed, failed) of a closing line; an error is a failure."""
    numbers = {word.removesuffix("s") if word.startswith("error") else word: int(n) for n, word in COUNT.findall(line)}
    return numbers.get("passed", 0), numbers.get("failed", 0) + numbers.get("error", 0)


def run(step: Step, form: str, show: Callable[[str], None]) -> Result:
    """Run one form of a step; each of its lines goes to `show`. One that counts nothing is one check: its exit code."""
    command = step.command(form)
    show(f"==> {step.name}: {command}\n")
    began, result = time.monotonic(), Result(step)
    process = subprocess.Popen(
        ["sh", "-c", f"exec {command}"], cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True, errors="replace", start_new_session=True,
        env={**os.environ, "PATH": f"{VENV / 'bin'}:{os.environ.get('PATH', os.defpath)}"},
    )  # fmt: skip
    running.add(process.pid)
    timer = threading.Timer(LIMITS_S[form], end_group, (process.pid,))
    timer.start()
    closing = failed_download = ""
    assert process.stdout is not None
    try:
        with process.stdout as output:
            for line in output:
                show(line)
                if COUNT.search(line):
                    closing = line
                if NO_DOWNLOAD.search(line):
                    failed_download = line.strip()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    finally:
        is_late = not timer.is_alive()
        timer.cancel()
        timer.join()
        end_group(process.pid)
        running.discard(process.pid)
    result.passed, result.failed = counted(closing) if closing else (int(process.returncode == 0), 0)
    if process.returncode and not result.failed:  # it ended before it could count
        result.failed = 1
    result.wall_s, result.processor_s = time.monotonic() - began, usage.ru_utime + usage.ru_stime
    result.no_download = failed_download if result.failed else ""
    reason = f" (ended after {LIMITS_S[form]:.0f} s)" if is_late else ""
    show(f"==> {step.name}: {result.passed} passed, {result.failed} failed in {result.wall_s:.0f} s{reason}\n")
    return result


def run_aside(step: Step, form: str) -> tuple[Result, str]:
    """Run a step; what came of it, and all that it printed."""
    lines: list[str] = []
    return run(step, form, lines.append), "".join(lines)


def run_all(steps: Sequence[Step], form: str) -> list[Result]:
    """Run the steps in their lanes; each line is shown once, those of other lanes than the first when their step has
    ended. Nothing is left behind, however it ends."""
    show = partial(print, end="", flush=True)
    began, count = time.monotonic(), itertools.count(1)

    def done(result: Result) -> Result:
        minutes, seconds = divmod(round(time.monotonic() - began), 60)
        say(f"{next(count)} of {len(steps)} steps done after {minutes}:{seconds:02}")
        return result

    lanes: dict[int, ThreadPoolExecutor] = defaultdict(lambda: ThreadPoolExecutor(1))
    try:
        results = [done(run(step, form, show)) for step in steps if step.lane == 0]
        aside = {lanes[step.lane].submit(run_aside, step, form) for step in steps if step.lane > 1}
        for step in steps:
            if step.lane == 1:
                results.append(done(run(step, form, show)))
            for ended in [each for each in aside if each.done()]:
                aside.remove(ended)
                results.append(done(shown(ended, show)))
        return results + [done(shown(ended, show)) for ended in as_completed(aside)]
    finally:
        for lane in lanes.values():
            lane.shutdown(wait=False, cancel_futures=True)
        for pid in list(running):
            end_group(pid)
        for lane in lanes.values():
            lane.shutdown()


def shown(ended: Future[tuple[Result, str]], show: Callable[[str], None]) -> Result:
    """Show what a step of another lane printed."""
    result, text = ended.result()
    show(text)
    return result


def report(results: Sequence[Result]) -> int:
    """Print a table of what took how long, what is not good, and 'N passed, N failed'; the exit code."""
    print(f"\n{'step':<16}{'passed':>8}{'failed':>8}{'seconds':>9}{'processor':>11}")
    for result in results:
        row = f"{result.step.name:<16}{result.passed:>8}{result.failed:>8}{result.wall_s:>9.0f}"
        print(f"{row}{result.processor_s:>11.0f}")
    for result in results:
        if result.failed:
            reason = f", A DOWNLOAD FAILED: {result.no_download}" if result.no_download else ""
            print(f"not good: {result.step.name}{reason}")
        elif not result.passed:
            print(f"nothing was checked: {result.step.name}")
    passed, failed = (sum(getattr(result, word) for result in results) for word in ("passed", "failed"))
    print(f"{passed} passed, {failed} failed", flush=True)
    return 1 if failed or not passed else 0


def main(names: Sequence[str], form: str) -> int:
    """Run the named steps of a form, all without names; the exit code."""
    known = {step.name: step for step in STEPS if step.command(form)}
    if unknown := [name for name in names if name not in known]:
        print(f"no step {', '.join(unknown)}; there are {', '.join(known)}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # else each of some thousand processes compiles the package anew
    os.environ.setdefault("PYTHONHASHSEED", "0")  # what depends on the order of a set fails in every run or in none
    if not names:
        say(f"{len(known)} steps, {USUAL[form]} on two processors: {', '.join(known)}")
    prepare()
    return report(run_all([known[name] for name in names] or list(known.values()), form))
