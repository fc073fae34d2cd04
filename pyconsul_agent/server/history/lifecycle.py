"""Starts and stops a server's journal of changes, together with raft."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.server.agreed_time import AgreedTime
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.history.folder import JournalFiles, MemoryStorage, run_inline
from pyconsul_agent.server.history.index_gap import index_after_gap
from pyconsul_agent.server.history.journal import Journal
from pyconsul_agent.server.history.metadata import parse_history_id
from pyconsul_agent.server.history.recorder import JournalRecorder
from pyconsul_agent.structs.history import JournalHead, JournalHeadRequest
from pyconsul_agent.structs.raft import LogEntry, SnapshotMeta

FOLDER = "raft/history"
"""The journal's path within the data directory.

The journal refers to raft indexes, so it must be moved and deleted together with the raft log.
"""
FETCH_ATTEMPTS_MAX = 12
FETCH_PAUSE_S = 0.2
FETCH_PAUSE_S_MAX = 30.0
NANOSECONDS_PER_MS = 1_000_000

FetchJournalHead = Callable[[str, JournalHeadRequest], Awaitable[JournalHead]]
"""A function that requests the journal position of the server with the given ID. It raises ConsulError."""


class JournalLifecycle:
    """Starts and stops raft together with the journal, if the journal is enabled."""

    _recorder: JournalRecorder
    """Set only if the journal is enabled."""

    def __init__(
        self,
        config: ServerConfig,
        env: Env,
        machine: StateMachine,
        raft: RaftNode,
        fetch_head: FetchJournalHead,
        log: Log,
        agreed_time: AgreedTime,
    ) -> None:
        self.journal: Journal | None = None
        self.fetch_head = fetch_head
        self._env = env
        self._raft = raft
        self._log = log
        self._tasks = TaskOwner(log)
        self._first_leader_index: int | None = None
        self._attempts_left = 0
        self._is_restoring = False
        self._path = f"{config.data_dir}/{FOLDER}" if config.data_dir else ""
        if config.history is not None:
            journal_files = JournalFiles(MemoryStorage(), FOLDER, run_inline)
            if self._path:
                journal_files = JournalFiles(env.files, self._path, env.blocking.worker("journal"))
            self.journal = Journal(
                config.history,
                journal_files,
                log,
                applied=lambda: raft.applied_index,
                wall_ns=env.clock.wall_ns,
                agreed_time=agreed_time,
            )
            self._recorder = JournalRecorder(
                self.journal,
                config.history,
                machine.store,
                log,
                caught_up_index=self._caught_up_index,
                wall_ns=env.clock.wall_ns,
            )
            machine.observe(self._recorder)

    @property
    def write_error(self) -> str | None:
        """Why the journal cannot be written, or None if it can or is disabled."""
        return None if self.journal is None else self.journal.write_error

    @property
    def coverage_s(self) -> float | None:
        """How many seconds back the journal is complete, or None if it is disabled."""
        return None if self.journal is None else self.journal.coverage_s

    async def start_raft(self, has_peers: Callable[[], bool]) -> None:
        """Load the journal and start raft. Only raft raises StorageError. For `has_peers`, see `RaftNode.start`."""
        if (journal := self.journal) is None:
            await self._erase_files()
            await self._raft.start(has_peers)
            return
        await journal.load()
        await self._raft.start(has_peers)
        # Do not await between starting raft and starting the journal. Raft's tasks could otherwise load a snapshot or
        # apply entries first, and the journal would miss a gap or the start of a term.
        self._raft.on_jump(lambda index, at_start: self._on_index_jump(journal, index, at_start))
        self._raft.on_empty(self._on_empty_entry)
        journal.start(self._raft.last_index)

    async def stop_raft(self) -> None:
        """Stop raft, then flush and stop the journal. Safe to call more than once."""
        await self._raft.stop()
        await self._tasks.close()
        if self.journal is not None:
            await self.journal.stop()

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Mark this leader as performing a restore.

        Unlike a follower, it knows that the restore skips no log entries.
        """
        self._is_restoring = True
        try:
            yield
        finally:
            self._is_restoring = False

    def index_after_restore(self, saved_meta: SnapshotMeta) -> int:
        """Return the index after which the log continues when this snapshot is restored.

        compat: Consul continues after the snapshot's index. But if the snapshot comes from another log, that log may
        have advanced further, and a reader's index from there would look like a valid index of the new log. So skip
        the indexes that the other log is likely to have reached since the snapshot was taken.
        """
        taken_ms = saved_meta.id.rpartition("-")[2]
        if self.journal is None or not (taken_ms.isascii() and taken_ms.isdigit() and len(taken_ms) < 19):
            return saved_meta.index
        taken_ns = (int(taken_ms) + 1) * NANOSECONDS_PER_MS
        if saved_meta.index <= self._raft.applied_index and self.journal.terms.had_term(
            saved_meta.index, saved_meta.term, taken_ns
        ):
            return saved_meta.index
        age_ms = self._env.clock.wall_ns() // NANOSECONDS_PER_MS - int(taken_ms)
        return index_after_gap(saved_meta.index, age_ms)

    def _caught_up_index(self) -> int | None:
        """Return where the cluster's log ended when this server caught up, or None if it has not yet."""
        # A new leader may accept writes before its first commit, which then covers both its no-op and those writes.
        # They are not replayed entries, and their values must be kept. So use the index of the no-op if that is lower.
        caught_up_index = self._raft.caught_up_index
        return min(caught_up_index, self._first_leader_index or caught_up_index) if caught_up_index else None

    def _on_empty_entry(self, entry: LogEntry) -> None:
        if self._first_leader_index is None and self._raft.is_leader and entry.term == self._raft.term:
            self._first_leader_index = entry.index
        self._recorder.on_noop_applied(entry)

    def _on_index_jump(self, journal: Journal, index: int, at_start: bool) -> None:
        self._recorder.on_state_replaced(
            index, at_start, missed_entries=not (self._is_restoring and self._raft.is_leader)
        )
        is_fetching, self._attempts_left = self._attempts_left > 0, FETCH_ATTEMPTS_MAX
        if not is_fetching:
            self._tasks.keep_running(partial(self._fetch_term_start, journal), "journal history lookup")

    async def _fetch_term_start(self, journal: Journal) -> None:
        """Ask the leader how the current term began, which a snapshot does not record.

        If the leader never responds, the history stays unknown until the next election.
        """
        while self._attempts_left and not journal.terms.history_at(journal.head):
            await sleep(backoff_s(FETCH_ATTEMPTS_MAX - self._attempts_left, FETCH_PAUSE_S, FETCH_PAUSE_S_MAX))
            try:
                head = await self.fetch_head(self._raft.leader_id, JournalHeadRequest())
            except ConsulError as error:
                self._log.debug("the leader did not report the journal's history ID", error=str(error))
            else:
                if (term := parse_history_id(head.history)) is not None:
                    journal.terms.set_last_term(term, head.index)
            self._attempts_left -= 1
        self._attempts_left = 0

    async def _erase_files(self) -> None:
        """Remove the files of a disabled journal, because they may contain values."""
        files = self._env.files
        if self._path and files.is_dir(self._path):
            try:
                await self._env.blocking(lambda: files.remove_tree(self._path))
            except OSError as error:
                self._log.warn("the journal is disabled, but its files cannot be removed", error=str(error))
            else:
                self._log.warn("erased this server's journal, because history.enabled is false", path=self._path)
