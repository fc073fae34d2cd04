"""Agents answer HTTP as the recorded Consuls did, with shortcuts and without."""

import pytest

from conformance.http.replay import FOLDERS, differences, names
from conformance.http.stages import Processes, Simulation
from pyconsul_agent.env import shortcuts
from pyconsul_agent.version import CONSUL_VERSION, PRESENT_VERSION_VARIABLE

RECORDINGS = [(version, name) for version in FOLDERS for name in names(version)]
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


def with_processes(version, name, switch):
    """The ci tier has the default version's scenarios that a busy machine cannot spoil, and all that run programs."""
    is_in_ci = name in RUN_PROGRAMS or (version == CONSUL_VERSION and switch == "1" and name not in TIMED_SCENARIOS)
    path = "shortcuts" if switch == "1" else "general"
    marks = [pytest.mark.process if is_in_ci else pytest.mark.long]
    if name in RUN_PROGRAMS:  # the simulation cannot replay these
        marks.append(pytest.mark.gate)
    return pytest.param(version, name, switch, marks=marks, id=f"{version}-{name}-{path}")


@BOTH_PATHS
@pytest.mark.parametrize(
    ("version", "name"), [recording for recording in RECORDINGS if recording[1] not in RUN_PROGRAMS]
)
def test_simulated_agent_responses_match_recording(version, name, switch):
    assert differences(version, name, Simulation(version, {shortcuts.ENV_VAR: switch})) == []


@pytest.mark.parametrize(
    ("version", "name", "switch"), [with_processes(*recording, switch) for recording in RECORDINGS for switch in "10"]
)
def test_agent_process_responses_match_recording(version, name, switch, monkeypatch):
    monkeypatch.setenv(PRESENT_VERSION_VARIABLE, version)
    monkeypatch.setenv(shortcuts.ENV_VAR, switch)
    assert differences(version, name, Processes()) == []
