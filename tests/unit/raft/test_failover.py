"""How long writes pause when a leader dies, and that a stall is no death. Virtual time."""

import asyncio
import random

import pytest

from pyconsul_agent.errors import DialError, DialRefused
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.types import Request
from pyconsul_agent.structs.raft import RequestVoteRequest
from tests.support.loops import run_sim
from tests.support.raft_cluster import simulate
from tests.unit.runtime.raft_peers_support import LEADER, Dying, Events, make_peers


def measure_outages(config, *, rounds, count=3, seed=1):
    """Seconds from each kill of a leader to the next write; every other time one follower lacks the last entry."""
    times, draw = [], random.Random(seed)

    async def scenario(cluster):
        loop = asyncio.get_running_loop()
        await cluster.boot()
        for number in range(rounds):
            await asyncio.sleep(0.3 + draw.random() / 10)
            leader = await cluster.leader()
            if number % 2:
                lagging_follower = draw.choice([member for member in cluster.alive() if member is not leader])
                send = leader.node._peers.send
                leader.node._peers.send = lambda request, to=lagging_follower.id, send=send: (
                    request.to.id == to or send(request)
                )
                await cluster.write(b"last")
            started_at = loop.time()
            leader.kill()
            await cluster.write(b"next")
            times.append(loop.time() - started_at)
            leader.process.start()
            await asyncio.sleep(0.1)
            await cluster.level()

    simulate(scenario, seed, clean=False, count=count, config=config)
    return times


@pytest.mark.parametrize(("multiplier", "count"), [(1, 3), (5, 3), (10, 5)])
def test_writes_resume_within_200ms_of_leader_kill(multiplier, count):
    assert max(measure_outages(RaftConfig.scaled(multiplier), rounds=8, count=count)) < 0.2


def test_failover_without_pre_vote_takes_under_250ms():
    assert max(measure_outages(replace(RaftConfig.scaled(5), pre_vote=False), rounds=8)) < 0.25


@pytest.mark.parametrize("who", ["leader", "followers", "all"])
def test_one_second_stall_causes_no_election(who):
    async def scenario(cluster):
        leader = await cluster.boot()
        term = leader.node.term
        for _ in range(10):
            await asyncio.sleep(0.3)
            for member in cluster.alive():
                if who == "all" or (member is leader) == (who == "leader"):
                    member.process.stall(1.0)
            await asyncio.sleep(1.05)
        assert leader.events == [(True, term)]
        assert {member.node.term for member in cluster.alive()} == {term}

    simulate(scenario, clean=False, count=3, config=RaftConfig.scaled(1))


@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("leavers", [(2,), (3,), (2, 3)])
def test_leaving_server_is_elected_only_as_last_resort(fault, leavers):
    async def scenario(cluster):
        leader = await cluster.boot()
        assert leader is cluster[1]
        await cluster.write(b"x")
        await cluster.level()
        for number in leavers:
            cluster[number].node.leave()
        getattr(leader.process, fault)()
        successor = await cluster.leader(without=[leader], within_s=1 if fault == "kill" else 4)
        assert successor.number not in leavers or len(leavers) == 2
        leader.kill()

    simulate(scenario, clean=False, count=3)


def test_lost_syn_does_not_delay_failure_detection():
    class Deaf(Dying):
        async def open(self, protocol, host, port, *, timeout_s):
            self.dials += 1
            if self.dials > 1:
                raise DialRefused("refused")
            await asyncio.sleep(timeout_s)
            raise DialError("i/o timeout")

    async def scene(world):
        events = Events()
        peers = make_peers(Deaf(accepted=0), events)
        peers.on_disconnected(LEADER)
        await asyncio.sleep(0.11)
        assert events.refusals == ["n1"]
        await peers.close()

    run_sim(1, scene)


def test_vote_request_ignores_old_backoff():
    async def scene(world):
        host = Dying(accepted=0)
        peers = make_peers(host, Events())
        for sequence in range(1, 9):
            peers.send(Request(sequence, LEADER, RequestVoteRequest()))
            await asyncio.sleep(0.001)
            assert host.dials == sequence
            await asyncio.sleep(1)
        await peers.close()

    run_sim(1, scene)
