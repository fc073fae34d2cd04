"""The inequality between a lock's holder and its rival, and the warning about settings that break it."""

import pytest

from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.config.validate import lock_deadlines
from pyconsul_agent.lock_deadlines import RAFT_JITTER_FRACTION, LockDeadlines
from pyconsul_agent.raft.config import RaftConfig
from tests.support.memory_files import MemoryFiles


def options_of(*, dev=False, **flags):
    sources = Sources(flags={"data_dir": "/data", "bind_addr": "127.0.0.1", **flags}, dev_mode=dev)
    return configure(sources, files=MemoryFiles(), interfaces=[], hostname="host")


def test_defaults_give_the_times_in_the_manual():
    deadlines = lock_deadlines(options_of())
    assert deadlines == LockDeadlines()
    assert (deadlines.holder_stops_s, deadlines.rival_starts_s) == (17.25, 19)


@pytest.mark.parametrize("multiplier", range(1, 11))
def test_leader_silence_follows_rafts_timeouts(multiplier):
    raft = RaftConfig.scaled(multiplier)
    silence_s = LockDeadlines(raft_multiplier=multiplier).leader_silence_s
    assert raft.leader_lease_timeout_s < silence_s == raft.heartbeat_timeout_s * (1 + RAFT_JITTER_FRACTION)


@pytest.mark.parametrize("flags", [{}, {"dev": True}, {"performance": {"raft_multiplier": 1}}])
def test_usual_settings_get_no_warning(flags):
    assert options_of(**flags).warnings == ()


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ({"performance": {"raft_multiplier": 10}}, "LockDelay of at least 20s"),
        ({"performance": {"rpc_hold_timeout": "30s"}}, "LockDelay of at least 37s"),
        ({"gossip_lan": {"suspicion_mult": 2}}, "LockDelay of at least 16s"),
        ({"gossip_lan": {"probe_interval": "500ms"}, "performance": {"raft_multiplier": 8}}, "at least 19s"),
        ({"performance": {"rpc_hold_timeout": "2m"}}, "LockDelay would be 127s, but 60s is the limit"),
    ],
)
def test_unsafe_settings_get_one_warning_with_the_safe_delay(flags, advice):
    (warning,) = options_of(**flags).warnings
    assert advice in warning
