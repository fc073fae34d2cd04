"""Agents treat HTTPS, the server port and mixed settings of TLS as the recorded 1.10.11 did."""

import shlex

import pytest

from conformance.tls.replay import names, replay
from tests.support.processes import OURS

pytestmark = pytest.mark.process


@pytest.mark.gate
@pytest.mark.parametrize("name", names())
def test_tls_behavior_matches_recording(name, net):
    assert replay(name, f"{net}.1", shlex.join(OURS), shlex.join(OURS)) == []


@pytest.mark.usefixtures("presented_version")
@pytest.mark.parametrize("leader", ["ours", "real"])
@pytest.mark.parametrize("name", [name for name in names() if name.startswith("matrix/")])
def test_mixed_cluster_tls_behavior_matches_recording(name, leader, net, real):
    commands = map(shlex.join, (OURS, real) if leader == "ours" else (real, OURS))
    assert replay(name, f"{net}.1", *commands) == []
