"""Runs Raft cores without agents on simulated disks and a lossy network, checking invariants after every step.

It uses a heap of (time, number, action) events instead of asyncio or real time, so the seed fully determines a run. The
invariants are I1 to I8 from docs/internals/reliability.md: one leader per term, log matching, leader completeness,
identical state machines, monotonic indexes, durable votes and terms, no acknowledgment before data is durable, and one
membership change at a time. It also checks that reads under a valid lease or after a successful `verify` never miss an
acknowledged write.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable

from pyconsul_agent.errors import NotLeader, RestoredWhileCommitting
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.types import (
    Change,
    CompletedWork,
    Outgoing,
    Reply,
    Request,
    Role,
    TicketResult,
)
from pyconsul_agent.sim.raft.invariants import HashStateMachine, InvariantChecker, Node, require
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    Configuration,
    EntryType,
    RaftResponse,
    Server,
    SnapshotMeta,
)


class FaultRates(Record, kw_only=True):
    """The fault and load rates for a run, per message or per second of virtual time."""

    loss: float = 0.02
    latency_s: float = 0.01
    sync_s: float = 0.01
    ordered: bool = True
    crashes: float = 0.4
    partitions: float = 0.4
    changes: float = 0.4
    transfers: float = 0.3
    snapshots: float = 0.5
    restores: float = 0.0
    suspicions: float = 0.5
    """The rate of reports that a peer is down, including false reports."""
    reads: float = 3.0
    writes: float = 20.0


DEFAULT_FAULT_RATES = FaultRates()


CLOCK_START_S = 100.0
FAULT_FREE_LATENCY_S = FAULT_FREE_SYNC_S = 0.02
"""The maximum network and disk latency after healing, well below the 150 ms leader lease timeout."""


class Simulation:
    """A cluster of `size` servers, of which the first `voters` are bootstrapped; the rest may be added."""

    CALL_TIMEOUT_S = 0.3

    def __init__(
        self,
        seed: int,
        *,
        size: int = 4,
        voters: int = 3,
        fault_rates: FaultRates = DEFAULT_FAULT_RATES,
        config: RaftConfig | None = None,
    ) -> None:
        self.rng = random.Random(seed)  # noqa: S311
        self.now = CLOCK_START_S
        self.fault_rates = fault_rates
        self.config = config or RaftConfig(
            heartbeat_timeout_s=0.3,
            election_timeout_s=0.3,
            leader_lease_timeout_s=0.15,
            trailing_logs=10,
            memory_entries_max=12,
            append_entries_max=8,
            inflight_requests_max=4,
            pre_vote=seed % 3 != 0,
        )
        self.checker = InvariantChecker()
        self.nodes = [Node(Server(id=f"n{i}", address=f"10.0.0.{i}:8300")) for i in range(1, size + 1)]
        self.by_id = {node.id: node for node in self.nodes}
        self.cut: set[frozenset[str]] = set()
        self.heap: list[tuple[float, int, Callable[[], None]]] = []
        self.counter = 0
        self.steps = 0
        self.acknowledged_writes = 0
        self.restores = 0
        self.arrivals: dict[tuple[str, str, bool], float] = {}
        self.faults_disabled = False
        configuration = Configuration(servers=tuple(node.server for node in self.nodes[:voters]))
        for node in self.nodes:
            node.start(self.config, random.Random(self.rng.random()), self.now)  # noqa: S311
            self.wake(node)
        for node in self.nodes[:voters]:
            self.at(self.rng.random() * 0.05, self._bootstrap_callback(node, configuration))

    @property
    def elapsed_s(self) -> float:
        """The virtual time since the simulation started, in seconds."""
        return self.now - CLOCK_START_S

    # -- time ---------------------------------------------------------------------------------------------------
    def at(self, delay: float, action: Callable[[], None]) -> None:
        """Schedule `action` to run `delay` seconds from now."""
        self.counter += 1
        heapq.heappush(self.heap, (self.now + delay, self.counter, action))

    def run(self, seconds: float) -> None:
        """Run scheduled actions for the given number of virtual seconds."""
        end = self.now + seconds
        while self.heap and self.heap[0][0] <= end:
            self.now, _, action = heapq.heappop(self.heap)
            action()
            self.steps += 1
        self.now = end

    def wake(self, node: Node) -> None:
        """Arm the node's timer."""
        raft = node.raft
        deadline = None if raft is None else raft.deadline
        if raft is None or deadline is None or node.timer_at <= deadline:
            return
        boot_number = node.life
        node.timer_at = deadline

        def fire() -> None:
            if node.life != boot_number:
                return
            current_deadline = raft.deadline
            if current_deadline is None:
                return
            node.timer_at = float("inf")
            if current_deadline <= self.now:
                raft.tick(self.now)
                self.pump(node)
            self.wake(node)

        self.at(max(0.0, node.timer_at - self.now) + 1e-6, fire)

    # -- one server ---------------------------------------------------------------------------------------------
    def pump(self, node: Node) -> None:
        """Process all pending output from a node's Raft core."""
        raft = node.raft
        assert raft is not None
        while (ready := raft.ready_to_apply(self.now) or raft.ready(self.now)) is not None:
            require(
                node.storing is None or not (ready.must_sync or ready.after_sync),
                "a second Ready arrived during a disk write",
            )
            for effect in ready.before_sync:
                self.leave(node, effect)
            for entry in ready.committed:
                require(entry.index == node.machine.index + 1, "apply order", node.id, entry.index, node.machine.index)
                require(
                    node.disk.holds(entry.index, entry.term),
                    "an entry was applied before it was durable",
                    node.id,
                    entry.index,
                )
                node.machine.apply(entry)
                self.checker.check_applied(node, entry)
            for result in ready.answers:
                self.check_result(node, result)
            if ready.must_sync:
                node.storing = ready
                self.at(self.rng.random() * self.fault_rates.sync_s, self._sync_callback(node, node.life))
        self.checker.check_node(node, self.now)
        self.wake(node)

    def _sync_callback(self, node: Node, boot_number: int) -> Callable[[], None]:
        def done() -> None:
            if node.life == boot_number and node.raft is not None:
                self.synced(node)

        return done

    def synced(self, node: Node) -> None:
        """Complete a node's pending storage transaction, and send the messages that were waiting for it."""
        ready = node.storing
        raft = node.raft
        assert ready is not None and raft is not None
        node.storing = None
        completed_work = CompletedWork(stable_index=ready.entries[-1].index if ready.entries else 0)
        received_state = node.streams.pop(ready.install.token) if ready.install else None
        previous_state = node.disk.snapshot, node.disk.state
        node.disk.store(ready, received_state)
        if ready.settle and previous_state[0] is not None:
            self.checker.check_restore(node, previous_state[0], previous_state[1])
        if ready.revert:
            node.machine = node.disk.state.copy()
            node.seen = (0, 0)
            completed_work = CompletedWork(reverted=node.disk.initial())
        self.checker.check_stored(ready.entries)
        if received_state is not None:
            require(
                received_state.index > node.machine.index, "state machine goes backwards", node.id, received_state.index
            )
            node.machine = received_state.copy()
            completed_work = CompletedWork(installed=True, snapshot_id=f"s{received_state.index}")
        for effect in ready.after_sync:
            self.leave(node, effect)
        raft.advance(replace(completed_work, stable_index=max(completed_work.stable_index, node.disk.last)), self.now)
        self.pump(node)

    def check_result(self, node: Node, result: TicketResult) -> None:
        """Check the result of a completed read or write."""
        kind, min_index = node.pending_requests.pop(result.ticket, ("", 0))
        if result.error is not None:
            return
        if kind == "write":
            self.acknowledged_writes += 1
            require(
                result.index <= node.machine.index,
                "a write was acknowledged before it was applied",
                node.id,
                result.index,
            )
            self.checker.acknowledged = max(self.checker.acknowledged, result.index)
            for other in self.nodes:
                self.checker.check_lease(other, self.now)
        elif kind == "read":
            require(result.index >= min_index, "P2 stale verified read", node.id, result.index, min_index)

    # -- network ------------------------------------------------------------------------------------------------
    def leave(self, node: Node, effect: Outgoing) -> None:
        """Put a message on the wire."""
        self.checker.check_sent(node, effect)
        if isinstance(effect, Reply):
            sender, boot_number, sequence, request = node.tokens.pop(effect.token)
            node.streams.pop(effect.token, None)
            response: RaftResponse | str | None = effect.error or effect.message
            is_heartbeat = isinstance(request, AppendEntriesRequest) and not request.prev_log_entry
            self._schedule_delivery(
                node, sender, is_heartbeat, self._reply_callback(sender, boot_number, sequence, response)
            )
            return
        target = self.by_id[effect.to.id]
        stream = node.disk.state.copy() if effect.snapshot_id else None
        boot_number = node.life
        sequence = effect.sequence
        if not self._schedule_delivery(
            node, target, effect.heartbeat, self._delivery_callback(node, boot_number, target, effect, stream)
        ):
            self.at(self.CALL_TIMEOUT_S, self._reply_callback(node, boot_number, sequence, None))

    def _schedule_delivery(self, source: Node, target: Node, is_heartbeat: bool, action: Callable[[], None]) -> bool:
        is_link_cut = frozenset((source.id, target.id)) in self.cut
        if is_link_cut or (not self.faults_disabled and self.rng.random() < self.fault_rates.loss):
            return False
        arrives_at = self.now + self.rng.random() * self.fault_rates.latency_s
        if self.fault_rates.ordered:
            key = (source.id, target.id, is_heartbeat)
            arrives_at = self.arrivals[key] = max(arrives_at, self.arrivals.get(key, 0.0) + 1e-7)
        self.at(arrives_at - self.now, action)
        return True

    def _delivery_callback(
        self, source: Node, boot_number: int, target: Node, request: Request, stream: HashStateMachine | None
    ) -> Callable[[], None]:
        def deliver() -> None:
            if target.raft is None:
                self._reply_callback(source, boot_number, request.sequence, None)()
                return
            self.counter += 1
            token = self.counter
            target.tokens[token] = (source, boot_number, request.sequence, request.message)
            if stream is not None:
                target.streams[token] = stream
            target.raft.receive(token, request.message, self.now)

            # Time out the call in case its reply is lost. Any later reply is ignored.
            self.at(self.CALL_TIMEOUT_S, lambda: self._reply_callback(source, boot_number, request.sequence, None)())
            self.pump(target)

        return deliver

    def _reply_callback(
        self, node: Node, boot_number: int, sequence: int, response: RaftResponse | str | None
    ) -> Callable[[], None]:
        def deliver() -> None:
            if node.raft is not None and node.life == boot_number:
                node.raft.received_reply(sequence, response, self.now)
                self.pump(node)

        return deliver

    def _bootstrap_callback(self, node: Node, configuration: Configuration) -> Callable[[], None]:
        def boot() -> None:
            if node.raft is not None and node.raft.term == 0 and node.raft.last_index == 0:
                node.raft.bootstrap(configuration, self.now)
                self.pump(node)

        return boot

    # -- faults -------------------------------------------------------------------------------------------------
    def crash(self, node: Node) -> None:
        """Crash a node. Its pending storage transaction may or may not reach the disk."""
        if node.raft is None:
            return
        if node.storing is not None and self.rng.random() < 0.5:
            ready = node.storing
            received_state = node.streams.get(ready.install.token) if ready.install else None
            node.disk.store(ready, received_state)
            self.checker.check_stored(ready.entries)
        node.raft = None
        node.storing = None
        node.life += 1
        for other in self.nodes:
            self.at(self.rng.random() * 0.05, self._suspicion_callback(other, node.id))

    def restart(self, node: Node) -> None:
        """Restart a crashed node from its disk."""
        if node.raft is None:
            node.start(self.config, random.Random(self.rng.random()), self.now)  # noqa: S311
            self.wake(node)

    def _suspicion_callback(self, node: Node, suspect: str) -> Callable[[], None]:
        def suspicion() -> None:
            if node.raft is not None:
                node.raft.peer_refused(suspect, self.now)
                self.pump(node)

        return suspicion

    def chaos(self, seconds: float) -> None:
        """Run for the given time while injecting faults and requests at the configured rates."""
        end = self.now + seconds
        step = 0.02
        while self.now < end:
            self.run(step)
            for inject, rate in (
                (self._inject_crash, self.fault_rates.crashes),
                (self._inject_partition, self.fault_rates.partitions),
                (self._inject_membership_change, self.fault_rates.changes),
                (self._inject_transfer, self.fault_rates.transfers),
                (self._inject_snapshot, self.fault_rates.snapshots),
                (self._inject_suspicion, self.fault_rates.suspicions),
                (self._inject_read, self.fault_rates.reads),
                (self._inject_write, self.fault_rates.writes),
            ):
                if self.rng.random() < rate * step:
                    inject()
            if self.fault_rates.restores and self.rng.random() < self.fault_rates.restores * step:
                self._inject_restore()

    def running(self) -> list[Node]:
        """Return the servers that are running."""
        return [node for node in self.nodes if node.raft is not None]

    def leader(self) -> Node | None:
        """Return the running leader with the highest term, or None."""
        leaders = [node for node in self.nodes if node.raft is not None and node.raft.role is Role.LEADER]
        return max(leaders, key=lambda node: node.raft.term if node.raft else 0, default=None)

    def _inject_crash(self) -> None:
        down_nodes = [node for node in self.nodes if node.raft is None]
        if down_nodes and self.rng.random() < 0.6:
            self.restart(self.rng.choice(down_nodes))
        else:
            self.crash(self.rng.choice(self.nodes))

    def _inject_partition(self) -> None:
        self.cut.clear()
        if self.rng.random() < 0.6:
            partition_ids = {node.id for node in self.nodes if self.rng.random() < 0.5}
            for node in self.nodes:
                for other in self.nodes:
                    if node.id in partition_ids and other.id not in partition_ids:
                        self.cut.add(frozenset((node.id, other.id)))

    def _inject_membership_change(self) -> None:
        leader = self.leader()
        if leader is None or leader.raft is None:
            return
        kind = self.rng.choice(["add_voter", "add_voter", "add_nonvoter", "demote_voter", "remove_server"])
        leader.raft.change(Change(kind, self.rng.choice(self.nodes).server), self.now)
        self.pump(leader)

    def _inject_transfer(self) -> None:
        leader = self.leader()
        if leader is not None and leader.raft is not None:
            leader.raft.transfer(self.now)
            self.pump(leader)

    def _inject_snapshot(self) -> None:
        node = self.rng.choice(self.nodes)
        raft = node.raft
        if raft is None or raft.unproven or node.storing is not None or node.machine.index == 0:
            return
        index, configuration = raft.committed_configuration
        term = raft.term_at(node.machine.index)
        if index > node.machine.index or term is None:
            return
        name = f"s{node.machine.index}"
        meta = SnapshotMeta(
            id=name,
            index=node.machine.index,
            term=term,
            configuration=configuration,
            configuration_index=index,
        )
        node.disk.snapshot = meta
        node.disk.state = node.machine.copy()
        raft.snapshot_taken(meta, self.now)
        self.pump(node)

    def _inject_restore(self) -> None:
        """Simulate a user's snapshot restore, during which the leader may crash at any step."""
        node = self.leader()
        if node is None or node.raft is None or node.storing is not None:
            return
        try:
            base_meta = node.raft.begin_restore(self.now)
        except NotLeader, RestoredWhileCommitting:
            return
        self.counter += 1
        index = base_meta.index + self.rng.choice([0, 0, 0, 7])
        meta = replace(base_meta, index=index, id=f"s{index}")
        state = HashStateMachine(index, self.counter)
        step = self.rng.randrange(8)
        if step == 0:
            self.crash(node)
            return
        node.disk.restored(meta, state.copy())
        if step == 1:
            self.crash(node)
            return
        require(node.raft.restored(meta, self.now), "restore refused", node.id)
        node.machine = state
        node.raft.propose(EntryType.NOOP, None, self.now)
        self.pump(node)
        self.restores += 1
        if step < 5:
            boot_number = node.life
            self.at(
                self.rng.random() * 0.3,
                lambda: self.crash(node) if node.life == boot_number and not self.faults_disabled else None,
            )

    def _inject_suspicion(self) -> None:
        node = self.rng.choice(self.nodes)
        suspect = self.rng.choice(self.nodes)
        self._suspicion_callback(node, suspect.id)()

    def _inject_read(self) -> None:
        for node in self.running():
            if node.raft is not None and node.raft.role is Role.LEADER:
                node.pending_requests[node.raft.verify(self.now)] = ("read", self.checker.acknowledged)
                self.pump(node)

    def _inject_write(self) -> None:
        for node in self.running():
            if node.raft is not None and node.raft.role is Role.LEADER:
                for _ in range(self.rng.randrange(1, 4)):
                    self.write(node)
                self.pump(node)

    def write(self, node: Node) -> None:
        """Propose a unique command on `node`."""
        assert node.raft is not None
        self.counter += 1
        node.pending_requests[node.raft.propose(EntryType.COMMAND, b"w%d" % self.counter, self.now)] = ("write", 0)

    def settle(self, seconds: float) -> None:
        """Heal all faults and let the cluster settle, then check that a write succeeds and all members agree.

        Latency is reduced too. A leader must step down if its heartbeats take longer than its lease, so liveness is
        only guaranteed when the network and disks are much faster than the timeouts.
        """
        self.faults_disabled = True
        self.fault_rates = replace(
            self.fault_rates,
            latency_s=min(self.fault_rates.latency_s, FAULT_FREE_LATENCY_S),
            sync_s=min(self.fault_rates.sync_s, FAULT_FREE_SYNC_S),
        )
        self.cut.clear()
        for node in self.nodes:
            self.restart(node)
        for _ in range(4):  # elections are a matter of luck
            self.run(seconds / 2)
            if self.leader() is not None:
                break
        self.run(seconds / 2)
        leader = self.leader()
        require(leader is not None, "no leader after healing")
        assert leader is not None and leader.raft is not None
        acknowledged_before = self.acknowledged_writes
        self.write(leader)
        self.pump(leader)
        self.run(0.5)
        require(self.acknowledged_writes > acknowledged_before, "no progress after healing", leader.id)
        members = {server.id for server in leader.raft.configuration.servers or ()}
        for node in self.nodes:
            if node.id in members:
                require(
                    node.machine == leader.machine, "a server did not catch up", node.id, node.machine, leader.machine
                )


def fault_rates_for(seed: int) -> FaultRates:
    """Choose the fault rates for a seed."""
    rng = random.Random(f"weather {seed}")  # noqa: S311
    return FaultRates(
        loss=rng.choice([0.0, 0.01, 0.05, 0.15]),
        latency_s=rng.choice([0.002, 0.02, 0.08]),
        sync_s=rng.choice([0.001, 0.02, 0.1]),
        ordered=rng.random() < 0.7,
        crashes=rng.choice([0.0, 0.5, 2.0]),
        partitions=rng.choice([0.0, 0.5, 1.5]),
        changes=rng.choice([0.0, 0.5, 2.0]),
        transfers=rng.choice([0.0, 0.3, 1.0]),
        snapshots=rng.choice([0.0, 1.0, 3.0]),
        suspicions=rng.choice([0.0, 2.0]),
    )


def run_seed(
    seed: int, seconds: float = 2.0, *, fault_rates: FaultRates | None = None, config: RaftConfig | None = None
) -> Simulation:
    """Run one seed by injecting faults for `seconds` and then healing. Raises InvariantViolation."""
    simulation = Simulation(seed, fault_rates=fault_rates or fault_rates_for(seed), config=config)
    simulation.chaos(seconds)
    simulation.settle(2.5)
    return simulation
