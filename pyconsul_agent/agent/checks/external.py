"""External checks: the HTTP and TCP definitions in the catalog of nodes that have no agent.

Three loops: one stays in the group of agents that share these nodes, one follows the catalog and runs this agent's
share, one writes results. Every write is a compare-and-set of the row as it was read, so it never brings back or
overwrites what somebody has deregistered or changed since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from pyconsul_agent.agent.checks.external_group import Group
from pyconsul_agent.agent.checks.runners import Result, Tools, output_limit, probe_of, run_probe
from pyconsul_agent.agent.checks.status import CRITICAL
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.pacing import paced
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.structs.base import duration, record, seconds
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck, HealthCheckDefinition
from pyconsul_agent.structs.later_fields import unavailable
from pyconsul_agent.structs.methods import HEALTH_CHECKS_IN_STATE, TXN_APPLY
from pyconsul_agent.structs.requests import ChecksInStateRequest, TxnRequest
from pyconsul_agent.structs.slices import SLICE, Steps
from pyconsul_agent.structs.txn import TxnCheckOp, TxnOp, TxnServiceOp
from pyconsul_agent.version import VersionGate
from pyconsul_agent.wire.external_checks import Report, digest, owner
from pyconsul_agent.wire.msgpack import encode

EXTERNAL = {"external-node": "true"}
CHECKS_MAX = 16_384
"""Of one agent's share."""
INTERVAL = duration(30.0)
"""Of a definition without one."""
FIRST_RUN_S_MAX = 5.0
"""First runs are spread over at most this, so that a takeover is quick whatever the intervals are."""
RENEW_S = 2.0
CALL_S = 5.0
LIST_WAIT_S = 15.0
"""A change of a node's metadata does not end a blocking query for checks; it is seen after so long."""
LIST_PAUSE_S = 2.0
"""Between two lists: every change of any check in the datacenter ends the query."""
WRITE_PAUSE_S = 0.25
WRITES_MAX = 32
"""Rows in a transaction. Each may need two of the 64 operations that every version allows."""
WRITE_BYTES_MAX = 256 * 1024
WARN_AGAIN_S = 300.0
REPORT_PAUSE_S = 5.0
"""Between two reports of a changed share."""
REPORT_AGAIN_S = 60.0
"""Between two reports that differ only in the times of runs."""

Key = tuple[str, str]
"""Node and check ID."""


@record
class ExternalSettings:
    """The agent's options for external checks."""

    datacenter: str
    node: str
    session_ttl_min_s: float
    update_interval_s: float
    """How long a new output waits while the status stays."""
    output_bytes_max: int
    discards_output: bool


def check_of(definition: HealthCheckDefinition) -> CheckType | None:
    """What runs for a definition; None unless it is HTTP or TCP. Only these fields are taken, so never a script."""
    if not (definition.http or definition.tcp):
        return None
    return CheckType(
        http=definition.http,
        header=definition.header,
        method=definition.method,
        body=definition.body,
        disable_redirects=definition.disable_redirects,
        expect=definition.expect,
        tcp=definition.tcp,
        tcp_use_tls=definition.tcp_use_tls,
        tls_server_name=definition.tls_server_name,
        tls_skip_verify=definition.tls_skip_verify,
        interval=definition.interval if definition.interval > 0 else INTERVAL,
        timeout=max(definition.timeout, duration(0)),
        output_max_size=definition.output_max_size,
    )


class _Running:
    """A check of this agent's share. `row` is the catalog's, as far as it is known."""

    __slots__ = ("critical_since", "name", "output_due", "ran_unix_s", "result", "row", "task", "written_during")

    def __init__(self, row: HealthCheck) -> None:
        self.row = row
        self.name = digest(row.node, row.check_id)
        self.ran_unix_s = 0
        self.task: asyncio.Task[None] | None = None
        self.result: Result | None = None
        self.critical_since: float | None = None
        self.output_due = 0.0
        """From when on a result is written for its output alone."""
        self.written_during = -1
        """The number of the list that was being fetched when it was last written: that list may be older."""


class ExternalChecks:
    """Runs this agent's share of the external checks."""

    def __init__(
        self, tools: Tools, settings: ExternalSettings, gate: VersionGate, token: Callable[[], str], log: Log
    ) -> None:
        self._tools = tools
        self._settings = settings
        self._gate = gate
        self._token = token
        self._log = log
        self._group = Group(
            tools.caller,
            datacenter=settings.datacenter,
            node=settings.node,
            token=token,
            ttl_s=settings.session_ttl_min_s,
        )
        self._tasks = TaskOwner(log)
        self._agents: tuple[str, ...] = ()
        self._follower: asyncio.Task[None] | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._lists = 0
        self._running: dict[Key, _Running] = {}
        self._unwritten: dict[Key, None] = {}
        self._has_unwritten = asyncio.Event()
        self._warned: dict[str, float] = {}

    def stats(self) -> dict[str, str]:
        """The section of `consul info`: the size of the group, and this agent's share."""
        nodes = {node for node, _ in self._running}
        return {"agents": str(len(self._agents)), "checks": str(len(self._running)), "nodes": str(len(nodes))}

    def _warn(self, text: str, **fields: str) -> None:
        """Each text at most once in `WARN_AGAIN_S`."""
        now = self._tools.clock.monotonic()
        if now >= self._warned.get(text, now):
            self._warned[text] = now + WARN_AGAIN_S
            self._log.warn(text, **fields)

    # --- the group ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Stay in the group until cancelled."""
        loop = asyncio.get_running_loop()
        self._tasks.start(self._write_results(), "external results")
        self._tasks.start(self._publish_reports(), "external reports")
        failing_since = loop.time()
        try:
            while True:
                began = loop.time()
                try:
                    async with timeout(CALL_S):
                        agents = await self._group.renew()
                except (ConsulError, TimeoutError) as error:
                    if loop.time() - failing_since >= self._group.ttl_s:  # not for a start or an election
                        self._warn("Cannot take part in external checks", error=str(error) or "no answer")
                else:
                    failing_since = began
                    self._take_part(agents, until=began + self._group.ttl_s)
                await sleep(RENEW_S)
        finally:
            if self._expiry is not None:
                self._expiry.cancel()
            await self._tasks.close()

    def _take_part(self, agents: tuple[str, ...], *, until: float) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_at(until, self._expired)
        if agents != self._agents:
            self._log.info("Sharing external checks", agents=len(agents))
            self._agents = agents
            if self._follower is not None:
                self._follower.cancel()
            self._follower = self._tasks.start_task(self._follow(agents), "external catalog")

    def _expired(self) -> None:
        """The others may take over from now on."""
        self._log.warn("Stopping external checks: the session was not renewed in time", checks=len(self._running))
        self._agents = ()
        if self._follower is not None:
            self._follower.cancel()
        for key in list(self._running):
            self._stop(key)

    async def _publish_reports(self) -> None:
        """Tell the servers what this agent runs."""
        published, due = Report("", {}, {}, ()), 0.0
        while True:
            await sleep(REPORT_PAUSE_S)
            if not self._agents:
                continue
            report, now = self._own_report(), self._tools.clock.monotonic()
            if report == published or (now < due and _outline(report) == _outline(published)):
                continue
            try:
                async with timeout(CALL_S):
                    await self._group.publish(report)
            except (ConsulError, TimeoutError) as error:
                self._warn("Cannot report on external checks", error=str(error) or "no answer")
            else:
                published, due = report, now + REPORT_AGAIN_S

    def _own_report(self) -> Report:
        return Report(self._group.session, {each.name: each.ran_unix_s for each in self._running.values()}, {}, ())

    # --- the share ------------------------------------------------------------------------------------------------

    async def _follow(self, agents: Sequence[str]) -> None:
        """Run the share that this agent has among `agents`, as the catalog changes."""
        index, known, is_first = 0, dict[str, bool](), True
        await paced(self._share([each.row for each in self._running.values()], agents, known))
        while True:
            request = ChecksInStateRequest(
                datacenter=self._settings.datacenter,
                state="any",
                node_meta_filters=EXTERNAL,
                min_query_index=index,
                max_query_time=duration(LIST_WAIT_S),
                token=self._token(),
            )
            self._lists += 1
            try:
                async with timeout(2 * CALL_S + (LIST_WAIT_S if index else 0)):
                    reply = await self._tools.caller.call(HEALTH_CHECKS_IN_STATE, request)
            except (ConsulError, TimeoutError) as error:
                index = 0
                self._warn("Cannot list external checks", error=str(error) or "no answer")
            else:
                if not reply.health_checks and (known or is_first):  # servers do not tell what ACLs hide
                    self._log.info("No external node has checks, or the token may not read them")
                index, is_first = reply.index, False
                known = await paced(self._share(reply.health_checks or (), agents, known))
            await sleep(LIST_PAUSE_S)

    def _share(
        self, rows: Sequence[HealthCheck], agents: Sequence[str], known: dict[str, bool]
    ) -> Steps[dict[str, bool]]:
        """Run those of `rows` that are this agent's, and no others. Gives, as `known` has, which nodes are its own."""
        is_own: dict[str, bool] = {}
        kept: set[Key] = set()
        for count, row in enumerate(rows, 1):
            if row.node not in is_own:
                is_known = row.node in known
                is_own[row.node] = known[row.node] if is_known else owner(row.node, agents) == self._settings.node
            if is_own[row.node] and len(kept) >= CHECKS_MAX:
                self._warn("Too many external checks for one agent, the others are not run", limit=str(CHECKS_MAX))
            elif is_own[row.node] and self._keep_running(row):
                kept.add((row.node, row.check_id))
            if count % SLICE == 0:
                yield
        for key in [key for key in self._running if key not in kept]:
            self._stop(key)
        return is_own

    def _keep_running(self, row: HealthCheck) -> bool:
        """Start a check, or take note of its row. False if it is none to run."""
        key = row.node, row.check_id
        running = self._running.get(key)
        if running is not None and (
            running.written_during == self._lists and row.modify_index < running.row.modify_index
        ):
            return True
        if running is not None and _identity(running.row) == _identity(row):
            running.row = row
            self._note_change(key, running)
            return True
        self._stop(key)
        if (check := check_of(row.definition)) is None:
            if row.definition.interval > 0:
                self._warn("External checks are run only for HTTP and TCP", node=row.node, check=row.check_id)
            return False
        running = self._running[key] = _Running(row)
        if row.output:
            running.output_due = self._tools.clock.monotonic() + self._settings.update_interval_s
        probe = probe_of(check, self._tools, output_limit(check, self._settings.output_bytes_max))
        work = run_probe(check, probe, partial(self._report, key), self._tools.random, first_s_max=FIRST_RUN_S_MAX)
        running.task = self._tasks.start_task(work, f"external check {row.node}/{row.check_id}")
        return True

    def _stop(self, key: Key) -> None:
        self._unwritten.pop(key, None)
        if (running := self._running.pop(key, None)) is not None and running.task is not None:
            running.task.cancel()

    # --- results --------------------------------------------------------------------------------------------------

    def _report(self, key: Key, _: str, status: str, output: str) -> None:
        if (running := self._running.get(key)) is None:
            return
        running.ran_unix_s = int(seconds(self._tools.clock.wall_ns()))
        running.result = Result(status, "" if self._settings.discards_output else output)
        if status != CRITICAL:
            running.critical_since = None
        elif running.critical_since is None:
            running.critical_since = self._tools.clock.monotonic()
        self._note_change(key, running)

    def _note_change(self, key: Key, running: _Running) -> None:
        if self._operations(running):
            self._unwritten[key] = None
            self._has_unwritten.set()

    def _operations(self, running: _Running) -> tuple[TxnOp, ...]:
        """What is to be written for a check now; nothing while the catalog says what it should."""
        row, result, now = running.row, running.result, self._tools.clock.monotonic()
        if result is None:
            return ()
        limit_s, since = seconds(row.definition.deregister_critical_service_after), running.critical_since
        is_reaped = bool(row.service_id) and since is not None and 0 < limit_s <= now - since
        is_news = result.status != row.status or (
            result.output != row.output and (now >= running.output_due or not row.output)
        )
        if not (is_reaped or is_news):
            return ()
        update = TxnOp(check=TxnCheckOp(verb="cas", check=replace(row, status=result.status, output=result.output)))
        if not is_reaped:
            return (update,)
        service = NodeService(id=row.service_id, service=row.service_name)
        return update, TxnOp(service=TxnServiceOp(verb="delete", node=row.node, service=service))

    async def _write_results(self) -> None:
        """What fails is written after the check's next run, or the next list."""
        while True:
            await self._has_unwritten.wait()
            await sleep(WRITE_PAUSE_S)
            self._has_unwritten.clear()
            while batch := self._next_batch():
                try:
                    async with timeout(CALL_S):
                        await self._write(batch)
                except (ConsulError, TimeoutError) as error:
                    self._warn("Cannot write results of external checks", error=str(error) or "no answer")
                    await sleep(RENEW_S)

    def _next_batch(self) -> list[tuple[Key, TxnOp]]:
        batch: list[tuple[Key, TxnOp]] = []
        rows = size = 0
        while self._unwritten and rows < WRITES_MAX and size < WRITE_BYTES_MAX:
            del self._unwritten[key := next(iter(self._unwritten))]
            operations = self._operations(self._running[key])
            if problem := unavailable(operations, self._gate):  # the write would strip the definition
                self._warn("Cannot write the result of an external check", node=key[0], check=key[1], error=problem)
            elif operations:
                batch += [(key, operation) for operation in operations]
                rows, size = rows + 1, size + len(encode(operations[0]))
                if len(operations) > 1:
                    break  # the service takes its other checks with it
        return batch

    async def _write(self, batch: Sequence[tuple[Key, TxnOp]]) -> None:
        """One transaction. If it fails, the checks that are not to blame go into the next. Raises ConsulError."""
        request = TxnRequest(
            datacenter=self._settings.datacenter, ops=tuple(op for _, op in batch), token=self._token()
        )
        reply = await self._tools.caller.call(TXN_APPLY, request)
        if reply.errors:
            refused = {batch[error.op_index][0]: error.what for error in reply.errors if error.op_index < len(batch)}
            for key, what in refused.items():
                if not what.endswith("index is stale"):
                    self._warn("Cannot write the result of an external check", node=key[0], check=key[1], error=what)
            self._unwritten |= {
                key: None for key, _ in batch if refused and key not in refused and key in self._running
            }
            return
        for row in (result.check for result in reply.results or () if result.check is not None):
            running = self._running.get((row.node, row.check_id))
            if running and _identity(running.row) == _identity(row) and row.modify_index >= running.row.modify_index:
                running.row, running.written_during = row, self._lists
                running.output_due = self._tools.clock.monotonic() + self._settings.update_interval_s
        for _, operation in batch:
            if (gone := operation.service) is not None:
                self._deregistered(gone.node, gone.service.id)

    def _deregistered(self, node: str, service_id: str) -> None:
        self._log.info("External service was critical for too long, deregistered", node=node, service=service_id)
        for key in [key for key, each in self._running.items() if key[0] == node and each.row.service_id == service_id]:
            self._stop(key)


def _outline(report: Report) -> Report:
    """A report with whether each check has run, instead of when."""
    return replace(report, last_runs={name: min(ran_s, 1) for name, ran_s in report.last_runs.items()})


def _identity(row: HealthCheck) -> object:
    """What must stay the same for earlier results of a check to count."""
    return row.create_index, row.service_id, row.definition
