"""Client library scenarios. A driver program exercises each library and prints one line of JSON per step."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping, Sequence

from conformance.clients.installs import HERE, node_client, python_client
from conformance.clients.scenario import Scenario
from tests.support.agents import serf_health
from tests.support.processes import HTTP_PORT, ROOT
from tests.support.programs import program
from tests.support.waiting import wait_for_value

DRIVE_TIMEOUT_S = 280


def count_reports(
    scenario: Scenario, command: Sequence[str], timeout_s: float, env: Mapping[str, str] | None = None
) -> None:
    """Run a driver program and tally the steps that it reports."""
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=timeout_s, stdin=subprocess.DEVNULL, cwd=ROOT, env=env
    )
    for line in done.stdout.splitlines():
        report = json.loads(line)
        assert report["good"], (report["step"], report["detail"])
    assert done.returncode == 0, ("its program reached its end", done.stderr[-1500:])


def drive(scenario: Scenario, address: str, *command: str) -> None:
    """Run a driver program against its own server."""
    with scenario.agent(address, "-node-meta=rack:r1") as agent:
        wait_for_value(lambda: serf_health(agent, scenario.name), "passing", "its node can have sessions")
        count_reports(scenario, [*command, address, str(HTTP_PORT), scenario.name], DRIVE_TIMEOUT_S)


def py_consul(scenario: Scenario) -> None:
    """Test py-consul, the currently maintained Python client."""
    drive(scenario, "127.0.21.1", python_client("py-consul"), str(HERE / "drive_python.py"))


def python_consul(scenario: Scenario) -> None:
    """Test python-consul, the predecessor of py-consul that many programs still use."""
    drive(scenario, "127.0.21.2", python_client("python-consul"), str(HERE / "drive_python.py"))


def npm_consul(scenario: Scenario) -> None:
    """Test the Node.js client."""
    folder = node_client()
    drive(scenario, "127.0.21.3", program("node"), str(HERE / "drive_npm.js"), str(folder))
