"""Runs external checks: the catalog's check definitions for nodes without an agent, and probes of those nodes.

There are four loops. One maintains membership in the group of agents that share these nodes, one watches the catalog
and runs this agent's share, one writes results, and one reports what is running. Each result is written with a
compare-and-set against the row as it was read, so it never restores or overwrites a row that a client has since
deregistered or changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence, Set
from functools import partial

from pyconsul_agent.agent.checks.external_check import SharedCheck, has_result, is_node_check, runnable_check
from pyconsul_agent.agent.checks.external_group import CheckRunnerGroup
from pyconsul_agent.agent.checks.node_probe import node_probe
from pyconsul_agent.agent.checks.runners import (
    BROKEN_OUTPUT,
    CheckDependencies,
    Probe,
    ProbeLoop,
    Result,
    create_probe,
    log_status,
    output_limit,
)
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING, Thresholds
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.error_codes import ErrorCode, find_code
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs.base import duration, seconds
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import EXTERNAL_NODE, EXTERNAL_PROBE, HealthCheck
from pyconsul_agent.structs.methods import CATALOG_LIST_NODES, CATALOG_NODE_SERVICES, HEALTH_CHECKS_IN_STATE, TXN_APPLY
from pyconsul_agent.structs.requests import ChecksInStateRequest, DCSpecificRequest, NodeSpecificRequest, TxnRequest
from pyconsul_agent.structs.slices import SLICE_ROWS, Steps
from pyconsul_agent.structs.txn import TxnOp
from pyconsul_agent.structs.versioned_fields import unsupported_field_error
from pyconsul_agent.wire import external_checks as external
from pyconsul_agent.wire.external_checks import Report, assigned_agent, needs_runner, row_digest
from pyconsul_agent.wire.msgpack import encode

EXTERNAL_NODE_META = {EXTERNAL_NODE: "true"}
PROBED_NODE_META = {**EXTERNAL_NODE_META, EXTERNAL_PROBE: "true"}
CHECKS_MAX = 16_384
"""The maximum number of checks in one agent's share."""
NODE_PROBE = CheckType(interval=duration(10.0))
NODE_CHECK_NAME = "External Node Status"
FIRST_RUN_S_MAX = 5.0
"""The longest period over which first runs are spread, so that a takeover is quick regardless of the intervals."""
RENEW_INTERVAL_S = 2.0
CALL_TIMEOUT_S = 5.0
LIST_WAIT_S = 15.0
"""The blocking time of the query for checks.

A change to node metadata does not wake that query, so it can take this long to be noticed.
"""
LIST_PAUSE_S = 2.0
"""The pause between list queries, which any change to any check in the datacenter wakes."""
WRITE_PAUSE_S = 0.25
TXN_ROWS_MAX = 32
"""The maximum number of rows per transaction. Each may need two of the 64 operations that all versions allow."""
WRITE_BYTES_MAX = 256 * 1024
WARN_INTERVAL_S = 300.0
REPORT_PAUSE_S = 5.0
"""The minimum interval between reports when this agent's share has changed."""
REPUBLISH_INTERVAL_S = 60.0
"""The minimum interval between reports that differ only in when the checks last ran."""

CheckKey = tuple[str, str]
"""A node name and a check ID."""


class ExternalSettings(Record):
    """The agent's options for external checks."""

    datacenter: str
    node: str
    session_ttl_min_s: float
    update_interval_s: float
    """How long writing new output is delayed if the status has not changed."""
    output_bytes_max: int
    discards_output: bool
    success_before_passing: int = 0
    failures_before_critical: int = 0


class ExternalChecks:
    """Runs this agent's share of the external checks."""

    def __init__(
        self,
        dependencies: CheckDependencies,
        settings: ExternalSettings,
        version_gate: VersionGate,
        token: Callable[[], str],
        log: Log,
    ) -> None:
        self._dependencies = dependencies
        self._settings = settings
        self._version_gate = version_gate
        self._token = token
        self._log = log
        self._runner_group = CheckRunnerGroup(
            dependencies.caller,
            datacenter=settings.datacenter,
            node=settings.node,
            token=token,
            ttl_s=settings.session_ttl_min_s,
        )
        self._tasks = TaskOwner(log)
        self._agents: tuple[str, ...] = ()
        self._watch_task: asyncio.Task[None] | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._list_generation = 0
        self._running_checks: dict[CheckKey, SharedCheck] = {}
        self._runners: dict[CheckKey, asyncio.Task[None]] = {}
        self._probed_addresses: dict[str, str] = {}
        self._unwritten_checks: dict[CheckKey, None] = {}
        self._has_unwritten = asyncio.Event()
        self._warned_at: dict[str, float] = {}

    def stats(self) -> dict[str, str]:
        """Return the section for `consul info`: the size of the group, and this agent's share."""
        nodes = {node for node, _ in self._runners}
        return {"agents": str(len(self._agents)), "checks": str(len(self._runners)), "nodes": str(len(nodes))}

    def _warn(self, text: str, **fields: str) -> None:
        """Log a warning, but each distinct text at most once per `WARN_INTERVAL_S`."""
        now = self._dependencies.clock.monotonic()
        if now >= self._warned_at.get(text, now):
            self._warned_at[text] = now + WARN_INTERVAL_S
            self._log.warn(text, **fields)

    # --- the group ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Participate in the group of agents that run external checks, until cancelled."""
        loop = asyncio.get_running_loop()
        self._tasks.keep_running(self._write_results, "external results")
        self._tasks.keep_running(self._publish_reports, "external reports")
        failing_since = loop.time()
        try:
            while True:
                started_at = loop.time()
                try:
                    async with timeout(CALL_TIMEOUT_S):
                        agents = await self._runner_group.renew()
                except (ConsulError, TimeoutError) as error:
                    if loop.time() - failing_since >= self._runner_group.ttl_s:
                        # Do not warn during startup or an election.
                        self._warn("Cannot participate in running external checks", error=str(error) or "no response")
                else:
                    failing_since = started_at
                    self._update_agents(agents, until=started_at + self._runner_group.ttl_s)
                await sleep(RENEW_INTERVAL_S)
        finally:
            if self._expiry_timer is not None:
                self._expiry_timer.cancel()
            await self._tasks.close()
            self._stop_checks()  # a run after a failure then starts them again

    def _update_agents(self, agents: tuple[str, ...], *, until: float) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_timer = asyncio.get_running_loop().call_at(until, self._on_session_expired)
        if agents != self._agents:
            self._log.info("Sharing external checks with other agents", agents=len(agents))
            self._agents = agents
            if self._watch_task is not None:
                self._watch_task.cancel()
            self._watch_task = self._tasks.keep_running_task(partial(self._watch_catalog, agents), "external catalog")

    def _on_session_expired(self) -> None:
        """Stop all checks, because the session may have expired and other agents may take them over."""
        self._log.warn(
            "Stopping external checks: the session was not renewed in time", checks=len(self._running_checks)
        )
        self._stop_checks()

    def _stop_checks(self) -> None:
        self._agents = ()
        if self._watch_task is not None:
            self._watch_task.cancel()
        for key in list(self._running_checks):
            self._stop_runner(key)

    async def _publish_reports(self) -> None:
        """Periodically report to the servers which checks this agent runs."""
        last_report = Report("", {}, {}, ())
        republish_at = 0.0
        while True:
            await sleep(REPORT_PAUSE_S)
            if not self._agents:
                continue
            report = self._own_report()
            now = self._dependencies.clock.monotonic()
            if report == last_report or (
                now < republish_at and _without_run_times(report) == _without_run_times(last_report)
            ):
                continue
            try:
                async with timeout(CALL_TIMEOUT_S):
                    await self._runner_group.publish(report)
            except (ConsulError, TimeoutError) as error:
                self._warn("Cannot report the state of external checks", error=str(error) or "no response")
            else:
                last_report, republish_at = report, now + REPUBLISH_INTERVAL_S

    def _own_report(self) -> Report:
        checks = self._running_checks.values()
        return Report(
            self._runner_group.session,
            {check.name: check.ran_unix_s for check in checks},
            {check.name: problem for check in checks if (problem := self._write_problem(check))},
            [
                row_digest(check.row)
                for check in checks
                if check.row.definition.expect or check.problem == external.HELD
            ],
        )

    def _write_problem(self, shared_check: SharedCheck) -> str:
        """Return why a check's results do not reach the catalog, or "" if they do."""
        if unsupported_field_error(shared_check.row, self._version_gate, ignored_fields=()):
            return external.HELD
        return shared_check.problem or (external.REFUSED if shared_check.is_refused else "")

    # --- the share ------------------------------------------------------------------------------------------------

    async def _watch_catalog(self, agents: Sequence[str]) -> None:
        """Watch the catalog, and run the checks that are assigned to this agent out of `agents`."""
        index = 0
        ownership = dict[str, bool]()
        is_first = True
        await run_paced(
            self._run_assigned([shared_check.row for shared_check in self._running_checks.values()], agents, ownership)
        )
        while True:
            request = ChecksInStateRequest(
                datacenter=self._settings.datacenter,
                state="any",
                node_meta_filters=EXTERNAL_NODE_META,
                min_query_index=index,
                max_query_time=duration(LIST_WAIT_S),
                token=self._token(),
            )
            self._list_generation += 1
            try:
                async with timeout(2 * CALL_TIMEOUT_S + (LIST_WAIT_S if index else 0)):
                    reply = await self._dependencies.caller.call(HEALTH_CHECKS_IN_STATE, request)
                    probed_addresses = await self._fetch_probed_nodes()
            except (ConsulError, TimeoutError) as error:
                index = 0
                self._warn("Cannot list external checks", error=str(error) or "no response")
            else:
                # Servers do not report whether ACLs filtered the result.
                if not (reply.health_checks or probed_addresses) and (ownership or is_first):
                    self._log.info("No checks were found on external nodes, or the token is not allowed to read them")
                index = reply.index
                is_first = False
                self._probed_addresses = probed_addresses
                ownership = await run_paced(
                    self._run_assigned(
                        _with_node_checks(reply.health_checks or (), probed_addresses), agents, ownership
                    )
                )
            await sleep(LIST_PAUSE_S)

    async def _fetch_probed_nodes(self) -> dict[str, str]:
        """Return the addresses of the nodes to probe, by node name. Raises ConsulError."""
        request = DCSpecificRequest(
            datacenter=self._settings.datacenter, node_meta_filters=PROBED_NODE_META, token=self._token()
        )
        reply = await self._dependencies.caller.call(CATALOG_LIST_NODES, request)
        return {node.node: node.address or node.node for node in reply.nodes or ()}

    async def _ports_of(self, node: str) -> list[int]:
        """Return the ports of a node's services, retrying until a server responds or the session ends."""
        request = NodeSpecificRequest(datacenter=self._settings.datacenter, node=node, token=self._token())
        while True:
            try:
                async with timeout(CALL_TIMEOUT_S):
                    node_services = (await self._dependencies.caller.call(CATALOG_NODE_SERVICES, request)).node_services
            except (ConsulError, TimeoutError) as error:
                self._warn("Cannot list the services of an external node", node=node, error=str(error) or "no response")
                await sleep(RENEW_INTERVAL_S)
            else:
                services = (node_services.services if node_services else None) or {}
                return sorted({service.port for service in services.values() if service and 0 < service.port <= 0xFFFF})

    def _run_assigned(
        self, rows: Sequence[HealthCheck], agents: Sequence[str], known_ownership: dict[str, bool]
    ) -> Steps[dict[str, bool]]:
        """Run exactly those `rows` that are assigned to this agent.

        Return which nodes this agent owns, in the same format as `known_ownership`.
        """
        is_owned_by_node: dict[str, bool] = {}
        assigned_keys: set[CheckKey] = set()
        expect_checks = self._checks_with_expect()
        for count, row in enumerate(rows, 1):
            if row.node not in is_owned_by_node:
                is_known = row.node in known_ownership
                if is_known:
                    is_owned_by_node[row.node] = known_ownership[row.node]
                else:
                    is_owned_by_node[row.node] = assigned_agent(row.node, agents) == self._settings.node
            if is_owned_by_node[row.node] and len(assigned_keys) >= CHECKS_MAX:
                self._warn(
                    "Too many external checks for one agent; skipping those over the limit", limit=str(CHECKS_MAX)
                )
            elif is_owned_by_node[row.node] and self._ensure_running(row, expect_checks):
                assigned_keys.add((row.node, row.check_id))
            if count % SLICE_ROWS == 0:
                yield
        for key in [key for key in self._running_checks if key not in assigned_keys]:
            self._stop_runner(key)
        return is_owned_by_node

    def _checks_with_expect(self) -> set[str]:
        """Return the checks known to have `Expect` while a Consul server is present.

        A Consul leader lists them without that field.
        """
        if not self._version_gate.own_refusal("Expect"):
            return set()
        return self._runner_group.checks_with_expect() | set(self._own_report().expecting)

    def _ensure_running(self, row: HealthCheck, expect_checks: Set[str]) -> bool:
        """Start a check, or update its row if it is already running. Return False if it needs no runner."""
        key = row.node, row.check_id
        shared_check = self._running_checks.get(key)
        if (
            shared_check is not None
            and shared_check.written_during_query == self._list_generation
            and row.modify_index < shared_check.row.modify_index
        ):
            return True
        address = self._probed_addresses.get(row.node, "") if is_node_check(row) else ""
        problem = ""
        if expect_checks and not row.definition.expect and row_digest(row) in expect_checks:
            problem = external.HELD
        if (
            shared_check is not None
            and shared_check.is_same(row)
            and shared_check.address == address
            and (bool(problem) == (shared_check.problem == external.HELD))
        ):
            shared_check.row = row
            self._note_change(key, shared_check)
            return True
        self._stop_runner(key)
        if not (needs_runner(row) or is_node_check(row)):
            return False
        shared_check = self._running_checks[key] = SharedCheck(row, address, problem)
        if not problem:
            self._start_runner(key, shared_check)
        return True

    def _start_runner(self, key: CheckKey, shared_check: SharedCheck) -> None:
        row = shared_check.row
        settings = self._settings
        if shared_check.address:
            check = NODE_PROBE
            probe = node_probe(shared_check.address, partial(self._ports_of, row.node), self._dependencies)
        elif (definition := runnable_check(row.definition)) is not None:
            check = definition
            probe = create_probe(definition, self._dependencies, output_limit(definition, settings.output_bytes_max))
        else:
            if needs_runner(row):
                shared_check.problem = external.NOT_RUNNABLE
                shared_check.result = Result(
                    CRITICAL, external.NOT_RUN_PREFIX + external.PROBLEM_MESSAGES[shared_check.problem]
                )
            self._note_change(key, shared_check)
            return
        thresholds = Thresholds(settings.success_before_passing, settings.failures_before_critical)
        if has_result(row):
            shared_check.output_due_at = self._dependencies.clock.monotonic() + settings.update_interval_s
            thresholds.resume()
        probe_loop = ProbeLoop(
            check,
            partial(self._run_probe, shared_check, probe),
            partial(self._record_result, key),
            self._dependencies.random,
            self._log,
            first_s_max=FIRST_RUN_S_MAX,
            thresholds=thresholds,
        )
        self._runners[key] = self._tasks.keep_running_task(
            probe_loop.run,
            "external check",
            name=f"external check {row.node}/{row.check_id}",
            on_keeps_failing=partial(self._record_result, key, row.check_id, CRITICAL, BROKEN_OUTPUT),
        )

    def _stop_runner(self, key: CheckKey) -> None:
        self._unwritten_checks.pop(key, None)
        self._running_checks.pop(key, None)
        if (task := self._runners.pop(key, None)) is not None:
            task.cancel()

    # --- results --------------------------------------------------------------------------------------------------

    async def _run_probe(self, shared_check: SharedCheck, probe: Probe) -> Result:
        try:
            return await probe()
        finally:
            shared_check.ran_unix_s = int(seconds(self._dependencies.clock.wall_ns()))

    def _record_result(self, key: CheckKey, _: str, status: str, output: str) -> None:
        if (shared_check := self._running_checks.get(key)) is not None:
            is_first_failure = shared_check.result is None and status != PASSING
            if is_first_failure or status != (shared_check.result or shared_check.row).status:
                log_status(self._log, status, node=shared_check.row.node, check=shared_check.row.check_id)
            shared_check.record_result(
                Result(status, "" if self._settings.discards_output else output), self._dependencies.clock.monotonic()
            )
            self._note_change(key, shared_check)

    def _note_change(self, key: CheckKey, shared_check: SharedCheck) -> None:
        if shared_check.operations(self._dependencies.clock.monotonic()):
            self._unwritten_checks[key] = None
            self._has_unwritten.set()

    async def _write_results(self) -> None:
        """Write results in batches. A failed write is retried after the check's next run or the next list query."""
        while True:
            await self._has_unwritten.wait()
            await sleep(WRITE_PAUSE_S)
            self._has_unwritten.clear()
            while batch := self._next_batch():
                try:
                    async with timeout(CALL_TIMEOUT_S):
                        await self._write(batch)
                except (ConsulError, TimeoutError) as error:
                    self._warn("Cannot write results of external checks", error=str(error) or "no response")
                    await sleep(RENEW_INTERVAL_S)

    def _next_batch(self) -> list[tuple[CheckKey, TxnOp]]:
        batch: list[tuple[CheckKey, TxnOp]] = []
        rows = size = 0
        while self._unwritten_checks and rows < TXN_ROWS_MAX and size < WRITE_BYTES_MAX:
            del self._unwritten_checks[key := next(iter(self._unwritten_checks))]
            operations = self._running_checks[key].operations(self._dependencies.clock.monotonic())
            if problem := unsupported_field_error(operations, self._version_gate, ignored_fields=()):
                # The write would strip the definition.
                self._warn("Cannot write the result of an external check", node=key[0], check=key[1], error=problem)
            elif operations:
                batch += [(key, operation) for operation in operations]
                rows = rows + 1
                size = size + len(encode(operations[0]))
                if len(operations) > 1:
                    break  # deregistering the service also removes its other checks
        return batch

    async def _write(self, batch: Sequence[tuple[CheckKey, TxnOp]]) -> None:
        """Write one transaction. If it fails, requeue the checks that did not cause the failure. Raises ConsulError."""
        request = TxnRequest(
            datacenter=self._settings.datacenter, ops=tuple(op for _, op in batch), token=self._token()
        )
        reply = await self._dependencies.caller.call(TXN_APPLY, request)
        if reply.errors:
            errors_by_key = {
                batch[error.op_index][0]: error.what for error in reply.errors if error.op_index < len(batch)
            }
            for key, reason in errors_by_key.items():
                if not find_code(reason, ErrorCode.STALE_INDEX) and key in self._running_checks:
                    self._running_checks[key].is_refused = True
                    self._warn("Cannot write the result of an external check", node=key[0], check=key[1], error=reason)
            self._unwritten_checks |= {
                key: None
                for key, _ in batch
                if errors_by_key and key not in errors_by_key and key in self._running_checks
            }
            return
        for row in (result.check for result in reply.results or () if result.check is not None):
            shared_check = self._running_checks.get((row.node, row.check_id))
            if shared_check and shared_check.is_same(row) and row.modify_index >= shared_check.row.modify_index:
                shared_check.row = row
                shared_check.written_during_query = self._list_generation
                shared_check.is_refused = False
                shared_check.output_due_at = self._dependencies.clock.monotonic() + self._settings.update_interval_s
        for _, operation in batch:
            if (service_op := operation.service) is not None:
                self._on_deregistered(service_op.node, service_op.service.id)

    def _on_deregistered(self, node: str, service_id: str) -> None:
        self._log.info("Deregistered an external service that was critical for too long", node=node, service=service_id)
        for key in [
            key
            for key, shared_check in self._running_checks.items()
            if key[0] == node and shared_check.row.service_id == service_id
        ]:
            self._stop_runner(key)


def _without_run_times(report: Report) -> Report:
    """Return the report with each run time reduced to whether the check has run."""
    return replace(report, last_runs={name: min(ran_unix_s, 1) for name, ran_unix_s in report.last_runs.items()})


def _with_node_checks(rows: Sequence[HealthCheck], probed_nodes: Iterable[str]) -> list[HealthCheck]:
    """Return `rows`, plus a row without an index for each probed node whose node check has not been written yet."""
    checked_nodes = {row.node for row in rows if row.check_id == external.NODE_CHECK_ID}
    unchecked_nodes = (node for node in probed_nodes if node not in checked_nodes)
    return [
        *rows,
        *(HealthCheck(node=node, check_id=external.NODE_CHECK_ID, name=NODE_CHECK_NAME) for node in unchecked_nodes),
    ]
