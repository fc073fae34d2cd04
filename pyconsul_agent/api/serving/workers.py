"""Tracks the worker processes on a host that share a registration, so that only the last one deregisters.

Each worker holds a shared lock on a file, which the kernel releases no matter how the process exits. The file also
stores the workers' health status, the time at which the last gunicorn worker joined, and the state of their own check.
"""

from __future__ import annotations

import glob
import hashlib
import math
import os
import struct
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.locking.blocks import walk_stack
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.serving.deployment import NOTE_SUFFIX, Deployment, namespace
from pyconsul_agent.api.serving.gunicorn_master import find_master, uptime_s
from pyconsul_agent.api.serving.shared_status import RECORD_BYTES_MAX, Record
from pyconsul_agent.env.temporary import mark_as_used

try:
    import fcntl
except ImportError:  # Windows
    HAS_LOCKS = False
else:
    HAS_LOCKS = True

POLL_INTERVAL_S = 0.02
POLLS_MAX = 500
"""The maximum number of attempts to lock the file. An exiting worker keeps it locked for the length of one request."""
RELOAD_POLL_INTERVAL_S = 0.1
RELOAD_WAIT_S = 10.0
"""How long the last old worker waits for a new one. By default, gunicorn may abort it as unresponsive after 15 s."""
SUPERVISORS = ("gunicorn.workers.", "uvicorn._subprocess", "uvicorn.supervisors.")
"""Modules whose presence on the stack shows that this process is a worker that is replaced when it exits."""
_JOIN_TIME = struct.Struct("<d")
"""The uptime at which the last worker joined. In the lock file, it follows the status record."""
_SCHEDULE_OFFSET = RECORD_BYTES_MAX + _JOIN_TIME.size
_VERDICT_OFFSET = RECORD_BYTES_MAX + 64


class _FileRecord:
    """A `Record` at an offset of the workers' lock file."""

    def __init__(self, workers: Workers, offset: int) -> None:
        self._workers = workers
        self._offset = offset

    def read(self) -> bytes:
        return self._workers.read(self._offset)

    def write(self, data: bytes) -> None:
        self._workers.write(data, self._offset)


class Workers:
    """This process's membership in the group of workers with the same agent and service ID.

    Without a lock file, the process assumes that it is the only worker.
    """

    def __init__(self, url: str, service_id: str) -> None:
        self._service_id = service_id
        # The same URL refers to a different agent in another network namespace.
        self._digest = hashlib.sha256(repr((url, service_id, namespace("net"))).encode()).hexdigest()[:32]
        self._path = ""
        self._held: int | None = None
        self._file: os.stat_result | None = None
        self.is_first = True
        """Whether no other worker was running when this one joined."""
        self._parent_pid = os.getppid()
        modules = (str(frame.f_globals.get("__name__")) for frame in walk_stack(sys._getframe()))
        self.is_supervised = any(name.startswith(SUPERVISORS) for name in modules)
        """Whether gunicorn or uvicorn runs this process as a worker."""
        self._master = find_master()
        self._join_time_at_reload: float | None = None
        """The last join time when a reload stopped this worker, or None if no reload has."""
        self._deployment: Deployment | None = None

    @property
    def deployment(self) -> Deployment | None:
        """The comparison with other workers' registrations, while this worker is a current member of the group."""
        return None if self._held is None or self.is_replaced else self._deployment

    @property
    def is_replaced(self) -> bool:
        """Whether a reload has stopped this worker, and a new one has joined since."""
        return self._join_time_at_reload is not None and self._join_time_at_reload != self._last_join_time()

    @property
    def has_successor(self) -> bool:
        """Whether a server will start another worker if this one exits without a stop signal."""
        if self._master is not None and self._master.has_closed_ports():
            return False
        return self.is_supervised and os.getppid() == self._parent_pid

    @property
    def has_booted(self) -> bool:
        """False in a gunicorn worker that has not finished loading the application."""
        return self._master is None or self._master.has_worker_booted()

    def detect_reload(self) -> bool:
        """Return whether gunicorn has forked new workers, none of which has joined the group yet, and remember it.

        At a reload, the master forks the new workers and stops the old ones at once. The new ones join only when they
        have imported the application, so the last old one would find the group empty, and deregister. As soon as one
        new worker has joined, its lock prevents that, and a later stop signal is a real stop.
        """
        join_time = self._last_join_time()
        if not self._workers_newer_than(join_time):
            return False
        self._join_time_at_reload = join_time
        return True

    async def wait_for_reload(self, caller: Caller) -> bool:
        """In the last old worker of a reload, wait until a new one joins. Returns False if none will.

        New workers that cannot import the application never run this library, and neither does their master. Those
        with another ID join another group. Only an old worker can deregister then. The other old workers do not wait,
        so that their memory is free for the new.
        """
        join_time, self._join_time_at_reload = self._join_time_at_reload, None
        if join_time is None or self._master is None or not self._unlock_as_last():
            return True
        deadline = caller.now() + RELOAD_WAIT_S
        while new_pids := self._workers_newer_than(join_time):
            if self._last_join_time() != join_time:
                return True
            has_waited = caller.now() >= deadline
            if self._has_id_changed(new_pids, has_waited=has_waited):
                return False
            if has_waited or not self._master.can_worker_linger():
                return True
            await caller.pause(RELOAD_POLL_INTERVAL_S)
        # A new worker may have joined and handed over to its own successor since the last poll.
        return self.has_successor and self._last_join_time() != join_time

    def _unlock_as_last(self) -> bool:
        """Release the lock but keep the file open, and return whether no other worker holds it."""
        if self._held is None:
            return False
        try:
            fcntl.flock(self._held, fcntl.LOCK_UN)
            fcntl.flock(self._held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        fcntl.flock(self._held, fcntl.LOCK_UN)
        return True

    def _workers_newer_than(self, join_time: float) -> list[int]:
        if self._master is None or not self.has_successor:
            return []
        return self._master.workers_forked_since(join_time)

    def _has_id_changed(self, new_pids: list[int], *, has_waited: bool) -> bool:
        assert self._deployment is not None, "joined"
        lock_pattern = glob.escape(self._path).replace(self._digest, "*")
        return self._deployment.has_id_changed(lock_pattern, new_pids, has_waited=has_waited)

    def _record_join_time(self) -> None:
        if self._master is not None:
            self.write(_JOIN_TIME.pack(uptime_s()), RECORD_BYTES_MAX)

    def _last_join_time(self) -> float:
        """Return the uptime at which the last worker joined, or infinity if that is unknown."""
        data = self.read(RECORD_BYTES_MAX).ljust(_JOIN_TIME.size, b"\0")
        return float(_JOIN_TIME.unpack_from(data)[0]) or math.inf

    @property
    def check_records(self) -> tuple[Record, Record] | None:
        """The records for the verdict and the schedule of `SelfCheck`, or None if there is no lock file."""
        if self._held is None:
            return None
        return _FileRecord(self, _VERDICT_OFFSET), _FileRecord(self, _SCHEDULE_OFFSET)

    @property
    def tables_prefix(self) -> str:
        """The path prefix of the workers' shared instance caches, or empty if there is no lock file."""
        return self._path and f"{self._path}.instances-"

    async def join(self, caller: Caller, body: Mapping[str, Any]) -> bool:
        """Join the group, first waiting for any worker that is deregistering. `body` is this worker's registration.

        Returns False if there is no lock file.
        """
        if not HAS_LOCKS:
            return False
        try:
            self._path = os.path.join(tempfile.gettempdir(), f"pyconsul-{os.geteuid()}-{self._digest}.lock")
            for _ in range(POLLS_MAX):
                self._clear_if_unused()
                self._held = self._open_locked(fcntl.LOCK_SH)
                if self._held is not None:
                    self._file = os.fstat(self._held)
                    self._deployment = Deployment(self._path, body)
                    self._record_join_time()
                    return True
                await caller.pause(POLL_INTERVAL_S)
            raise TimeoutError(f"{self._path} is still locked by another process")
        except OSError as error:
            self._path = ""
            LOG.warning(
                "%s cannot detect other workers, so it will be deregistered when this one stops: %s",
                self._service_id,
                error,
            )
            return False

    def keep_files(self) -> None:
        """Keep the lock file and the note from being deleted as unused. Watches rewrite the instance tables anyway."""
        if self._held is not None:
            mark_as_used(self._path)
            mark_as_used(self._path + NOTE_SUFFIX)

    def _clear_if_unused(self) -> None:
        """Clear the stored status if no worker is running, so that new workers do not inherit it from crashed ones.

        The schedule of `SelfCheck` stays, because the only worker may have been replaced for hanging.
        """
        exclusive_fd = self._open_locked(fcntl.LOCK_EX)
        self.is_first = exclusive_fd is not None
        if exclusive_fd is not None:
            try:
                schedule = os.pread(exclusive_fd, _VERDICT_OFFSET - _SCHEDULE_OFFSET, _SCHEDULE_OFFSET)
                os.ftruncate(exclusive_fd, 0)
                os.pwrite(exclusive_fd, schedule, _SCHEDULE_OFFSET)
            finally:
                _release_lock_file(exclusive_fd)

    def read(self, offset: int = 0) -> bytes:
        """Read a record, by default the status. Returns empty bytes if this process has not joined the group."""
        try:
            descriptor = self._checked_descriptor()
            return b"" if descriptor is None else os.pread(descriptor, RECORD_BYTES_MAX, offset)
        except OSError as error:
            LOG.warning("%s cannot read the status of other workers: %s", self._service_id, error)
            return b""

    def write(self, data: bytes, offset: int = 0) -> None:
        """Write a record, by default the status, to the lock file."""
        try:
            descriptor = self._checked_descriptor()
            if descriptor is not None:
                os.pwrite(descriptor, data, offset)
        except OSError as error:
            LOG.warning(
                "%s cannot share its status with other workers, and they may undo it: %s", self._service_id, error
            )

    def _checked_descriptor(self) -> int | None:
        """Return the lock file's descriptor.

        Raises OSError if a forked child has closed it, since the number may now refer to another file.
        """
        descriptor = self._held
        if descriptor is not None and self._file is not None and not os.path.samestat(os.fstat(descriptor), self._file):
            raise OSError(f"{self._path} has been closed")
        return descriptor

    def leave(self) -> None:
        """Leave the group without deleting the shared files."""
        descriptor, self._held = self._held, None
        if descriptor is not None:
            _release_lock_file(descriptor)

    @contextmanager
    def leaving(self) -> Iterator[bool]:
        """Leave the group and yield whether this was the last worker. If so, no worker can join during the block."""
        self.leave()
        if not self._path:
            yield True
            return
        try:
            exclusive_fd = self._open_locked(fcntl.LOCK_EX)
        except OSError as error:
            LOG.warning(
                "%s is left to expire with its TTL, because other workers may still serve it: %s",
                self._service_id,
                error,
            )
            exclusive_fd = None
        try:
            yield exclusive_fd is not None
        finally:
            if exclusive_fd is not None:
                for path in (*glob.glob(f"{glob.escape(self.tables_prefix)}*"), self._path + NOTE_SUFFIX, self._path):
                    with suppress(FileNotFoundError, PermissionError):  # the file may belong to another user
                        os.unlink(path)
                _release_lock_file(exclusive_fd)

    def _open_locked(self, kind: int) -> int | None:
        """Open and lock the file, and return its descriptor.

        Returns None if another process holds a conflicting lock or has just removed the file.
        """
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        is_locked = False
        try:
            file_stat = os.fstat(descriptor)
            if file_stat.st_uid != os.geteuid():
                raise PermissionError(f"{self._path} belongs to another user")
            with suppress(BlockingIOError, FileNotFoundError):
                fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
                is_locked = os.path.samestat(file_stat, os.stat(self._path))
        finally:
            if not is_locked:
                os.close(descriptor)
        return descriptor if is_locked else None


def _release_lock_file(descriptor: int) -> None:
    fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing is not enough: forked children have it too
    os.close(descriptor)
