"""Agents answer DNS as the recorded Consul did, with shortcuts and without."""

import json
import shlex

import pytest

from conformance.dns.replay import CASES, Case
from conformance.dns.replies import with_intended_replies
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.env import shortcuts
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE
from tests.support.processes import OURS
from tests.support.tiers import in_full


@pytest.mark.gate
@pytest.mark.process
@pytest.mark.parametrize("switch", [pytest.param("1", id="shortcuts"), in_full("0", id="general")])
@pytest.mark.parametrize("name", sorted(path.stem for path in CASES.glob("*.json")))
def test_dns_responses_match_recording(name, switch, monkeypatch):
    monkeypatch.setenv(PRESENT_VERSION_VARIABLE, RECORDED_VERSION)
    monkeypatch.setenv(shortcuts.ENV_VAR, switch)
    recording = json.loads((CASES / f"{name}.json").read_text())
    assert Case(with_intended_replies(name, recording), shlex.join(OURS)).run() == []
