"""When a leader hands over because of its commits, its disk or its port, decided from measurements alone."""

from types import SimpleNamespace

import pytest

from pyconsul_agent.raft import handover
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.state import LeaderHealth
from pyconsul_agent.structs.raft import LogState

STEP_S = 0.05


@pytest.fixture
def leader(monkeypatch):
    """Return the parts of a leader's state that the rules read. `handovers` lists the times of the transfers."""
    servers = [SimpleNamespace(id=name) for name in "abc"]
    state = SimpleNamespace(
        config=RaftConfig(),
        leader_health=LeaderHealth(),
        me=servers[0],
        current_voters=lambda: servers,
        peers={
            server.id: SimpleNamespace(
                server=server,
                cannot_connect=False,
                match=0,
                last_log=0,
                snapshot_sequence=0,
                snapshot_refusals=0,
                snapshot_refused_at=0.0,
                log_state=LogState.COMPLETE,
            )
            for server in servers[1:]
        },
        log=SimpleNamespace(stable=0, last=0),
        released=0,
        commit_index=0,
        committed=0,
        unproven=0,
        stalls=0,
        stalled_at=float("-inf"),
        transfer=None,
        restoring=False,
        event=lambda name, reason: None,
        handovers=[],
        silent=set(),
        now=0.0,
    )
    monkeypatch.setattr(handover.transfer, "start", lambda state, target, now: state.handovers.append(now))
    monkeypatch.setattr(
        handover.replication, "is_following", lambda state, server_id, now: server_id not in state.silent
    )
    return state


def write(leader, *, own_s, quorum_s):
    """Append an entry that is durable here after `own_s`, and on a quorum of the others after `quorum_s`."""
    leader.released += 1
    for step in range(round(max(own_s, quorum_s) / STEP_S) + 1):
        if step * STEP_S >= own_s:
            leader.log.stable = leader.released
        if step * STEP_S >= quorum_s:
            leader.commit_index = leader.released
        handover.step(leader, leader.now)
        leader.now += STEP_S


@pytest.mark.parametrize(
    ("own_s", "quorum_s", "hands_over"),
    [
        pytest.param(2.0, 0.1, True, id="only this disk is slow"),
        pytest.param(2.0, 1.0, False, id="all disks are slow"),
        pytest.param(0.9, 0.1, False, id="slower than the others, but fast enough"),
        pytest.param(0.1, 2.0, False, id="only the others are slow"),
    ],
)
def test_leader_hands_over_only_if_its_disk_is_much_slower(leader, own_s, quorum_s, hands_over):
    for _ in range(10):
        write(leader, own_s=own_s, quorum_s=quorum_s)
    assert bool(leader.handovers) == hands_over


def test_fast_write_resets_stall_detection(leader):
    for _ in range(5):
        write(leader, own_s=3.0, quorum_s=0.1)
        write(leader, own_s=0.1, quorum_s=0.1)
    assert leader.handovers == []


def complain(leader, *names):
    leader.leader_health.has_complaints = True
    for name in names:
        leader.peers[name].cannot_connect = True


@pytest.mark.parametrize(
    ("complaining", "silent", "hands_over"), [("bc", "", True), ("b", "", False), ("bc", "c", False)]
)
def test_leader_hands_over_only_if_live_quorum_reports_it_unreachable(leader, complaining, silent, hands_over):
    complain(leader, *complaining)
    leader.silent = set(silent)
    handover.step(leader, 0.0)
    assert bool(leader.handovers) == hands_over


@pytest.mark.parametrize("activity", ["transfer", "restoring"])
def test_no_handover_during_a_transfer_or_a_restore(leader, activity):
    complain(leader, "b", "c")
    setattr(leader, activity, True)
    handover.step(leader, 0.0)
    assert leader.handovers == []


def test_failed_handover_is_retried_after_a_pause(leader):
    complain(leader, "b", "c")
    pause_s = leader.config.election_timeout_s + handover.RETRY_S
    for now in (0.0, pause_s - 0.1, pause_s):
        handover.step(leader, now)
    assert leader.handovers == [0.0, pause_s]


def stall(leader, seconds):
    """Let an entry wait for its commit."""
    leader.log.last += 1
    for _ in range(seconds):
        handover.step(leader, leader.now)
        leader.now += 1


def test_stalled_leader_retries_handover_with_exponential_backoff(leader):
    stall(leader, 1200)
    assert leader.handovers == [8, 24, 56, 120, 248, 504, 804, 1104]


def test_slow_commits_cause_no_handover(leader):
    leader.log.last = 100
    for _ in range(10):
        stall(leader, 7)
        leader.committed += 1
    assert leader.handovers == []


def test_stalled_leader_stays_if_no_successor_is_electable(leader):
    leader.silent = {"c"}
    stall(leader, 400)
    leader.silent, leader.peers["c"].log_state = set(), LogState.LOST
    stall(leader, 400)
    leader.peers["c"].log_state = LogState.COMPLETE
    stall(leader, 5)
    assert leader.handovers == []


@pytest.mark.parametrize("work", ["last_log", "snapshot_sequence"])
def test_stalled_leader_delays_handover_to_maximum_while_follower_is_busy(leader, work):
    setattr(leader.peers["b"], work, 1)
    stall(leader, 400)
    assert leader.handovers == [handover.PATIENCE_S_MAX]


@pytest.mark.parametrize(
    ("refusals", "refused_at", "after_s"), [((3, 3), 8, 8), ((3, 3), 7.9, 300), ((3, 2), 8, 300), ((9, 0), 8, 300)]
)
def test_a_restore_is_given_up_early_only_if_a_quorum_keeps_refusing_it(leader, refusals, refused_at, after_s):
    leader.unproven = 1
    for peer, count in zip(leader.peers.values(), refusals, strict=True):
        peer.snapshot_sequence, peer.snapshot_refusals, peer.snapshot_refused_at = 1, count, refused_at
    stall(leader, 301)
    assert leader.handovers[0] == after_s
