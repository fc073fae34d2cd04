"""What test_core.py shares with other tests."""

import random

from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.types import CompletedWork, Reply, Request, Role
from pyconsul_agent.sim.raft.invariants import Disk, HashStateMachine
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    Configuration,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    LogEntry,
    RequestVoteRequest,
    RequestVoteResponse,
    Server,
)
from pyconsul_agent.wire import msgpack

SERVERS = tuple(Server(id=f"n{i}", address=f"10.0.0.{i}:8300") for i in (1, 2, 3))
CONFIGURATION = Configuration(servers=SERVERS)
CONFIG = RaftConfig(fast_bootstrap=False, pre_vote=False)
L = b"10.0.0.2:8300"


class RaftHarness:
    """Server n1 with an instant disk; `sent` holds what left."""

    def __init__(self, configuration=CONFIGURATION, config=CONFIG, disk=None):
        self.disk = disk or Disk()
        self.now = 50.0
        self.raft = Raft(config, SERVERS[0], self.disk.initial(), self.disk, random.Random(1), self.now)
        self.sent, self.answers, self.applied, self.events, self.readies = [], {}, [], [], []
        if configuration is not None and not disk:
            self.raft.bootstrap(configuration, self.now)
        self.pump()
        self.sent.clear()

    def pump(self, installed=True):
        while (ready := self.raft.ready(self.now)) is not None:
            self.readies.append(ready)
            self.sent += ready.before_sync
            self.applied += ready.committed
            self.answers.update({answer.ticket: answer for answer in ready.answers})
            self.events += [event.name for event in ready.events]
            if ready.must_sync:
                done = CompletedWork(
                    installed=installed if ready.install else None, install_error="failed to restore snapshot x"
                )
                if not ready.install or installed:
                    self.disk.store(ready, HashStateMachine(9))
                self.sent += ready.after_sync
                reverted_state = self.disk.initial() if ready.revert else None
                done = CompletedWork(self.disk.last, done.installed, done.install_error, "snap", reverted_state)
                self.raft.advance(done, self.now)

    def ask(self, request, **options):
        self.raft.receive(7, request, self.now)
        self.pump(**options)
        replies = [effect for effect in self.sent if isinstance(effect, Reply)]
        self.sent.clear()
        assert len(replies) == 1
        return replies[0].message if not replies[0].error else replies[0]

    def lead(self):
        self.raft.expire(self.now)
        self.raft.tick(self.now)
        self.pump()
        request = next(effect for effect in self.sent if isinstance(effect.message, RequestVoteRequest))
        self.raft.received_reply(request.sequence, RequestVoteResponse(term=self.raft.term, granted=True), self.now)
        self.pump()
        return self

    def lead_alone(self):
        """Let the timer run out; nobody else votes."""
        self.now = self.raft.deadline
        self.raft.tick(self.now)
        self.pump()
        assert self.raft.role is Role.LEADER
        return self

    def follow_up(self):
        """n2 accepts all that it was sent, until nothing is left."""
        while requests := [e for e in self.sent if isinstance(e, Request) and e.to.id == "n2"]:
            self.sent.clear()
            for effect in requests:
                snapshot = isinstance(effect.message, InstallSnapshotRequest)
                form = InstallSnapshotResponse if snapshot else AppendEntriesResponse
                answer = form(term=self.raft.term, success=True)
                self.raft.received_reply(effect.sequence, answer, self.now)
            self.pump()
        return self


def vote(term, index=1, last_term=1, candidate=L, **fields):
    return RequestVoteRequest(
        protocol_version=3, term=term, candidate=candidate, last_log_index=index, last_log_term=last_term, **fields
    )


def append(term, previous=(0, 0), entries=(), commit=0, leader=L, **fields):
    return AppendEntriesRequest(
        protocol_version=3,
        term=term,
        leader=leader,
        prev_log_entry=previous[0],
        prev_log_term=previous[1],
        entries=tuple(LogEntry(index=i, term=t, data=b"x") for i, t in entries),
        leader_commit_index=commit,
        **fields,
    )


def snapshot(index, term=2, version=1, sender=3, unproven=False):
    return InstallSnapshotRequest(
        protocol_version=3,
        snapshot_version=version,
        term=sender,
        unproven=unproven,
        leader=L,
        last_log_index=index,
        last_log_term=term,
        configuration=msgpack.encode(CONFIGURATION),
        configuration_index=1,
    )
