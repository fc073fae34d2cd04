"""A server leaves whatever becomes of its leadership meanwhile."""

import asyncio
from types import SimpleNamespace

import pytest

from pyconsul_agent.errors import LeadershipLost, NoSuccessor, NotLeader, RaftError
from pyconsul_agent.server.calls.write_gate import WriteGate
from pyconsul_agent.server.membership.departure import REMOVAL_GRACE_S, GracefulLeave
from pyconsul_agent.structs.raft import Configuration, Server, Suffrage
from tests.support.loops import run_sim
from tests.support.raft_cluster import Recorder

DRAIN_S = 2.0


class Consensus:
    """Leader of `voters`; `transfer` and `removal` are raised by those calls."""

    def __init__(self, voters, *, is_leader=True, transfer=None, removal=None, reigns_on=False):
        self.servers = [Server(suffrage=int(Suffrage.VOTER), id=f"id-{n}", address=f"10.0.0.{n}:8300") for n in voters]
        self.is_leader = is_leader
        self.transfer = transfer
        self.removal = removal
        self.reigns_on = reigns_on
        self.asked = []

    def leave(self):
        self.leaving = True

    def configuration(self):
        return Configuration(servers=tuple(self.servers)), 1

    async def transfer_leadership(self):
        self.asked.append("transfer")
        self.is_leader = self.reigns_on
        if self.transfer is not None:
            raise self.transfer

    async def remove_server(self, id):
        self.asked.append(f"remove {id}")
        if self.removal is not None:
            raise self.removal
        self.servers = [server for server in self.servers if server.id != id]


class Pool:
    def __init__(self, steps, name, *, alone=False, takes_s=0.0):
        self.steps, self.name, self.alone, self.takes_s = steps, name, alone, takes_s

    async def begin_leave(self):
        self.steps.append(f"begin {self.name}")
        await asyncio.sleep(self.takes_s)
        return not self.alone

    async def finish_leave(self):
        self.steps.append(f"finish {self.name}")


def leave(consensus, log=None, pools=lambda steps: (Pool(steps, "wan"), Pool(steps, "lan"))):
    """(steps, seconds) of a whole leave."""
    steps = []

    async def release_callers():
        steps.append("release callers")

    async def main(world):
        loop = asyncio.get_running_loop()
        identity = {"node_id": "id-1", "address": "10.0.0.1:8300"}
        departure = GracefulLeave(
            consensus, WriteGate(), SimpleNamespace(monotonic=loop.time), log or Recorder(), **identity, drain_s=DRAIN_S
        )
        started_at = loop.time()
        await departure.run(pools(steps), release_callers)
        return round(loop.time() - started_at, 1)

    return steps, run_sim(1, main)


def test_leave_order_is_transfer_then_gossip_then_removal():
    consensus = Consensus([1, 2, 3])
    steps, seconds = leave(consensus)
    assert consensus.asked == ["transfer"]
    assert steps == ["release callers", "begin wan", "begin lan", "finish wan", "finish lan"]
    assert seconds >= REMOVAL_GRACE_S, "nobody removed it"


@pytest.mark.parametrize("failure", [RaftError("leadership transfer timeout"), LeadershipLost(), NotLeader()])
def test_leader_removes_itself_if_transfer_fails(failure):
    consensus = Consensus([1, 2], transfer=failure, reigns_on=True)
    _, seconds = leave(consensus)
    assert consensus.asked == ["transfer", "remove id-1"]
    assert seconds == DRAIN_S


@pytest.mark.parametrize("failure", [RaftError("no"), NotLeader()])
def test_leave_completes_when_deposed(failure):
    consensus = Consensus([1, 2], transfer=LeadershipLost(), removal=failure)
    log = Recorder()
    steps, _ = leave(consensus, log)
    assert steps[:3] == ["release callers", "begin wan", "begin lan"]
    assert any(str(failure) in str(line) for line in log.lines), "the operator reads why"


def test_leave_finishes_within_docker_stop_timeout():
    """Nobody hears that we go and nobody removes us: the word in each pool takes its whole time."""
    _, seconds = leave(
        Consensus([1, 2, 3]), pools=lambda steps: [Pool(steps, name, takes_s=5.0) for name in ("wan", "lan")]
    )
    assert seconds <= 8.1


def test_leader_keeps_cluster_when_all_successors_leave():
    consensus = Consensus([1, 2], transfer=NoSuccessor("leaving"), reigns_on=True)
    leave(consensus)
    assert consensus.leaving
    assert consensus.asked == ["transfer"]


def test_server_elected_while_leaving_transfers_leadership():
    consensus = Consensus([1, 2, 3], is_leader=False)

    def pools(steps):
        asyncio.get_running_loop().call_later(1, setattr, consensus, "is_leader", True)
        return [Pool(steps, "lan")]

    leave(consensus, pools=pools)
    assert consensus.asked == ["transfer"]


def test_single_server_skips_transfer():
    consensus = Consensus([1])
    _, seconds = leave(consensus)
    assert consensus.asked == []
    assert seconds == DRAIN_S


def test_already_left_pool_is_skipped():
    steps, _ = leave(Consensus([1]), pools=lambda steps: (Pool(steps, "lan", alone=True),))
    assert steps == ["release callers", "begin lan"]
