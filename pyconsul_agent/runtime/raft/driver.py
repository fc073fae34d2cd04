"""Drives the Raft core: passes its Readies to the disk, network and state machine, and reports the results back.

This module makes no protocol decisions. One pump task fetches Readies from the core. Messages that need no disk write
are sent immediately, writes go to a single storage task, and committed entries go to the applier. All proposals from
one event loop iteration form one Ready, and so one transaction. `advance` is called only after that transaction has
committed. A storage error is fatal: `fatal` is called, and nothing more is acknowledged.

The core uses a clock that keeps running while the machine is suspended, so that a leader that resumes does not trust a
lease from before the suspension.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.inline import PendingResult
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock, Worker
from pyconsul_agent.errors import RaftError, RestoredWhileCommitting, StartAgain, StorageDamaged
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.types import Change, Event, LostWrites, Outgoing, Ready, Reply, Role, TicketResult
from pyconsul_agent.runtime.raft.alarm import Alarm
from pyconsul_agent.runtime.raft.apply import Applier, StateMachine, index_or_raise
from pyconsul_agent.runtime.raft.disk import Persister
from pyconsul_agent.runtime.raft.incoming import IncomingConnections, IsConsul, ReplyCallback, request_kind
from pyconsul_agent.runtime.raft.leader_watch import LeadershipWatch
from pyconsul_agent.runtime.raft.peers import AddressCheck, Peers, close_writer
from pyconsul_agent.runtime.raft.proposals import ProposalLimiter, appended_at, needs_chunking, split_command
from pyconsul_agent.runtime.raft.snapshot_files import SnapshotSink, SnapshotSource
from pyconsul_agent.runtime.raft.snapshots import DEFAULT_POLICY, SnapshotPolicy, Snapshotter
from pyconsul_agent.runtime.raft.status import RaftStatus
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.structs.raft import (
    DIVERGED_PREFIX,
    Configuration,
    EntryType,
    RaftRequest,
    RaftResponse,
    Server,
    SnapshotMeta,
)
from pyconsul_agent.telemetry.instruments import Instruments
from pyconsul_agent.telemetry.server_meters import RaftMeter

SHUTDOWN_ERROR = "raft is already shutdown"
RESTART_AFTER_S = 10.0
"""The minimum uptime before storage corruption triggers a restart.

Corruption that is found sooner has slipped past the startup checks, and would do so again.
"""


class _OpenRequest(Record):
    on_reply: ReplyCallback
    kind: str
    received_at: float


class RaftNode(RaftStatus):
    """One server's Raft node. Implements Proposer, Leadership and Membership from `server.protocols`."""

    def __init__(
        self,
        *,
        config: RaftConfig,
        local_server: Server,
        storage: RaftStorage,
        fsm: StateMachine,
        dialer: ServerDialer,
        clock: Clock,
        blocking: Worker,
        before_restore: Callable[[], None] = lambda: None,
        on_applied_bytes: Callable[[int], None] = lambda size_bytes: None,
        random: random.Random,
        log: Log,
        resolve: Callable[[Server], tuple[str, int]],
        fatal: Callable[[BaseException], None],
        was_seen_at: AddressCheck = lambda server_id, host, port: True,
        supports_pre_vote: Callable[[str], bool] = lambda server_id: True,
        is_consul: IsConsul = lambda server_id, address: False,
        snapshot_policy: SnapshotPolicy = DEFAULT_POLICY,
        meter: RaftMeter | None = None,
    ) -> None:
        """Create the node without starting it.

        `blocking` runs restores, which take seconds, so it must not be the log's worker. `local_server` holds the ID
        and advertised address. `resolve` returns the address at which to dial a server. `was_seen_at` identifies a
        peer whose responses have no ID. `fatal` is called with the error that stopped Raft.
        """
        self._config = config
        self._local_server = local_server
        self._storage = storage
        self._fsm = fsm
        self._clock = clock
        self._blocking = blocking
        self._random = random
        self._log = log
        self._fatal = fatal
        self._snapshot_policy = snapshot_policy
        self._meter = meter = meter or Instruments().raft
        self._contact_sample_due = 0.0
        self._started_at = clock.monotonic()
        self._tasks = TaskOwner(log)
        self._peers = Peers(
            dialer=dialer,
            resolve=resolve,
            was_seen_at=was_seen_at,
            supports_pre_vote=supports_pre_vote,
            open_snapshot=storage.open_snapshot,
            events=self,
            log=log,
            on_reply=meter.record_reply,
        )
        self._incoming = IncomingConnections(
            submit=self._submit_request,
            identify=self._identify_server,
            is_consul=is_consul,
            receive_snapshot=storage.receive_snapshot,
            peers=self._peers,
            log=log,
        )
        self.running = False
        self._wakeup = asyncio.Event()
        self._storage_queue: asyncio.Queue[tuple[Ready, int, bool]] = asyncio.Queue()
        self._unstored_count = 0
        self._stored_event = asyncio.Event()
        self._disk = Persister(storage, fsm, blocking, log, clock, meter)
        self._disk.before_restore = before_restore
        self._disk.is_state_readable = lambda: self.is_readable
        self._on_applied_bytes = on_applied_bytes
        self._open_requests: dict[int, _OpenRequest] = {}
        """The peers' requests that the core has not responded to yet, by token."""
        self._request_tokens = itertools.count(1)
        self._pending_verifies: list[PendingResult[TicketResult]] = []
        self._proposal_limiter = ProposalLimiter()
        self._leadership_watch = LeadershipWatch()
        self._last_configuration = Configuration()
        self._alarm = Alarm(clock, self.kick)

    # -- lifecycle ------------------------------------------------------------------------------------------------

    async def start(self, has_peers: Callable[[], bool] = lambda: False) -> None:
        """Load the stored state and start Raft, restoring the newest snapshot in the background. Raises StorageError.

        Until the snapshot is restored, this server votes, stores and acknowledges entries, but applies none and does
        not report itself as leader. `has_peers` returns whether other servers are known that can replace a damaged log.
        """
        self._has_peers = has_peers
        self._loop = asyncio.get_running_loop()
        initial_state = await self._disk.load(has_peers, self._local_server.id)
        self._applier = Applier(self._fsm, self._clock, self.kick)
        self._applier.bytes.on_mark = self._on_applied_bytes
        now = self._clock.boottime()
        log_id = self._new_log_id()
        self._raft = Raft(
            self._config, self._local_server, initial_state, self._storage.reader, self._random, now, log_id
        )
        self._snapshotter = self._make_snapshotter()
        self.running = True
        for name, task_function in (
            ("raft pump", self._ready_loop),
            ("raft storage", self._storage_loop),
            ("raft apply", lambda: self._apply_loop(initial_state.snapshot)),
            ("raft snapshots", self._snapshotter.run_periodically),
            ("raft snapshots by size", self._snapshotter.run_by_size),
            ("raft file checks", self._snapshotter.run_file_checks),
        ):
            self._tasks.start_vital(task_function, name, self.stop_with_error)

    def _new_log_id(self) -> bytes:
        """Generate a unique log ID that sorts by age: the time in nanoseconds, followed by a hash of the server ID."""
        return (
            max(self._clock.wall_ns(), 0).to_bytes(9, "big")
            + hashlib.sha256(self._local_server.id.encode()).digest()[:7]
        )

    async def _apply_loop(self, snapshot: SnapshotMeta | None) -> None:
        if snapshot is not None:
            await self._disk.restore_newest(snapshot, self._applier)
            self._observe_changes()
        await self._applier.run()

    async def stop(self) -> None:
        """Close all connections, cancel all tasks, fail pending operations and release the storage. Idempotent."""
        try:
            if self.running:
                await self._snapshotter.check_before_stop()
        finally:
            await self._close()

    async def _close(self) -> None:
        if self.running:
            self.running = False
            self._raft.stop(self._clock.boottime())
            self._applier.fail(RaftError(SHUTDOWN_ERROR))
            self._leadership_watch.end()
        self._alarm.cancel()
        await self._tasks.close()
        await self._peers.close()
        await self._disk.close()

    def set_snapshot_policy(self, policy: SnapshotPolicy, trailing_logs: int) -> None:
        """Change the snapshot policy and the number of entries kept after a snapshot. Called on reload."""
        self._snapshot_policy, self._config = policy, replace(self._config, trailing_logs=trailing_logs)
        if self.running:
            self._snapshotter.set_policy(policy)
            self._raft.set_trailing_logs(trailing_logs)

    def note_free_space(self, free_bytes: int) -> None:
        """Keep the log small enough for a disk with this much free space."""
        self._snapshotter.disk_free_bytes = free_bytes

    @property
    def snapshot_bytes(self) -> int:
        """The size of the newest snapshot, or 0."""
        return self._raft.snapshot.size if self._raft.snapshot else 0

    @property
    def snapshot_repair_error(self) -> str | None:
        """Why the newest snapshot, which is missing, could not be replaced. Otherwise None."""
        return self._snapshotter.repair_error

    @property
    def log_bytes(self) -> int:
        """The size of the commands that were applied since the newest snapshot."""
        return self._snapshotter.log_bytes

    def _make_snapshotter(self) -> Snapshotter:
        return Snapshotter(
            self._raft,
            self._disk,
            self._fsm,
            self._applier,
            self,
            self._wait_until_stored,
            clock=self._clock,
            blocking=self._blocking,
            random=self._random,
            log=self._log,
            policy=self._snapshot_policy,
            meter=self._meter,
        )

    def stop_with_error(self, error: Exception) -> None:
        """Stop Raft because of a fatal error, so that nothing more is acknowledged."""
        if self.running:
            self.running = False
            self._applier.fail(RaftError(SHUTDOWN_ERROR))
            self._leadership_watch.end()
            log_failure(self._log, "raft stopped", error)
            self._fatal(StartAgain(str(error)) if self._is_fixed_by_restart(error) else error)

    def _is_fixed_by_restart(self, error: Exception) -> bool:
        """Return whether the error is damage that appeared after startup, which a restart will set aside."""
        is_new = self._clock.monotonic() - self._started_at > RESTART_AFTER_S
        return isinstance(error, StorageDamaged) and is_new and self._has_peers()

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str) -> None:
        """Serve an incoming Raft connection, then close it.

        The caller has read the mode byte and lifted the deadline.
        """
        if not self.running:
            await close_writer(writer)
            return
        task = self._tasks.start_task(self._incoming.serve(reader, writer, peer), f"raft connection of {peer}")
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()

    async def wait_restored(self) -> None:
        """Wait until the snapshot found at startup, if any, has been restored."""
        await self._disk.restored.wait()

    # -- proposals ------------------------------------------------------------------------------------------------

    async def apply(self, kind: int, body: bytes) -> Any:
        """Commit a command and return the state machine's result, which may be an error value. Raises RaftError."""
        data = bytes((kind,)) + body
        chunks = split_command(kind, data, self._random.getrandbits(64) if needs_chunking(kind, data) else 0)
        clock = self._clock
        count = len(chunks)
        size = len(data)
        started_at = clock.monotonic()
        self._meter.applied.add(count)
        if not self._proposal_limiter.reserve(count, size):
            await self._proposal_limiter.wait_and_take(count, size)
        try:
            self.check_running()
            if self._applier.hidden is not None and self._raft.role is Role.LEADER:
                raise RestoredWhileCommitting  # it was decided on the state that the restore replaces
            now = clock.boottime()
            timestamp = appended_at(clock)
            # All chunks are proposed by one leader without yielding. If all commit, they are consecutive entries of one
            # term, and the result of the last is the result of the command.
            futures = []
            for chunk, extensions in chunks:
                ticket = self._raft.propose(EntryType.COMMAND, chunk, now, extensions, timestamp)
                futures.append(self._applier.expect(ticket, proposal=True))
            self._wakeup.set()
            for future in futures:
                ticket_result, result = await future
                if ticket_result.error is not None:
                    raise ticket_result.error
        finally:
            self._proposal_limiter.release(count, size)
        self._meter.commit_time.add((clock.monotonic() - started_at) * 1000)
        return result

    def propose(self, data: bytes, on_done: Callable[[object, float], None], extensions: bytes | None = None) -> bool:
        """Propose a single-entry command whose first byte is its kind. Return False if it was not admitted.

        `on_done` is called later with what `apply` would return or raise, and the elapsed seconds. It must not raise.
        """
        clock = self._clock
        size = len(data)
        if not self.running or self._applier.hidden is not None or not self._proposal_limiter.reserve(1, size):
            return False
        self._meter.applied.add(1)
        ticket = self._raft.propose(EntryType.COMMAND, data, clock.boottime(), extensions, appended_at(clock))
        self._applier.on_end(ticket, partial(self._on_proposal_done, on_done, size, clock.monotonic()))
        self._wakeup.set()
        return True

    def _on_proposal_done(
        self, ended: Callable[[object, float], None], size: int, started_at: float, answer: TicketResult, result: object
    ) -> None:
        self._proposal_limiter.release(1, size)
        seconds = self._clock.monotonic() - started_at
        if answer.error is None:
            self._meter.commit_time.add(seconds * 1000)
        ended(answer.error or result, seconds)

    def has_proposals(self) -> bool:
        """Return whether any command that was proposed here awaits its result."""
        return self._proposal_limiter.is_in_use

    async def barrier(self) -> None:
        """Wait until all previously committed entries have been applied locally. Raises RaftError."""
        self.check_running()
        self._meter.barriers.add()
        await self._wait_for_ticket(self._propose_empty(EntryType.BARRIER))

    async def verify(self) -> None:
        """Confirm leadership with a quorum, and wait for the commit index to be applied.

        Raises NotLeader or another RaftError.
        """
        self.check_running()
        self._meter.verified.add()
        if not self._pending_verifies:
            self._loop.call_soon(self._begin_verify_round)
        pending: PendingResult[TicketResult] = PendingResult(self._loop)
        self._pending_verifies.append(pending)
        await self._applier.wait_applied(index_or_raise((await pending, None)))

    def _begin_verify_round(self) -> None:
        """Start one heartbeat round for all `verify` calls of this event loop iteration, after the last of them."""
        pending_verifies, self._pending_verifies = self._pending_verifies, []

        def ended(ticket_result: TicketResult, _: object) -> None:
            for pending in pending_verifies:
                pending.set(ticket_result)

        if self.running:
            self._applier.on_end(self._raft.verify(self._clock.boottime()), ended, proposal=False)
            self.kick()
        else:
            ended(TicketResult(0, error=RaftError(SHUTDOWN_ERROR)), None)

    async def bootstrap(self, configuration: Configuration) -> None:
        """Store a new server's first configuration. Raises ValueError if it has any state."""
        self.check_running()
        self._raft.bootstrap(configuration, self._clock.boottime())
        self.kick()

    async def add_voter(self, id: str, address: str) -> None:
        """Add a voter, promote a nonvoter, or change a voter's address."""
        await self._change("add_voter", Server(id=id, address=address))

    async def add_nonvoter(self, id: str, address: str) -> None:
        """Add a server as a non-voter."""
        await self._change("add_nonvoter", Server(id=id, address=address))

    async def demote_voter(self, id: str) -> None:
        """Turn a voter into a non-voter."""
        await self._change("demote_voter", Server(id=id))

    async def move_servers(self, addresses: Mapping[str, str]) -> None:
        """Change the addresses of servers, by ID, all at once."""
        await self._change("move_servers", addresses=addresses)

    async def remove_server(self, id: str) -> None:
        await self._change("remove_server", Server(id=id))

    async def transfer_leadership(self, id: str = "") -> None:
        """Transfer leadership to the server with this ID, by default the most up-to-date voter."""
        self.check_running()
        await self._wait_for_ticket(self._raft.transfer(self._clock.boottime(), id))

    def leader_unreachable(self, server_id: str) -> None:
        """Report to this leader that its server port cannot be reached. An empty ID withdraws the report."""
        self._raft.leader_unreachable(server_id)

    def leave(self) -> None:
        """Mark this server as leaving, so that other servers are preferred as leader."""
        if self.running:
            self._raft.leave()

    async def _change(self, kind: str, server: Server = Server(), addresses: Mapping[str, str] | None = None) -> None:  # noqa: B008 -- frozen
        self.check_running()
        await self._wait_for_ticket(
            self._raft.change(Change(kind, server, addresses=addresses or {}), self._clock.boottime())
        )

    def _propose_empty(self, kind: EntryType) -> int:
        return self._raft.propose(kind, None, self._clock.boottime(), None, appended_at(self._clock))

    async def _wait_for_ticket(self, ticket: int) -> int:
        future = self._applier.expect(ticket)
        self.kick()
        return index_or_raise(await future)

    def check_running(self) -> None:
        """Raise RaftError if Raft has stopped or failed."""
        if not self.running:
            raise RaftError(SHUTDOWN_ERROR)

    # -- snapshots ------------------------------------------------------------------------------------------------

    async def take_snapshot(self) -> SnapshotMeta:
        """Snapshot the state machine, or return the newest snapshot if it is still current. Raises RaftError."""
        self.check_running()
        return await self._snapshotter.take_snapshot()

    async def open_snapshot(self) -> SnapshotSource:
        """Take a fresh snapshot and open it; the caller closes it. Raises RaftError."""
        await self._storage.check_location()
        if self._storage.detached_reason is not None:
            return await self._snapshotter.snapshot_in_memory()
        return await self._storage.open_snapshot((await self.take_snapshot()).id)

    def scratch(self) -> SnapshotSink:
        """Return temporary storage for unverified snapshot data.

        Write it, finish it, read its chunks, then abort it.
        """
        return self._storage.receive_snapshot(SnapshotMeta())

    async def restore(self, chunks: Iterable[bytes], saved_meta: SnapshotMeta, bytes_max: int | None = None) -> None:
        """Replace the state machine by a user's snapshot (leader only). Raises RaftError, NotLeader, DecodeError.

        `chunks` is read on a worker thread; `saved_meta` is the archive's meta. The caller has verified the archive,
        and writes a barrier and re-asserts leadership afterwards. A state above `bytes_max` raises StateTooLarge.
        """
        self.check_running()
        await self._snapshotter.restore(chunks, saved_meta, bytes_max)

    async def noop(self) -> int:
        """Commit a no-op entry and return its index. Raises RaftError."""
        return await self._wait_for_ticket(self._propose_empty(EntryType.NOOP))

    # -- the pump -------------------------------------------------------------------------------------------------

    def kick(self) -> None:
        """Wake the pump, so that it fetches Readies from the core."""
        self._wakeup.set()

    async def _ready_loop(self) -> None:
        has_ticked = False
        while True:
            if not self.running:
                return  # the disk failed: stop responding even to heartbeats, so that the leader notices
            self._wakeup.clear()
            ready = self._raft.ready(self._clock.boottime(), has_room=self._applier.has_room())
            if ready is not None:
                self._process_ready(ready)
                self._observe_changes()
                continue
            if has_ticked:
                has_ticked = False
                self._observe_changes()  # a server that does not campaign forgets its leader without a Ready
            if (lost_writes := self._raft.lost_writes) is not None and lost_writes.is_own_cluster:
                await self._keep_lost_writes(lost_writes)
            deadline = self._raft.deadline
            if deadline is not None:
                self._alarm.schedule_by(deadline)
            await self._wakeup.wait()
            now = self._clock.boottime()
            if deadline is not None and now >= deadline:
                self._raft.tick(now)
                has_ticked = True
                if now >= self._contact_sample_due:
                    self._measure_contact(now)
            if self.running and self._applier.has_room() and (ready := self._raft.ready_to_apply(now)) is not None:
                await self._apply_before_storing(ready)

    async def _keep_lost_writes(self, lost_writes: LostWrites) -> None:
        """Set this log aside, because the cluster has continued without some of its entries. Raises StartAgain.

        No Ready is performed in the meantime, so nothing more is stored or acknowledged.
        """
        directory = await self._storage.set_aside(DIVERGED_PREFIX)
        self._log.error(
            "the leader lacks writes that were committed: keeping this server's log, and fetching the leader's",
            committed_index=lost_writes.committed,
            directory=directory,
        )
        raise StartAgain("the cluster has lost committed writes, and this server has set its copy aside")

    async def _apply_before_storing(self, ready: Ready) -> None:
        """Respond to writers before storing other entries, so that their next writes can join the same transaction.

        Otherwise the writers would stay in two groups, each with its own sync. This waits for no timer, and the entries
        are still sent to peers immediately.
        """
        self._process_ready(ready)
        self._observe_changes()
        await sleep(0)  # let the applier resolve the tickets
        await sleep(0)  # let the event loop read newly arrived requests

    def _measure_contact(self, now: float) -> None:
        """Record the follower contact metric, and schedule the next sample in half a leader lease timeout."""
        self._contact_sample_due = now + self._config.leader_lease_timeout_s / 2
        self._meter.record_contacts(self._raft.overdue_responses_s(now))

    def _process_ready(self, ready: Ready) -> None:
        self._send(ready.before_sync)
        for event in ready.events:
            self._log_event(event)
        if ready.settle:
            self._applier.show_hidden()
        # Committed entries are already durable, so a leader applies them immediately. On a follower, that would delay
        # the response that the leader is waiting for.
        apply_after_storing = bool(ready.entries) and not ready.answers and self._raft.role is not Role.LEADER
        if ready.must_sync:
            self._storage.note_committed(self._raft.durable_commit_index)
            self._storage_queue.put_nowait((ready, self._applier.put_count, apply_after_storing))
            self._unstored_count += 1
        else:
            self._send(ready.after_sync)
        if (ready.committed or ready.answers) and not apply_after_storing:
            self._applier.put(ready.committed, ready.answers)

    async def _storage_loop(self) -> None:
        while True:
            ready, position, should_apply = await self._storage_queue.get()
            started_at = self._clock.monotonic()
            done = await self._disk.store(ready, self._applier, position)
            if ready.entries:
                self._meter.record_store(
                    len(ready.entries), self._clock.monotonic() - started_at, is_leader=self.is_leader
                )
            self._send(ready.after_sync)
            if should_apply and ready.committed:
                self._applier.put(ready.committed, ())
            self._unstored_count -= 1
            self._stored_event.set()
            self._raft.advance(done, self._clock.boottime())
            self.kick()

    async def _wait_until_stored(self) -> None:
        while self._unstored_count:
            self._stored_event.clear()
            await self._stored_event.wait()

    def _send(self, messages: Iterable[Outgoing]) -> None:
        for message in messages:
            if isinstance(message, Reply):
                self._respond(message)
            else:
                self._peers.send(message)

    def _respond(self, reply: Reply) -> None:
        sink = self._disk.sinks.pop(reply.token, None)
        if sink is not None:
            self._tasks.start(sink.abort(), "raft snapshot abort")
        request = self._open_requests.pop(reply.token, None)
        if request is None:
            return
        request.on_reply(reply)
        if request.kind:
            self._meter.request(request.kind, self._clock.monotonic() - request.received_at)

    def _log_event(self, event: Event) -> None:
        self._log.event(event.name, **dict(event.fields))

    def _observe_changes(self) -> None:
        self._leadership_watch.notify_changes(self._raft, can_lead=self._disk.restored.is_set())
        if (configuration := self._raft.configuration) is not self._last_configuration:
            self._last_configuration = configuration
            self._peers.set_members(frozenset(server.id for server in configuration.servers or ()))

    # -- input from peers -----------------------------------------------------------------------------------------

    def _submit_request(self, request: RaftRequest, sink: SnapshotSink | None, on_reply: ReplyCallback) -> None:
        token = next(self._request_tokens)
        self._open_requests[token] = _OpenRequest(on_reply, request_kind(request), self._clock.monotonic())
        if sink is not None:
            self._disk.sinks[token] = sink
        self._raft.receive(token, request, self._clock.boottime())
        self.kick()

    def _identify_server(self, id_: bytes, address: bytes) -> Server | None:
        for server in self._raft.configuration.servers or ():
            if server.id.encode() == id_ or (not id_ and server.address.encode() == address):
                return server
        return None

    def replied(self, sequence: int, reply: RaftResponse | str | None) -> None:
        """Pass the outcome of a request to the core (PeerEvents)."""
        if self.running:
            self._raft.received_reply(sequence, reply, self._clock.boottime())
            if not self._raft.is_idle_leader:
                self.kick()

    def reachable(self, server_id: str) -> None:
        """Report that a server is reachable (PeerEvents). Gossip calls this too."""
        if self.running:
            self._peers.reset_backoff(server_id)
            self._raft.peer_reachable(server_id, self._clock.boottime())
            self.kick()

    def refused(self, server_id: str) -> None:
        """Report that a server is refusing connections and has no open connection left (see `PeerEvents`)."""
        if self.running:
            self._raft.peer_refused(server_id, self._clock.boottime())
            self.kick()
