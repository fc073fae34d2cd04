"""Registers the running program as a service, and keeps it registered for as long as it runs."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Self

from pyconsul_agent.api.caller import BackgroundThread, BlockingCaller, Caller, run_blocking
from pyconsul_agent.api.calls import quote_name, read_call
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.endpoints.agent import check_update
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.api.endpoints.health import Status
from pyconsul_agent.api.errors import APIError, NotFound, PermissionDenied, RequestFailed, is_passing
from pyconsul_agent.api.failover import HOME_POSITION, LEADER_PATH, pin_to_agent
from pyconsul_agent.api.locality import is_local_agent
from pyconsul_agent.api.locking.interrupts import uninterrupted
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.serving.placement import Placement
from pyconsul_agent.api.serving.self_check import STARTING, STARTUP_POLL_S, SelfCheck
from pyconsul_agent.api.serving.shared_status import SharedStatus
from pyconsul_agent.api.shielding import IN_FLIGHT_S, perform_idempotent, retry_if_interrupted, shielded
from pyconsul_agent.api.termination import AT_SIGTERM
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.bounded import BoundedCache
lazy from pyconsul_agent.api.serving.deployment import Deployment
lazy from pyconsul_agent.api.serving.workers import Workers

RENEWALS_PER_TTL = 3
"""The number of heartbeats sent per TTL."""
REQUEST_TIMEOUT_S = 5.0
STARTUP_TIMEOUT_S = 3.0
"""How long entering the block waits for a first registration that can be retried later."""
POLL_S = 1.0
"""The interval between retries while the agent is unavailable, and between checks for a new token."""
LAST_VERDICT_S = 1.0
"""How long a worker that is being replaced waits for its own check, and then for the agent."""
UPDATES_MAX = 5
"""The maximum number of consecutive updates when the status keeps changing while an update is in flight."""
FORGOTTEN_AFTER = "10m"
"""How long the instance of a crashed program stays critical before it is deregistered. Consul's minimum is a minute."""
WARNED_NAMES_MAX = 256
_WARNED_NAMES: BoundedCache[str, None] = BoundedCache(WARNED_NAMES_MAX)
"""The services whose missing address this process has logged."""


class _RegistrationBase:
    """The logic shared by the async and blocking registrations."""

    def __init__(self, caller: Caller, definition: Mapping[str, Any], ttl: Duration, *, retry: bool = False) -> None:
        self.id = str(definition["ID"])
        quote_name(self.id)  # reject an ID that could not be deregistered later
        self._caller = caller
        self._definition = definition
        self._check = Check.ttl(ttl, id=f"service:{self.id}", name="alive", deregister_after=FORGOTTEN_AFTER).definition
        self._interval_s = to_seconds(ttl) / RENEWALS_PER_TTL
        self._retries_at_start = retry
        self._status = SharedStatus()
        self._workers: Workers | None = None
        self._self_check: SelfCheck | None = None
        self._reported_verdict: object = None
        """The verdict of `_self_check` at the last heartbeat."""
        self._is_withdrawn = self._is_handed_over = self._is_failing = False
        self._logged_refusals: set[type[ConsulError]] = set()
        """The kinds of refusal that were logged since the last success."""
        self._placement = Placement(caller, definition)
        self._last_credentials: object = None
        """The credentials of the last successful registration."""
        self._pid = 0
        """The ID of the process that maintains the registration, or 0 outside the `with` block."""

    def __repr__(self) -> str:
        return f"<Registration {self.id!r} {self._current_status()[0]}>"

    def share(self, workers: Workers) -> None:
        """Share the registration with other workers, so that it remains until the last worker exits.

        `WebService` calls this before entering the block. Entering then succeeds even if Consul is unavailable, because
        a worker that fails to start brings down its whole server.
        """
        self._workers = workers
        self._retries_at_start = True

    def check_serving(self) -> None:
        """Report the service as critical unless it serves. `WebService` calls this before entering the block."""
        if self._caller.connection is not None and self._definition["Port"]:
            self._self_check = SelfCheck(self._caller.connection, self._definition)

    def _verdict(self) -> tuple[Status, str] | None:
        return None if self._self_check is None else self._self_check.verdict

    def _current_status(self) -> tuple[Status, str]:
        """Return the status that the program has set, unless its own check has found a worse one."""
        status = self._status.get()
        verdict = self._verdict()
        return verdict if verdict is not None and verdict[0] == "critical" != status[0] else status

    def hand_over(self) -> None:
        """Keep the service registered if the server is only replacing this worker.

        `WebService` calls this before leaving the block.
        """
        is_replaced = self._workers is not None and self._workers.has_booted and self._workers.has_successor
        self._is_handed_over = is_replaced and not self._is_withdrawn

    def withdraw(self, caller: BlockingCaller, timeout_s: float) -> None:
        """Stop renewing and deregister before the block exits, unless the server is only reloading.

        `WebService` calls this from a signal handler.
        """
        if self._workers is not None and self._workers.detect_reload():
            return
        self._is_withdrawn = True
        run_blocking(self._deregister(caller, timeout_s))

    @property
    def _is_maintained(self) -> bool:
        return bool(self._pid) and not self._is_withdrawn

    @property
    def _may_register(self) -> bool:
        """False in an old worker that finishes its requests after a reload, since it would bring old checks back."""
        return self._is_maintained and not (self._workers is not None and self._workers.is_replaced)

    @property
    def _deployment(self) -> Deployment | None:
        return None if self._workers is None else self._workers.deployment

    async def _enter(self) -> None:
        if self._pid:
            raise RuntimeError(f"{self.id} is already registered")
        self._pid = os.getpid()
        self._warn_of_missing_address()
        try:
            if self._workers is not None and await self._workers.join(self._caller, self._registration_body()):
                self._status.move_to(self._workers)
            if self._self_check is not None:
                records = None if self._workers is None else self._workers.check_records
                await self._self_check.prepare(
                    self._caller, records, is_first=self._workers is None or self._workers.is_first
                )
            if self._retries_at_start:
                await shielded(self._caller, self._register_if_possible(), IN_FLIGHT_S)
            else:
                await shielded(self._caller, self._register(self._caller), IN_FLIGHT_S)
            if self._self_check is not None:
                self._self_check.start(lambda: self._may_register)
        except APIError:  # rejected, so any service with this ID belongs to another program
            self._pid = 0
            with self._leave_workers():
                raise
        except BaseException:  # the registration may have succeeded
            self._pid = 0
            await shielded(self._caller, self._deregister(self._caller, IN_FLIGHT_S, logging.INFO))
            raise

    def _warn_of_missing_address(self) -> None:
        connection = self._caller.connection
        if connection is None or self._self_check is not None or is_local_agent(connection):
            return
        name = self._definition["Name"]
        if self._definition["Port"] and not self._definition["Address"] and name not in _WARNED_NAMES:
            _WARNED_NAMES.put(name, None)
            LOG.warning(
                "%s is listed at its agent's address; if it runs in a container or on another machine, pass `address`",
                self.id,
            )

    def _handle_sigterm(self, task: asyncio.Task[Any] | None = None) -> None:
        if self._workers is None:  # a `WebService` cooperates with its server's signal handlers instead
            AT_SIGTERM.enter(self, self._caller, None, task)

    async def _register_if_possible(self) -> None:
        """Try to register, leaving retries to `_keep_registered`. Raises APIError for programming or deployment errors.

        An agent that cannot reach a server denies every token that it has not cached. A denial is therefore fatal only
        if it recurs while there is a leader, and only for the first worker, because the others must keep serving.
        """
        try:
            try:
                await self._register(self._caller, STARTUP_TIMEOUT_S)
            except PermissionDenied as error:
                is_first_worker = self._workers is None or self._workers.is_first
                if is_first_worker and await self._has_leader():
                    await self._register(self._caller, STARTUP_TIMEOUT_S)
                else:
                    self._note_failure(error)
                    return
            # An existing entry keeps its status and may be critical. This worker may be replaced before it renews.
            await self._renew(self._caller, STARTUP_TIMEOUT_S)
            await self._remove_dropped_checks(self._caller, STARTUP_TIMEOUT_S)
        except RequestFailed as error:
            if not is_passing(error):
                raise
            self._note_failure(error)

    async def _has_leader(self) -> bool:
        try:
            return await self._caller.perform(read_call(LEADER_PATH, bool, {"timeout": STARTUP_TIMEOUT_S}))
        except RequestFailed:
            return False

    async def _register(self, caller: Caller, timeout_s: float | None = None) -> None:
        """Register with the current agent, failing over to the client's other agents if it does not respond."""
        credentials = self._connection_headers()
        await self._placement.register(caller, self._registration_body(), timeout_s)
        self._last_credentials = credentials
        if (deployment := self._deployment) is not None:
            deployment.save()

    async def _remove_dropped_checks(self, caller: Caller, timeout_s: float) -> None:
        """Remove the checks that only the application's earlier code had. After a failure, each renewal tries again."""
        deployment = self._deployment
        if deployment is None or not deployment.dropped_checks:
            return
        try:
            await self._placement.remove_checks(caller, deployment.select_dropped, timeout_s)
        except RequestFailed as error:
            LOG.warning("cannot remove the checks that %s no longer has, retrying: %r", self.id, error)
            return
        # While the service is away, the home agent keeps the checks. And this worker may have left in the meantime.
        if self._placement.agent == HOME_POSITION and self._deployment is not None:
            deployment.dropped_checks.clear()
            deployment.save()

    def _registration_body(self) -> dict[str, Any]:
        return {**self._definition, "Check": {**self._check, "Status": self._current_status()[0]}}

    def _connection_headers(self) -> object:
        connection = self._caller.connection
        return None if connection is None else connection.headers

    async def _renew(self, caller: Caller, timeout_s: float | None = None) -> None:
        """Send the current status.

        If it changed during the request, send it again, because this update may have overwritten the newer one.
        """
        for _ in range(UPDATES_MAX):
            if not self._is_maintained:
                return
            self._reported_verdict = self._verdict()
            status = self._current_status()
            update = check_update(self._check["CheckID"], *status, {"timeout": timeout_s})
            try:
                with pin_to_agent(self._placement.agent):
                    await perform_idempotent(caller, update)
            except APIError as error:  # an agent that has restarted without its data knows no such check
                if self._pid in (0, os.getpid()):
                    await shielded(caller, self._reregister(caller, timeout_s), IN_FLIGHT_S)
                elif not isinstance(error, NotFound):  # a forked child cannot know whether its parent has removed it
                    raise
            if self._current_status() == status:
                return

    async def _reregister(self, caller: Caller, timeout_s: float | None) -> None:
        if not self._may_register:
            return
        await self._register(caller, timeout_s)
        if not self._is_maintained:  # the deregistration may have arrived first
            await self._deregister(self._caller)

    async def _keep_registered(self, caller: Caller) -> None:
        timeout_s = min(self._interval_s, REQUEST_TIMEOUT_S)
        while True:
            await self._wait_for_renewal(caller)
            if self._workers is not None:
                self._workers.keep_files()
            try:
                # The agent writes the entry to the catalog with the token of its registration, which may expire.
                if self._is_failing or self._last_credentials != self._connection_headers():
                    await shielded(caller, self._reregister(caller, timeout_s), IN_FLIGHT_S)
                await self._renew(caller, timeout_s)
                await self._consolidate_at_home(caller, timeout_s)
                await self._remove_dropped_checks(caller, timeout_s)
            except ConsulError as error:
                self._note_failure(error)
                if isinstance(caller, BlockingCaller) and not isinstance(error, RequestFailed):
                    return  # the client was closed, and no event loop will stop this thread
            else:
                if self._is_failing:
                    LOG.info("%s is registered", self.id)
                self._is_failing = False
                self._logged_refusals.clear()

    async def _consolidate_at_home(self, caller: Caller, timeout_s: float) -> None:
        """Move the service back to the home agent when possible, and remove its copies from other agents.

        A copy is removed one round after the move, so that the service is never missing from the catalog in between.
        """
        await self._placement.remove_a_copy(caller, timeout_s)
        if await self._placement.can_return(caller, timeout_s):
            await shielded(caller, self._return_to_home_agent(caller, timeout_s), IN_FLIGHT_S)
            await self._renew(caller, timeout_s)  # a restarted agent has restored the check with its old status

    async def _return_to_home_agent(self, caller: Caller, timeout_s: float) -> None:
        if not self._may_register:
            return
        await self._placement.return_home(caller, self._registration_body(), timeout_s)
        if not self._is_maintained:  # the deregistration may have arrived first
            await self._deregister(self._caller)

    async def _wait_for_renewal(self, caller: Caller) -> None:
        """Wait for one renewal interval, or until a failure, a failover, a new verdict or a new token."""
        poll_s = STARTUP_POLL_S if self._verdict() == STARTING and not self._is_failing else POLL_S
        poll_count = max(math.ceil(self._interval_s / poll_s), 1)
        for _ in range(poll_count):
            await caller.pause(self._interval_s / poll_count)
            if self._is_failing or self._last_credentials != self._connection_headers():
                return
            if self._placement.agent != HOME_POSITION or self._placement.has_moved:
                return
            if self._is_maintained and self._verdict() != self._reported_verdict:
                return

    def _note_failure(self, error: ConsulError) -> None:
        """Log the first failure, and each new kind of refusal, which waiting for the agent will not fix."""
        is_refusal = isinstance(error, PermissionDenied) or (isinstance(error, APIError) and not is_passing(error))
        is_new_refusal = is_refusal and type(error) not in self._logged_refusals
        if is_new_refusal:
            self._logged_refusals.add(type(error))
        if is_new_refusal or not self._is_failing:
            LOG.warning("cannot register %s with Consul, retrying in the background: %r", self.id, error)
        self._is_failing = True

    async def _set_status(self, status: Status, output: str) -> None:
        self._status.set(status, output)
        if self._is_failing and self._retries_at_start and self._workers is None:
            return  # the next retry registers the service with this status
        if self._pid == os.getpid() and self._last_credentials != self._connection_headers():
            # Otherwise the agent would write the status to the catalog with the old token. If that token has been
            # deleted, Consul does not try again until its next full sync, a minute or more later.
            await shielded(self._caller, self._reregister(self._caller, None), IN_FLIGHT_S)
        await self._renew(self._caller)

    async def _exit(self, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        """Deregister at the end of the block, unless another worker takes over."""
        await self._stop_self_check()
        if self._is_handed_over and self._workers is not None:
            self._is_handed_over = await self._workers.wait_for_reload(self._caller)
        await self._deregister(self._caller, timeout_s)

    async def _stop_self_check(self) -> None:
        """Stop the check, and report a new verdict if another worker takes over.

        The check's own request may be the last one before the server replaces its only worker. The next worker learns
        the verdict from the agent. If the agent had not got it, that worker would start over, and never pass either.
        """
        if self._self_check is None:
            return
        is_awaited = self._is_handed_over and self._verdict() == STARTING
        await self._self_check.stop(self._caller, LAST_VERDICT_S if is_awaited else 0)
        if self._is_handed_over and self._verdict() != self._reported_verdict:
            update = check_update(self._check["CheckID"], *self._current_status(), {"timeout": LAST_VERDICT_S})
            try:
                with pin_to_agent(self._placement.agent):
                    await self._caller.perform(update)
            except ConsulError as error:
                LOG.info("%s could not report its last status: %r", self.id, error)

    async def _deregister(
        self, caller: Caller, timeout_s: float = REQUEST_TIMEOUT_S, level: int = logging.WARNING
    ) -> None:
        if self._is_handed_over and self._workers is not None:
            self._workers.leave()
            return
        try:
            with self._leave_workers() as is_last_worker:
                if is_last_worker:
                    await self._placement.deregister(caller, timeout_s)
        except ConsulError as failure:  # the TTL will eventually mark the service critical
            LOG.log(level, "%s could not be deregistered: %r", self.id, failure)

    def _leave_workers(self) -> AbstractContextManager[bool]:
        return nullcontext(True) if self._workers is None else self._workers.leaving()


class Registration(_RegistrationBase):
    """A service registration for the running program. Use as `async with consul.registered("web", port=80)`.

    A background task sends heartbeats, and registers the service again if the agent loses it.
    """

    _task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self._enter()
        self._task = asyncio.create_task(self._keep_registered(self._caller), name=f"registration of {self.id}")
        self._handle_sigterm(asyncio.current_task())
        return self

    async def __aexit__(self, *_: object) -> None:
        task, self._task = self._task, None
        assert task is not None, "entered"
        self._pid = 0
        task.cancel()

        async def leave() -> None:
            await asyncio.wait([task])
            await self._exit()

        try:
            await shielded(self._caller, leave())
        finally:
            AT_SIGTERM.leave(self)

    async def set_status(self, status: Status, output: str = "") -> None:
        """Set the service's health status. It remains in effect until this or another worker changes it."""
        await self._set_status(status, output)


class BlockingRegistration(_RegistrationBase):
    """A service registration for the running program. Use as `with consul.registered("web", port=80)`.

    A background thread sends heartbeats. After a fork, the parent process remains responsible for the registration.
    """

    _thread: BackgroundThread | None = None

    def __enter__(self) -> Self:
        assert isinstance(self._caller, BlockingCaller), "a blocking registration requires a blocking client"
        run_blocking(self._enter())
        try:
            self._thread = BackgroundThread(f"registration of {self.id}", self._caller, self._keep_registered)
            self._handle_sigterm()
        except BaseException:
            self.__exit__()
            raise
        return self

    @uninterrupted
    def __exit__(self, *_: object) -> None:
        thread, pid, self._thread, self._pid = self._thread, self._pid, None, 0

        def give_back(limit_s: float) -> None:
            if thread is not None:
                thread.stop(limit_s)  # an in-flight renewal would register the service again
            run_blocking(self._exit(limit_s))

        try:
            if pid == os.getpid():
                retry_if_interrupted(give_back, REQUEST_TIMEOUT_S)
        finally:
            AT_SIGTERM.leave(self)

    def set_status(self, status: Status, output: str = "") -> None:
        """Set the service's health status. It remains in effect until this or another worker changes it."""
        run_blocking(self._set_status(status, output))
