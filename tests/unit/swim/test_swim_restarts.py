"""What a member logs about a peer that announced a restart."""

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.swim.config import LAN
from pyconsul_agent.swim.effects import LogLevel, LogLine
from tests.unit.swim.swim_world import Upper, World


@pytest.mark.parametrize(("is_announced", "level"), [(True, LogLevel.DEBUG), (False, LogLevel.ERROR)])
def test_failed_push_pull_is_an_error_unless_the_peer_restarts(monkeypatch, is_announced, level):
    monkeypatch.setattr(Upper, "is_restarting", lambda self, meta: is_announced)
    world = World(config=replace(LAN, push_pull_interval_s=0.1))
    observer, peer = world.cluster(2)
    world.stop(peer)
    world.run(2)
    assert {line.level for line in observer.of(LogLine) if line.message == "Push/pull failed"} == {level}
