"""Agents answer DNS as the recorded Consuls did, with shortcuts and without."""

import json
import shlex

import pytest

from conformance.dns.replay import CASES, LATER_CASES, LATER_VERSION, Case
from conformance.dns.replies import with_intended_replies
from pyconsul_agent.env import shortcuts
from pyconsul_agent.version import CONSUL_VERSION, PRESENT_VERSION_VARIABLE
from tests.support.processes import OURS
from tests.support.tiers import in_full

FOLDERS = {CONSUL_VERSION: CASES, LATER_VERSION: LATER_CASES}
LATER_IN_CI = ("addr-names", "domain-alt", "zone-apex")
RECORDINGS = [
    pytest.param(
        version,
        path.stem,
        marks=pytest.mark.process if version == CONSUL_VERSION or path.stem in LATER_IN_CI else pytest.mark.long,
    )
    for version, folder in FOLDERS.items()
    for path in sorted(folder.glob("*.json"))
]


@pytest.mark.gate
@pytest.mark.parametrize("switch", [pytest.param("1", id="shortcuts"), in_full("0", id="general")])
@pytest.mark.parametrize(("version", "name"), RECORDINGS)
def test_dns_responses_match_recording(version, name, switch, monkeypatch):
    monkeypatch.setenv(PRESENT_VERSION_VARIABLE, version)
    monkeypatch.setenv(shortcuts.ENV_VAR, switch)
    recording = json.loads((FOLDERS[version] / f"{name}.json").read_text())
    case = Case(
        with_intended_replies(name if version == CONSUL_VERSION else f"{version}/{name}", recording), shlex.join(OURS)
    )
    assert case.run() == []
