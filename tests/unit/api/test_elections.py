"""Elections, for threads and for asyncio."""

import asyncio
import queue
import signal
import subprocess
import sys
import threading
import time

import pytest

from pyconsul_agent import Consul, ConsulError, LockConflict, LockTimeout, sync
from pyconsul_agent.api import jobs
from pyconsul_agent.api.caller import BlockingCaller, run_blocking
from pyconsul_agent.api.locking import elections, holds
from pyconsul_agent.api.locking.election_holds import NO_LOCK_DELAY_S, ElectionHold
from pyconsul_agent.api.locking.holds import LockSettings
from pyconsul_agent.api.locking.lock_queue import QueuePlace
from tests.support.waiting import PATIENCE_S, wait_for

KEY = "service/jobs/leader"


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(elections, "POLL_S", 0.005)
    monkeypatch.setattr(elections, "RETRY_S", 0.01)
    monkeypatch.setattr(holds, "RETRY_DELAY_S", 0.01)


@pytest.fixture
def client(consul):
    with sync.Consul(consul.url) as client:
        yield client


def test_next_election_waits_for_on_lost(client):
    def stop_working():
        observations.append((first.is_leader, client.leader("jobs")))

    observations = []
    first = client.election("jobs", "a", on_lost=stop_working).__enter__()
    assert first.wait_elected(PATIENCE_S)
    token = first.fencing_token
    with client.election("jobs", "b") as second:
        assert not second.wait_elected(0.05) and second.fencing_token == 0
        first.__exit__()
        assert second.wait_elected(PATIENCE_S) and second.fencing_token > token
    assert observations == [(False, "a")]
    assert (client.leader("jobs"), client.sessions.all()) == (None, [])


def test_leader_is_reelected_without_delay_after_session_loss(client):
    events = queue.SimpleQueue()
    with client.election("jobs", ttl=60, on_elected=lambda: events.put("elected"), on_lost=lambda: events.put("lost")):
        assert events.get(timeout=PATIENCE_S) == "elected"
        client.sessions.destroy(client.kv.entry(KEY).session)
        assert [events.get(timeout=30) for _ in range(2)] == ["lost", "elected"]


class FakeClockCaller(BlockingCaller):
    time = 0.0

    def now(self):
        return self.time


def try_once(caller, hold):
    return run_blocking(hold._attempt(QueuePlace(caller, hold.key), 0)) is None


def test_candidates_wait_for_lock_delay(consul):
    caller = FakeClockCaller(consul)
    old, new = (
        ElectionHold(caller, KEY, b"", LockSettings("old", ttl_s=40)),
        ElectionHold(caller, KEY, b"", LockSettings("new")),
    )
    run_blocking(old.acquire())
    caller.time = 100
    consul.client.sessions.destroy(old.session)
    for caller.time in (100, 139.9):
        assert not try_once(caller, new)
    caller.time = 140
    assert try_once(caller, new)


def test_acquire_fails_if_leadership_changed_since_read(consul):
    caller = FakeClockCaller(consul)
    slow, fast = (ElectionHold(caller, KEY, b"", LockSettings(name)) for name in ("slow", "quick"))
    run_blocking(slow._open())
    run_blocking(fast.acquire())
    consul.client.sessions.destroy(fast.session)
    time.sleep(2 * NO_LOCK_DELAY_S)  # until then, the server refuses the lock even without the index check
    run_blocking(slow._try_acquire([]))
    assert not consul.kv.entry(KEY).session


def test_election_and_lock_on_same_key_exclude_each_other(client):
    lock = client.leading("jobs", "old", interrupt=False)
    lock.acquire()
    with client.election("jobs", "new") as election:
        assert not election.wait_elected(0.05)
        lock.release()
        assert election.wait_elected(PATIENCE_S)
        with pytest.raises(LockConflict):
            lock.acquire()
    with lock, pytest.raises(LockTimeout):
        client.leading("jobs", "other", timeout=0, interrupt=False).acquire()


def test_stopped_candidate_destroys_session(client):
    with client.election("jobs") as leader:
        assert leader.wait_elected(PATIENCE_S)
        with client.election("jobs") as candidate:
            wait_for(lambda: candidate._hold.session, "its session")
        assert len(client.sessions.all()) == 1
        with pytest.raises(ConsulError, match="not running"):
            candidate.wait_elected()


def test_leader_steps_down_when_on_elected_fails(client, caplog):
    has_lost = threading.Event()
    with client.election("jobs", on_elected=lambda: 1 / 0, on_lost=has_lost.set):
        assert has_lost.wait(PATIENCE_S)
    assert "the on_elected callback for election service/jobs/leader failed" in caplog.messages


def test_conflicting_key_is_logged_once_and_removable(client, caplog):
    client.kv.put(KEY, "precious")
    with client.election("jobs") as election:
        wait_for(lambda: caplog.messages, "the error")
        assert not election.wait_elected(0.1) and client.kv.get(KEY) == "precious"
        client.kv.delete(KEY)
        assert election.wait_elected(PATIENCE_S)
    assert len(caplog.messages) == 1


def test_sync_election_rejects_async_callback(client):
    with pytest.raises(TypeError, match="plain function"):
        client.election("jobs", on_lost=asyncio.sleep)


async def test_async_election_waits_for_consul_and_awaits_callbacks(consul):
    async def note():
        await asyncio.sleep(0)
        leader_states.append(election.is_leader)

    leader_states = []
    await consul.kill()
    async with Consul(consul.url) as client:
        async with client.election("jobs", on_elected=note, on_lost=note) as election:
            await consul.restart()
            assert await election.wait_elected(PATIENCE_S) and not await election.wait_lost(0.02)
            async with client.election("jobs") as other:
                assert not await other.wait_elected(0.05)
        assert (leader_states, await client.sessions.all()) == ([True, False], [])


SIGTERM_SCRIPT = """
import signal, sys, time
from pyconsul_agent import sync
with sync.Consul(sys.argv[1]).election("jobs", on_lost=lambda: print("stopped", flush=True)) as election:
    election.wait_elected()
    signal.raise_signal(signal.SIGTERM)
    time.sleep(60)
"""


@pytest.mark.process
def test_leader_steps_down_on_sigterm(consul):
    done = subprocess.run(
        [sys.executable, "-c", SIGTERM_SCRIPT, consul.url], capture_output=True, text=True, timeout=60
    )
    assert (done.stdout, done.stderr, done.returncode) == ("stopped\n", "", -signal.SIGTERM)
    assert consul.kv.entry(KEY).flags == holds.LOCK_FLAGS


@pytest.mark.parametrize("removal", ["delete", "restore without the key", "restore of a released key"])
def test_candidate_waits_out_lease_when_leader_key_is_deleted_or_restored(consul, client, removal):
    caller = FakeClockCaller(consul)
    earlier, old, new = (ElectionHold(caller, KEY, b"", LockSettings(name)) for name in ("earlier", "old", "new"))
    run_blocking(new._open())
    if removal == "restore of a released key":
        run_blocking(earlier.acquire())
        run_blocking(earlier.release())
    snapshot = client.send("GET", "/v1/snapshot").body
    run_blocking(old.acquire())
    assert not try_once(caller, new)
    if removal == "delete":
        client.kv.delete(KEY)
    else:
        assert client.send("PUT", "/v1/snapshot", snapshot).status == 200
    for caller.time in (0, 14.9):
        assert not try_once(caller, new)
    caller.time = 15
    assert old.lost and try_once(caller, new) and new.fencing_token > old.fencing_token


def test_leader_steps_down_before_session_expiry(consul):
    caller = FakeClockCaller(consul)
    hold = ElectionHold(caller, KEY, b"", LockSettings("old"))
    run_blocking(hold.acquire())
    caller.time = 13.9
    run_blocking(hold._read_keys(caller, 0, PATIENCE_S))
    assert not hold.lost
    caller.time = 14
    assert "renewed" in hold.lost


def test_sys_exit_in_a_callback_does_not_end_the_campaign(client, caplog):
    terms = queue.SimpleQueue()
    with client.election("jobs", on_elected=lambda: sys.exit(terms.put("elected")), on_lost=sys.exit):
        assert [terms.get(timeout=PATIENCE_S) for _ in range(2)] == ["elected", "elected"]
    assert f"the on_lost callback for election {KEY} failed" in caplog.messages and client.leader("jobs") is None


def test_hung_on_elected_is_logged(client, caplog, monkeypatch):
    monkeypatch.setattr(jobs, "SLOW_CALLBACK_S", 0.01)
    may_return = threading.Event()
    with client.election("jobs", on_elected=lambda: may_return.wait(PATIENCE_S)):
        wait_for(lambda: "has not returned after" in caplog.text, "the warning")
        client.sessions.destroy(client.kv.entry(KEY).session)
        wait_for(lambda: "was lost, but on_elected is still running" in caplog.text, "the error")
        may_return.set()


async def test_cancellation_inside_on_lost_does_not_end_campaign(consul):
    async def stop_working():
        work = await work_tasks.get()
        work.cancel()
        await work

    def start_working():
        work_tasks.put_nowait(asyncio.create_task(asyncio.Event().wait()))
        tokens.put_nowait(election.fencing_token)

    work_tasks, tokens = asyncio.Queue(), asyncio.Queue()
    async with Consul(consul.url) as client, asyncio.timeout(PATIENCE_S):
        async with client.election("jobs", on_elected=start_working, on_lost=stop_working) as election:
            first = await tokens.get()
            await client.sessions.destroy((await client.kv.entry(KEY)).session)
            assert await tokens.get() > first
        assert await client.leader("jobs") is None


def test_sys_exit_in_task_exits_process_and_releases_key(consul, client):
    async def main():
        async with Consul(consul.url) as own_client, own_client.election("jobs", on_elected=sys.exit):
            await asyncio.sleep(PATIENCE_S)

    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert client.kv.entry(KEY).flags == holds.LOCK_FLAGS


@pytest.mark.parametrize("is_own_term", [False, True])
def test_restored_election_term_blocks_candidate_for_at_most_lock_delay(consul, client, is_own_term):
    caller = FakeClockCaller(consul)
    earlier = ElectionHold(caller, KEY, b"", LockSettings("earlier"))
    run_blocking(earlier.acquire())
    snapshot = client.send("GET", "/v1/snapshot").body
    run_blocking(earlier.release())
    old = ElectionHold(caller, KEY, b"", LockSettings("old"), earlier if is_own_term else None)
    run_blocking(old.acquire())
    assert client.send("PUT", "/v1/snapshot", snapshot).status == 200
    new = ElectionHold(caller, KEY, b"", LockSettings("new"), old)
    assert not try_once(caller, new)
    if not is_own_term:
        for caller.time in (0, 14.9):
            assert not try_once(caller, new)
        caller.time = 15
    assert try_once(caller, new) and new.fencing_token > old.fencing_token


SLOW_JOB = """
import signal, sys, time
from pyconsul_agent import sync
def finish_job():
    time.sleep({job_s})
    print("finished", flush=True)
with sync.Consul(sys.argv[1]).election("jobs", on_lost=finish_job, grace={grace_s}) as election:
    election.wait_elected()
    signal.raise_signal(signal.SIGTERM)
"""
BLOCKED_LOOP = """
import asyncio, signal, sys, time
from pyconsul_agent import Consul
async def main():
    async with Consul(sys.argv[1]) as consul, consul.leading("jobs", "me", grace=0.1):
        signal.raise_signal(signal.SIGTERM)
        time.sleep(4)
        print("finished", flush=True)
asyncio.run(main())
"""


@pytest.mark.process
@pytest.mark.parametrize(
    ("program", "output"),
    [
        (SLOW_JOB.format(job_s=4, grace_s=0.1), ""),
        (BLOCKED_LOOP, ""),
        (SLOW_JOB.format(job_s=5.5, grace_s=30), "finished\n"),
    ],
    ids=["job too slow", "event loop blocked", "longer than the default"],
)
def test_sigterm_releases_election_key_even_with_slow_job_or_blocked_loop(consul, program, output):
    done = subprocess.run([sys.executable, "-c", program, consul.url], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.returncode) == (output, -signal.SIGTERM), done.stderr
    entry = consul.kv.entry(KEY)
    assert (entry.flags, entry.session, consul.client.sessions.all()) == (holds.LOCK_FLAGS, "", [])


def _abandon(agent):
    """Leave the key as a leader does that has crashed. Its session expires after 30 s, and its lock delay is 15 s."""
    run_blocking(ElectionHold(BlockingCaller(agent), KEY, b"crashed", LockSettings("jobs")).acquire())


@pytest.mark.parametrize("over", ["network", "direct calls"])
@pytest.mark.gate
def test_advance_ends_the_lock_delay_but_not_early(consul, client, over):
    _abandon(consul)
    with (client if over == "network" else consul.client).election("jobs", "b") as candidate:
        consul.advance("40s")
        assert not client.kv.entry(KEY).session and not candidate.wait_elected(0.1)
        consul.advance("7s")
        assert candidate.wait_elected(3)


@pytest.mark.gate
@pytest.mark.consul_cluster(servers=1, clients=1)
def test_one_advance_of_a_cluster_covers_the_session_and_the_lock_delay(consul_cluster):
    _abandon(consul_cluster.leader)
    consul_cluster.advance("47s")
    with sync.Consul(consul_cluster.clients[0].url) as client, client.election("jobs", "b") as candidate:
        assert candidate.wait_elected(3)


@pytest.mark.gate
def test_time_skipped_earlier_or_at_another_agent_shortens_no_lock_delay(consul, client):
    consul.advance("20s")
    _abandon(consul)
    client.sessions.destroy(client.kv.entry(KEY).session)
    with sync.Agent() as other, client.election("jobs", "b") as candidate:
        other.advance("20s")
        assert not candidate.wait_elected(0.1)
