"""Agents answer HTTP as the recorded Consul did, with shortcuts and without."""

import pytest

from conformance.http.replay import differences, names
from conformance.http.stages import Processes, Simulation
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.env import shortcuts
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE

RUN_PROGRAMS = ("agent/script-checks",)
TIMED_SCENARIOS = (
    "acl/client-agent", "acl/down-policy", "acl/replication", "acl/token-expiry", "acl/legacy",
    "agent/service-blocking", "connect/leaf-blocking", "kv/blocking-key", "kv/blocking-prefix", "kv/locks",
    "session/ttl",
)  # fmt: skip
"""They wait in real time, or their answers change when a step comes a second late."""
BOTH_PATHS = pytest.mark.parametrize(
    "switch", [pytest.param("1", id="shortcuts"), pytest.param("0", id="general", marks=pytest.mark.gate)]
)


def with_processes(name, switch):
    """The ci tier has the scenarios that a busy machine cannot spoil, and all that run programs."""
    is_in_ci = name in RUN_PROGRAMS or (switch == "1" and name not in TIMED_SCENARIOS)
    path = "shortcuts" if switch == "1" else "general"
    marks = [pytest.mark.process if is_in_ci else pytest.mark.long]
    if name in RUN_PROGRAMS:  # the simulation cannot replay these
        marks.append(pytest.mark.gate)
    return pytest.param(name, switch, marks=marks, id=f"{name}-{path}")


@BOTH_PATHS
@pytest.mark.parametrize("name", [name for name in names() if name not in RUN_PROGRAMS])
def test_simulated_agent_responses_match_recording(name, switch):
    assert differences(name, Simulation({shortcuts.ENV_VAR: switch})) == []


@pytest.mark.parametrize(("name", "switch"), [with_processes(name, switch) for name in names() for switch in "10"])
def test_agent_process_responses_match_recording(name, switch, monkeypatch):
    monkeypatch.setenv(PRESENT_VERSION_VARIABLE, RECORDED_VERSION)
    monkeypatch.setenv(shortcuts.ENV_VAR, switch)
    assert differences(name, Processes()) == []
