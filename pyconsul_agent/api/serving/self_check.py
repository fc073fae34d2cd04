"""The default check of a `WebService`: it requests its own page, and its heartbeat reports the verdict.

A check that the agent runs could not do this, because Consul's HTTP checks fail on a 404. The workers of a server share
the verdict and the time of the next request, so that they agree, and their number does not add to the load.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

from pyconsul_agent.api.caller import BackgroundThread, BlockingCaller, Caller
from pyconsul_agent.api.calls import MISSING, quote_name, read_call
from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.endpoints.agent import AGENT
from pyconsul_agent.api.endpoints.health import Status
from pyconsul_agent.api.errors import RequestFailed
from pyconsul_agent.api.locality import is_local_agent, is_loopback
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.serving.self_request import RESPONSE_TIMEOUT_S, Outcome, SelfRequest
from pyconsul_agent.api.serving.shared_status import InheritedRecord, Record, SharedStatus
from pyconsul_agent.api.transports.blocking import HTTPTransport
from pyconsul_agent.primitives.hostport import endpoint

INTERVAL_S = 5.0
INTERVAL_S_MAX = 60.0
IDLE_RATIO = 20
"""How many times its own duration the pause after a request lasts, so that a slow page does not occupy a worker."""
FAILURES_MIN = 3
"""How many requests in a row must fail before a passing instance turns critical."""
RETRY_S = 1.0
STARTUP_POLL_S = 0.1
STARTUP_S = 10.0
"""How long a server may take to open its port before that is logged."""
STOP_POLL_S = 0.005
LOOKUP_TIMEOUT_S = 1.0
LOOKUP_INTERVAL_S = 60.0
PASSING: tuple[Status, str] = ("passing", "")
STARTING: tuple[Status, str] = ("critical", "The application has not served a request yet")
_DUE_TIME = struct.Struct("<d")


class SelfCheck:
    """Finds out whether an instance serves at the address at which it is listed. `definition` is its registration."""

    def __init__(self, connection: Connection, definition: Mapping[str, Any]) -> None:
        self._connection = connection
        self._id = str(definition["ID"])
        self._port = int(definition["Port"])
        self._own_address = str(definition.get("Address") or "")
        self._request = SelfRequest(self._port, only_connects="Connect" in definition)
        self._verdict = SharedStatus(STARTING)
        self._schedule: Record = InheritedRecord()
        self._last_duration_s = 0.0
        self._node_address = ""
        self._next_lookup_at = 0.0
        self._has_reported_hidden_node = False
        self._thread: BackgroundThread | None = None

    @property
    def verdict(self) -> tuple[Status, str]:
        """The status and output that any worker has found last."""
        return self._verdict.get()

    async def prepare(self, caller: Caller, records: tuple[Record, Record] | None) -> None:
        """Take over what earlier workers have found. `records` are for the shared verdict and schedule.

        When all workers are replaced, as in a reload, only the agent remembers that the instance is passing. The new
        worker must not take it out of discovery just because it has not requested the page itself yet.
        """
        try:
            was_passing = (await self._read_heartbeat(caller)).get("Status") in ("passing", "warning")
        except RequestFailed as error:  # the registration reports this
            LOG.debug("cannot read the status of %s: %r", self._id, error)
            was_passing = False
        self._verdict = SharedStatus(PASSING if was_passing else STARTING)
        if records is not None:
            verdict_record, self._schedule = records
            self._verdict.move_to(verdict_record)

    def start(self, is_wanted: Callable[[], bool]) -> None:
        """Request the page from a thread, until `stop` is called or `is_wanted` returns False."""
        caller = BlockingCaller(HTTPTransport(self._connection, idle_max=0))
        self._thread = BackgroundThread(f"check of {self._id}", caller, lambda own: self._run(own, is_wanted))

    async def stop(self, caller: Caller, wait_s: float) -> None:
        """Send no further request, and wait up to `wait_s` for the verdict on the current one."""
        if self._thread is None:
            return
        self._thread.stop()
        deadline = caller.now() + wait_s
        while not self._thread.done() and caller.now() < deadline:
            await caller.pause(STOP_POLL_S)

    async def _run(self, caller: Caller, is_wanted: Callable[[], bool]) -> None:
        started_at = caller.now()
        logged_verdict = PASSING
        if self.verdict == PASSING:  # otherwise `--max-requests 1` would replace workers without a pause
            await caller.pause(RETRY_S)
        while is_wanted():
            is_starting = caller.now() < started_at + STARTUP_S
            if self._is_due(caller.now()):
                await self._check(caller, is_wanted, is_starting=is_starting)
                if (verdict := self.verdict) not in (logged_verdict, STARTING):
                    logged_verdict = verdict
                    self._log(verdict)
            await caller.pause(STARTUP_POLL_S if is_starting and self.verdict == STARTING else RETRY_S)

    async def _check(self, caller: Caller, is_wanted: Callable[[], bool], *, is_starting: bool) -> None:
        """Request the page, publish the verdict, and schedule the next request."""
        for attempt in range(FAILURES_MIN if self.verdict == PASSING else 1):
            if attempt:
                await caller.pause(RETRY_S)
            self._postpone(caller.now() + RESPONSE_TIMEOUT_S + INTERVAL_S)  # another worker takes over if this one ends
            host, is_conclusive = await self._target(caller)
            sent_at = caller.now()
            outcome = self._request.send(host)
            is_refused = outcome is Outcome.REFUSES
            if outcome is not Outcome.SERVES and not is_wanted():  # a server that is stopping need not respond
                return
            if outcome is not Outcome.FAILS and not (is_refused and is_conclusive):
                self._verdict.set(*PASSING)
                self._postpone(caller.now() + self._pause_after(caller.now() - sent_at))
                return
        address = endpoint(host, self._port)
        if not is_refused:
            self._verdict.set("critical", f"GET / at {address} fails with status {self._request.status}")
        elif not (is_starting and self.verdict == STARTING):
            self._verdict.set("critical", f"{address} refuses connections: listen there, or pass another `address`")
        self._postpone(caller.now() + (0 if is_refused else INTERVAL_S))

    def _pause_after(self, duration_s: float) -> float:
        """Return the pause after a request. One slow response does not count: the worker may have been starting."""
        usual_s = min(duration_s, self._last_duration_s)
        self._last_duration_s = duration_s
        return min(max(IDLE_RATIO * usual_s, INTERVAL_S), INTERVAL_S_MAX)

    def _log(self, verdict: tuple[Status, str]) -> None:
        if verdict == PASSING:
            LOG.info("%s serves again", self._id)
        else:
            LOG.warning("%s is not in discovery: %s", self._id, verdict[1])

    def _is_due(self, now: float) -> bool:
        (due_at,) = _DUE_TIME.unpack_from(self._schedule.read().ljust(_DUE_TIME.size, b"\0"))
        return not now < due_at <= now + INTERVAL_S_MAX  # a later time is from another clock

    def _postpone(self, due_at: float) -> None:
        self._schedule.write(_DUE_TIME.pack(due_at))

    async def _target(self, caller: Caller) -> tuple[str, bool]:
        """Return the host to ask, and whether callers are refused too if it refuses this process.

        That is unknown for a guessed host, and for a loopback address that may mean the agent's machine.
        """
        host = self._own_address or await self._look_up_node_address(caller)
        if not host:
            return urlsplit(self._connection.url).hostname or "localhost", False
        return host, not is_loopback(host) or is_local_agent(self._connection)

    async def _look_up_node_address(self, caller: Caller) -> str:
        """Return the address of the agent's node, or "" while it is unknown. During an outage, the last one stays."""
        if caller.now() < self._next_lookup_at:
            return self._node_address
        try:
            node = (await self._read_heartbeat(caller)).get("Node")
            address = await self._read_address(caller, node) if node else ""
        except RequestFailed as error:
            LOG.debug("cannot look up the address at which %s is listed: %r", self._id, error)
            return self._node_address
        if address:
            self._node_address = address
            self._next_lookup_at = caller.now() + LOOKUP_INTERVAL_S
        elif node and not self._has_reported_hidden_node:
            self._has_reported_hidden_node = True
            LOG.warning(
                "%s is listed at its agent's address, but cannot check that it listens there: the token may not read "
                "the node %s, or it is not in the catalog yet; grant node:read, or pass `address`",
                self._id,
                node,
            )
        return self._node_address

    async def _read_heartbeat(self, caller: Caller) -> Mapping[str, Any]:
        """Return the agent's row for the instance's heartbeat, which is empty if it has none. Raises RequestFailed."""

        def own_row(checks: Mapping[str, Any]) -> Mapping[str, Any]:
            return dict(checks.get(f"service:{self._id}") or {})

        call = read_call(f"{AGENT}/checks", own_row, {"timeout": LOOKUP_TIMEOUT_S})
        return await caller.perform(replace(call, warns_if_hidden=False))

    async def _read_address(self, caller: Caller, node: str) -> str:
        def address(entry: Mapping[str, Any] | None) -> str:
            return str(((entry or {}).get("Node") or {}).get("Address") or "")

        path = f"/v1/catalog/node/{quote_name(node)}"
        call = read_call(path, address, {"timeout": LOOKUP_TIMEOUT_S, "stale": True}, accepted_statuses=MISSING)
        return await caller.perform(call)
