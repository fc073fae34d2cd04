"""Measure the startup time and memory use of embedded agents, and the speed of the blocking client.

    scripts/bench embed [--rounds 5]

Each round runs in its own process, with precompiled bytecode. An agent is ready once it is the leader and appears in
its own catalog. On a busy machine, go by the CPU time, since the agent does not wait for anything else.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from scripts.lib.bench.frame import ROOT, compile_python, parser

ROUND = """
import json, resource, time

found = {}

def note(name, work, times=1):
    pairs = []
    for _ in range(times):
        wall, processor = time.perf_counter(), time.process_time()
        made = work()
        pairs.append((time.perf_counter() - wall, time.process_time() - processor))
        if made is not None:
            made.stop()
    found[name] = [sorted(column)[times // 2] * 1e3 for column in zip(*pairs)]

def started(made):
    made.start()
    return made

def imported():
    import pyconsul_agent

def imported_all():
    from pyconsul_agent.sync import Agent, Cluster

def resident_mib():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize() / 2**20

note("import of pyconsul_agent, ms", imported)
note("imports of the first agent, ms", imported_all)
from pyconsul_agent.sync import Agent, Cluster
note("first agent, ms", lambda: started(Agent()))
before = resident_mib()
agents = [started(Agent()) for _ in range(20)]
found["memory per extra agent, MiB"] = [(resident_mib() - before) / 20]
for agent in agents:
    agent.stop()
note("next agent, ms", lambda: started(Agent()), 20)
note("cluster of three, ms", lambda: started(Cluster(3)), 5)
print(json.dumps(found))
"""
TESTS = """
import pytest

@pytest.mark.parametrize("number", range(200))
def test_fresh(consul, number):
    assert consul.kv.put("key", "value", cas=0)
"""
CLIENTS = """
import statistics, time
import consul
from pyconsul_agent import sync

with sync.Agent() as agent, sync.Consul(agent.url) as ours:
    agent.service("web", port=80)
    clients = {"ours": ours, "py-consul": (theirs := consul.Consul(*agent.http))}
    cases = {
        "kv.put": [lambda client=client: client.kv.put("key", "value") for client in clients.values()],
        "kv.get": [lambda client=client: client.kv.get("key") for client in clients.values()],
        "instances": [lambda: ours.instances("web"), lambda: theirs.health.service("web", passing=True)],
    }

    def rate(call):
        began = time.perf_counter()
        for _ in range(200):
            call()
        return 200 / (time.perf_counter() - began)

    for name, calls in cases.items():
        own, other = map(statistics.median, zip(*([rate(call) for call in calls] for _ in range(3))))
        print(f"embed, sync.Consul {name}: {own:.0f} a second (goal: at least py-consul's {other:.0f})")
"""
GOALS = {
    "import of pyconsul_agent": 50, "first agent": 100, "next agent": 30, "cluster of three": 300,
    "memory per extra agent": 15, "pytest with 200 fresh agents": 20,
}  # fmt: skip


def pytest_run() -> list[float]:
    """Return the wall-clock and CPU seconds of a whole pytest run, including Python's startup and imports."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pyconsul_agent.pytest_plugin"]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "test_fresh.py").write_text(TESTS)
        started_at, before = time.perf_counter(), sum(os.times()[2:4])
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        assert "200 passed" in done.stdout, done.stdout + done.stderr
        return [time.perf_counter() - started_at, sum(os.times()[2:4]) - before]


def compare_clients() -> None:
    """Print the request rates of `sync.Consul` and py-consul, which take turns against one in-process agent."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder, "py-consul"], check=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CONSUL_")}
        subprocess.run([sys.executable, "-c", CLIENTS], cwd=ROOT, env={**environment, "PYTHONPATH": folder}, check=True)


def main(arguments: list[str]) -> int:
    """Run the benchmark and print the medians."""
    args = parser(__doc__, rounds=5, seconds=0).parse_args(arguments)
    compile_python(sys.executable, ROOT)
    rounds: list[dict[str, list[float]]] = []
    for _ in range(args.rounds):
        done = subprocess.run([sys.executable, "-c", ROUND], cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        rounds.append({**json.loads(done.stdout), "pytest with 200 fresh agents, s": pytest_run()})
    for name in rounds[0]:
        wall, *processor = (
            statistics.median(values) for values in zip(*(timings[name] for timings in rounds), strict=True)
        )
        subject, _, unit = name.rpartition(", ")
        of_processor = f", {processor[0]:.1f} of it CPU time" if processor else ""
        goal = f" (goal: at most {GOALS[subject]})" if subject in GOALS else ""
        print(f"embed, {subject}: {wall:.1f} {unit}{of_processor}{goal}", flush=True)
    compare_clients()
    return 0
