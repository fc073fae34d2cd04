"""Leader election among processes that keep campaigning in the background. See `election_holds` for the protocol."""

from __future__ import annotations

import asyncio
import atexit
import math
import os
import socket
import threading
from collections.abc import Callable
from typing import Self

from pyconsul_agent.api.caller import Caller, run_blocking
from pyconsul_agent.api.calls import encode_value
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.errors import LockConflict, RequestFailed
from pyconsul_agent.api.jobs import BackgroundJob, call_back, check_callback
from pyconsul_agent.api.locking.election_holds import ElectionHold
from pyconsul_agent.api.locking.holds import SIGTERM_GRACE_S, LockSettings
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.shielding import IN_FLIGHT_S, shielded
from pyconsul_agent.api.termination import AT_SIGTERM
from pyconsul_agent.errors import ConsulError

Callback = Callable[[], object]

POLL_S = 0.05
"""How often a leader checks the clock. It polls because timers do not advance while the machine is suspended."""
RETRY_S = 2.0
"""How long to pause after a rejected request or a failed `on_elected`, so that other candidates can take over."""


class _ElectionBase:
    """The campaign logic shared by the async and blocking elections."""

    def __init__(
        self,
        caller: Caller,
        key: str,
        candidate: str,
        ttl: Duration,
        on_elected: Callback | None,
        on_lost: Callback | None,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> None:
        self.key = key
        self._caller = caller
        self._candidate = candidate
        self._lock_settings = LockSettings(
            key, to_seconds(ttl), marks_session=True, retries_release=True, grace_s=to_seconds(grace)
        )
        self._on_elected = check_callback("on_elected", on_elected, caller)
        self._on_lost = check_callback("on_lost", on_lost, caller)
        self._hold = self._new_hold(caller, None)
        self._job: BackgroundJob | None = None
        self._pid = 0
        self._transition_lock = threading.Lock()
        """Prevents a term from starting while the election is stopping."""
        self._is_in_term = self._is_stopping = False
        self._term_hold: ElectionHold | None = None
        """The current term's lock, or None while the program must not act as leader."""

    def __repr__(self) -> str:
        return f"<Election {self.key!r} {'leader' if self.is_leader else 'not leader'}>"

    @property
    def is_leader(self) -> bool:
        """Whether this process is currently the leader. This sends no request, and is False in a forked child."""
        return self.fencing_token > 0

    @property
    def fencing_token(self) -> int:
        """A number that increases with each term, across all processes. It is 0 if this process is not the leader."""
        term = self._term_hold
        if term is None or term.lost or self._is_stopping or self._pid != os.getpid():
            return 0
        return term.fencing_token

    def _new_hold(self, caller: Caller, previous: ElectionHold | None) -> ElectionHold:
        candidate = self._candidate or f"{socket.gethostname()}:{os.getpid()}"
        return ElectionHold(caller, self.key, encode_value(candidate), self._lock_settings, previous)

    def _start(self) -> None:
        if self._pid:
            raise RuntimeError(f"the election {self.key} has already been used: call `consul.election` again")
        self._pid = os.getpid()
        self._job = BackgroundJob(f"election {self.key}", self._caller, self._campaign)

    async def _campaign(self, caller: Caller) -> None:
        last_refusal = None
        while not self._is_stopping:
            hold = self._hold = self._new_hold(caller, self._hold)
            try:
                await hold.acquire()
            except (RequestFailed, LockConflict) as error:  # the token or the key may be fixed while we run
                if str(error) != last_refusal:
                    LOG.error("cannot campaign for %s, retrying in the background: %s", self.key, error)
                last_refusal = str(error)
                await caller.pause(RETRY_S)
                continue
            except ConsulError as error:
                LOG.warning("the campaign for %s has ended: %s", self.key, error)
                return
            last_refusal = None
            with self._transition_lock:
                if self._is_stopping:
                    return
                self._is_in_term = True
            has_succeeded = await self._run_term(caller, hold)
            with self._transition_lock:
                self._is_in_term = False
            if not has_succeeded and not self._is_stopping:
                await caller.pause(RETRY_S)

    async def _run_term(self, caller: Caller, hold: ElectionHold) -> bool:
        """Run one term, and release the key only after `on_lost` has returned. Return False if `on_elected` failed."""

        async def keep(job_caller: Caller) -> None:
            await hold.keep(job_caller)
            if is_starting:
                LOG.error("the leadership of %s was lost, but on_elected is still running: %s", self.key, hold.lost)

        is_starting = True
        renewal_job = BackgroundJob(f"election {self.key}: renewal", self._caller, keep)
        try:
            LOG.info("elected leader for %s", self.key)
            self._term_hold = hold
            has_succeeded = await call_back(
                caller, self._on_elected, f"the on_elected callback for election {self.key}"
            )
            is_starting = False
            while has_succeeded and not hold.lost and not self._is_stopping:
                await caller.pause(POLL_S)
            self._term_hold = None
            if hold.lost:
                LOG.warning("the leadership of %s was lost: %s", self.key, hold.lost)
            await call_back(caller, self._on_lost, f"the on_lost callback for election {self.key}")
        finally:
            self._term_hold = None
            renewal_job.stop()
            await renewal_job.join(0)
        await hold.give_up()
        return has_succeeded

    async def _stop(self) -> None:
        """Stop campaigning. A leader ends its term cleanly, while a waiting candidate is cancelled."""
        job, self._job = self._job, None
        if job is None or self._pid != os.getpid():
            return
        with self._transition_lock:
            self._is_stopping = True
            is_in_term = self._is_in_term
        if is_in_term:
            await job.join()
            if job.is_done and self._hold.session:  # a callback's SystemExit or a cancellation has ended the task
                await self._hold.copy_for(self._caller).give_up(IN_FLIGHT_S)
            return
        job.stop()
        await job.join(0)
        await self._hold.copy_for(self._caller).give_up(IN_FLIGHT_S)  # a stopped thread makes no more requests

    async def _wait_until(self, is_leader: bool, timeout: Duration | None) -> bool:
        end = self._caller.now() + (math.inf if timeout is None else to_seconds(timeout))
        while self.is_leader != is_leader:
            job = self._job
            left_s = end - self._caller.now()
            if is_leader and (job is None or job.is_done):
                raise ConsulError(f"the election {self.key} is not running: use it in `with`, and keep its client open")
            if left_s <= 0:
                return False
            await self._caller.pause(min(left_s, POLL_S))
        return True


class Election(_ElectionBase):
    """A leader election. Use as `async with consul.election("reports") as election`.

    A background task campaigns for leadership until the block exits.
    """

    async def __aenter__(self) -> Self:
        self._start()
        AT_SIGTERM.enter(self, self._caller, lambda: self._hold, asyncio.current_task())
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await shielded(self._caller, self._stop())
        finally:
            AT_SIGTERM.leave(self)

    async def wait_elected(self, timeout: Duration | None = None) -> bool:
        """Wait until this process is the leader. Returns False if `timeout` expires first."""
        return await self._wait_until(True, timeout)

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until this process is no longer the leader. Returns False if `timeout` expires first."""
        return await self._wait_until(False, timeout)


class BlockingElection(_ElectionBase):
    """A leader election. Use as `with consul.election("reports") as election`.

    A background thread campaigns for leadership until the block exits.
    """

    def __enter__(self) -> Self:
        self._start()
        atexit.register(self.__exit__)  # in case a module entered the election on a global `ExitStack`
        AT_SIGTERM.enter(self, self._caller, lambda: self._hold)
        return self

    def __exit__(self, *_: object) -> None:
        atexit.unregister(self.__exit__)
        try:
            run_blocking(self._stop())
        finally:
            AT_SIGTERM.leave(self)

    def wait_elected(self, timeout: Duration | None = None) -> bool:
        """Wait until this process is the leader. Returns False if `timeout` expires first."""
        return run_blocking(self._wait_until(True, timeout))

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until this process is no longer the leader. Returns False if `timeout` expires first."""
        return run_blocking(self._wait_until(False, timeout))
