"""Registers the running program as a service, and keeps it registered for as long as it runs."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Self

from pyconsul_agent.api.agent import check_update, registering, removal
from pyconsul_agent.api.caller import Background, BlockingCaller, Caller, finish
from pyconsul_agent.api.calls import escaped, reading
from pyconsul_agent.api.checks import Check
from pyconsul_agent.api.durations import Duration, seconds_of
from pyconsul_agent.api.errors import APIError, NoAnswer, NotFound, PermissionDenied, RequestFailed, is_passing
from pyconsul_agent.api.failover import at_agent
from pyconsul_agent.api.health import Status
from pyconsul_agent.api.interrupts import uninterrupted
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.shared_status import SharedStatus
from pyconsul_agent.api.shielding import IN_FLIGHT_S, despite_interrupt, perform_idempotent, shielded
from pyconsul_agent.errors import ConsulError

if TYPE_CHECKING:
    from pyconsul_agent.api.workers import Workers

RENEWALS = 3
"""In each TTL."""
GOODBYE_S = 5.0
START_S = 3.0
"""How long the start of a web application waits for its first registration."""
POLL_S = 1.0
"""Between attempts while the agent is away, and between checks for a new token."""
UPDATES_MAX = 5
"""In a row, each because the status has changed while the one before was on its way."""
FORGOTTEN_AFTER = "10m"
"""An instance whose program died without a word is critical after its TTL, and gone after this; Consul takes no less
than a minute."""


class _Registered:
    """The requests of a registration, for both forms."""

    def __init__(self, caller: Caller, definition: Mapping[str, Any], ttl: Duration) -> None:
        self.id = str(definition["ID"])
        escaped(self.id)  # an ID that could not be deregistered is refused now
        self._caller = caller
        self._definition = definition
        self._check = Check.ttl(ttl, id=f"service:{self.id}", name="alive", deregister_after=FORGOTTEN_AFTER).definition
        self._interval_s = seconds_of(ttl) / RENEWALS
        self._status = SharedStatus()
        self._workers: Workers | None = None
        self._is_withdrawn = self._is_handed_over = self._is_failing = False
        self._agent = 0
        """The position, among the client's addresses, of the agent that has the entry."""
        self._registered_with: object = None
        """The agent and the credentials of the last successful registration."""
        self._pid = 0
        """Of the process that keeps the entry; 0 outside of the block."""

    def __repr__(self) -> str:
        return f"<Registration {self.id!r} {self._status.get()[0]}>"

    def share(self, workers: Workers) -> None:
        """For `WebService`, before entering: the entry stays while another of these workers has it.

        Entering then also succeeds while Consul is unavailable, because a worker that fails to start stops its whole
        server.
        """
        self._workers = workers

    def hand_over(self) -> None:
        """For `WebService`, before leaving: keep the entry if the server is only replacing this worker."""
        self._is_handed_over = self._workers is not None and self._workers.has_successor and not self._is_withdrawn

    def withdraw(self, caller: BlockingCaller, timeout_s: float) -> None:
        """For `WebService`, from a signal handler: stop renewing and deregister now, before the block ends."""
        self._is_withdrawn = True
        finish(self._deregister(caller, timeout_s))

    @property
    def _is_kept(self) -> bool:
        return bool(self._pid) and not self._is_withdrawn

    async def _enter(self) -> None:
        if self._pid:
            raise RuntimeError(f"{self.id} is already registered")
        self._pid = os.getpid()
        try:
            if self._workers is not None and await self._workers.join(self._caller):
                self._status.move_to(self._workers)
            if self._workers is None:
                await shielded(self._caller, self._register(self._caller), IN_FLIGHT_S)
            else:
                await shielded(self._caller, self._register_if_possible(self._workers), IN_FLIGHT_S)
        except APIError:  # refused: an entry with this ID is not ours
            self._pid = 0
            with self._leaving():
                raise
        except BaseException:  # it may have been made
            self._pid = 0
            await shielded(self._caller, self._deregister(self._caller, IN_FLIGHT_S, logging.INFO))
            raise

    async def _register_if_possible(self, workers: Workers) -> None:
        """Register, or leave that to `_keep`. Raises APIError for a mistake of the program or its deployment.

        An agent that reaches no server denies every token that it has not cached. So a denial counts as a mistake only
        if it is repeated while there is a leader, and only for the first worker: the others must keep serving.
        """
        try:
            try:
                await self._register(self._caller, START_S)
            except PermissionDenied as error:
                if workers.is_first and await self._has_leader():
                    await self._register(self._caller, START_S)
                else:
                    self._note_failure(error)
                    return
            # An existing entry keeps its status and may be critical. This worker may be replaced before it renews.
            await self._renew(self._caller, START_S)
        except RequestFailed as error:
            if not is_passing(error):
                raise
            self._note_failure(error)

    async def _has_leader(self) -> bool:
        try:
            return await self._caller.perform(reading("/v1/status/leader", bool, {"timeout": START_S}))
        except RequestFailed:
            return False

    async def _register(self, caller: Caller, timeout_s: float | None = None) -> None:
        """Register with the present agent, or with the first of the client's other agents that responds."""
        body = {**self._definition, "Check": {**self._check, "Status": self._status.get()[0]}}
        for others in reversed(range(self._agent_count)):
            wanted = self._agent_and_token()
            try:
                with at_agent(self._agent):
                    await caller.perform(registering({"timeout": timeout_s}, body))
            except NoAnswer:
                self._agent = (self._agent + 1) % self._agent_count
                if not others:
                    raise
            else:
                self._registered_with = wanted
                return

    @property
    def _agent_count(self) -> int:
        """How many agents could have the entry. Without an address of its own it would get that of another host."""
        connection = self._caller.connection
        if connection is None or not self._definition.get("Address"):
            return 1
        return 1 + len(connection.fallbacks)

    def _agent_and_token(self) -> object:
        connection = self._caller.connection
        return self._agent, None if connection is None else connection.headers

    async def _renew(self, caller: Caller, timeout_s: float | None = None) -> None:
        """Send the status; again if another was set meanwhile, whose own update this one may have overtaken."""
        for _ in range(UPDATES_MAX):
            if not self._is_kept:
                return
            status = self._status.get()
            update = check_update(self._check["CheckID"], *status, {"timeout": timeout_s})
            try:
                with at_agent(self._agent):
                    await perform_idempotent(caller, update)
            except APIError as error:  # an agent that has restarted without its data knows no such check
                if self._pid in (0, os.getpid()):
                    await shielded(caller, self._register_again(caller, timeout_s), IN_FLIGHT_S)
                elif not isinstance(error, NotFound):  # a forked child cannot know whether its parent has removed it
                    raise
            if self._status.get() == status:
                return

    async def _register_again(self, caller: Caller, timeout_s: float | None) -> None:
        if not self._is_kept:
            return
        await self._register(caller, timeout_s)
        if not self._is_kept:  # the removal may have come first
            await self._deregister(self._caller)

    async def _keep(self, caller: Caller) -> None:
        timeout_s = min(self._interval_s, GOODBYE_S)
        while True:
            await self._wait_for_renewal(caller)
            try:
                # The agent writes the entry to the catalog with the token of its registration, which may expire.
                if self._is_failing or self._registered_with != self._agent_and_token():
                    await shielded(caller, self._register_again(caller, timeout_s), IN_FLIGHT_S)
                await self._renew(caller, timeout_s)
            except ConsulError as error:
                self._note_failure(error)
                if isinstance(caller, BlockingCaller) and not isinstance(error, RequestFailed):
                    return  # the client has been closed, and no loop ends this thread
            else:
                if self._is_failing:
                    LOG.info("%s is registered", self.id)
                self._is_failing = False

    async def _wait_for_renewal(self, caller: Caller) -> None:
        """Wait for one interval; for less after a failure, or when the token file changes."""
        polls = max(math.ceil(self._interval_s / POLL_S), 1)
        for _ in range(polls):
            await caller.pause(self._interval_s / polls)
            if self._is_failing or self._registered_with != self._agent_and_token():
                return

    def _note_failure(self, error: ConsulError) -> None:
        if not self._is_failing:
            LOG.warning("cannot register %s with Consul, retrying in the background: %r", self.id, error)
        self._is_failing = True

    async def _set_status(self, status: Status, output: str) -> None:
        self._status.set(status, output)
        await self._renew(self._caller)

    async def _deregister(self, caller: Caller, timeout_s: float = GOODBYE_S, level: int = logging.WARNING) -> None:
        if self._is_handed_over and self._workers is not None:
            self._workers.leave()
            return
        try:
            with self._leaving() as is_last:
                if is_last:
                    with at_agent(self._agent):
                        await perform_idempotent(caller, removal("service", self.id, {"timeout": timeout_s}))
        except ConsulError as failure:  # its TTL will tell
            LOG.log(level, "%s could not be deregistered: %r", self.id, failure)

    def _leaving(self) -> AbstractContextManager[bool]:
        return nullcontext(True) if self._workers is None else self._workers.leaving()


class Registration(_Registered):
    """`async with consul.registered("web", port=80): ...`. Registers again when the agent has forgotten it."""

    _task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self._enter()
        self._task = asyncio.create_task(self._keep(self._caller), name=f"registration of {self.id}")
        return self

    async def __aexit__(self, *_: object) -> None:
        task, self._task = self._task, None
        assert task is not None, "entered"
        self._pid = 0
        task.cancel()

        async def leave() -> None:
            await asyncio.wait([task])
            await self._deregister(self._caller)

        await shielded(self._caller, leave())

    async def set_status(self, status: Status, output: str = "") -> None:
        """Set the program's health status, until this or another worker changes it."""
        await self._set_status(status, output)


class BlockingRegistration(_Registered):
    """`with consul.registered("web", port=80): ...`. A thread renews it. A forked child leaves it to its parent."""

    _thread: Background | None = None

    def __enter__(self) -> Self:
        assert isinstance(self._caller, BlockingCaller), "made by a blocking client"
        finish(self._enter())
        try:
            self._thread = Background(f"registration of {self.id}", self._caller, self._keep)
        except BaseException:
            self.__exit__()
            raise
        return self

    @uninterrupted
    def __exit__(self, *_: object) -> None:
        thread, pid, self._thread, self._pid = self._thread, self._pid, None, 0

        def give_back(limit_s: float) -> None:
            if thread is not None:
                thread.stop(limit_s)  # a renewal on its way would register it again
            finish(self._deregister(self._caller, limit_s))

        if pid == os.getpid():
            despite_interrupt(give_back, GOODBYE_S)

    def set_status(self, status: Status, output: str = "") -> None:
        """Set the program's health status, until this or another worker changes it."""
        finish(self._set_status(status, output))
