"""Tracks one external check assigned to this agent, and decides which results to write back. Performs no I/O."""

from __future__ import annotations

from pyconsul_agent.agent.checks.runners import Result
from pyconsul_agent.agent.checks.status import CRITICAL, is_first_failure_output
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import duration, seconds
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck, HealthCheckDefinition
from pyconsul_agent.structs.txn import TxnCheckOp, TxnOp, TxnServiceOp
from pyconsul_agent.wire.external_checks import NODE_CHECK_ID, NOT_RUN_PREFIX, check_digest, needs_runner

DEFAULT_INTERVAL = duration(30.0)
"""The interval for check definitions that do not specify one."""


def runnable_check(definition: HealthCheckDefinition) -> CheckType | None:
    """Return the check to run, or None if it is not a network check.

    Only the listed fields are copied, so it is never a script.
    """
    if not (definition.http or definition.tcp or definition.udp or definition.grpc or definition.h2ping):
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
        udp=definition.udp,
        grpc=definition.grpc,
        grpc_use_tls=definition.grpc_use_tls,
        h2ping=definition.h2ping,
        h2ping_use_tls=definition.h2ping_use_tls,
        tls_server_name=definition.tls_server_name,
        tls_skip_verify=definition.tls_skip_verify,
        interval=definition.interval if definition.interval > 0 else DEFAULT_INTERVAL,
        timeout=max(definition.timeout, duration(0)),
        output_max_size=definition.output_max_size,
    )


def is_node_check(row: HealthCheck) -> bool:
    """Return whether the row is the node check that `external-probe` requests."""
    return row.check_id == NODE_CHECK_ID and not row.service_id and not needs_runner(row)


def has_result(row: HealthCheck) -> bool:
    """Return whether the row's output came from an actual run."""
    return bool(row.output) and not row.output.startswith(NOT_RUN_PREFIX)


class SharedCheck:
    """The state of one assigned check.

    `row` is its last known catalog row. `address` is set for the node check of a probed node.
    """

    __slots__ = (
        "address",
        "critical_since",
        "is_refused",
        "name",
        "output_due_at",
        "problem",
        "ran_unix_s",
        "result",
        "row",
        "written_during_query",
    )

    def __init__(self, row: HealthCheck, address: str = "", problem: str = "") -> None:
        self.row = row
        self.address = address
        self.problem = problem
        """The reason why the check is not run, as a key of `PROBLEMS`."""
        self.name = check_digest(row.node, row.check_id)
        self.ran_unix_s = 0
        self.result: Result | None = None
        self.is_refused = False
        """Whether the servers rejected this check's last write."""
        self.critical_since: float | None = None
        self.output_due_at = 0.0
        """The earliest time at which a result is written if only its output has changed."""
        self.written_during_query = -1
        """The number of the list query that was in flight during the last write. Its reply may predate that write."""

    def is_same(self, row: HealthCheck) -> bool:
        """Return whether earlier results still apply to `row`. A node check has no index before its first write."""
        current_row = self.row
        return current_row.create_index in (0, row.create_index) and (
            current_row.service_id,
            current_row.definition,
        ) == (
            row.service_id,
            row.definition,
        )

    def record_result(self, result: Result, now: float) -> None:
        """Record a result that has passed the thresholds."""
        self.result = result
        if result.status != CRITICAL:
            self.critical_since = None
        elif self.critical_since is None:
            self.critical_since = now

    def operations(self, now: float) -> tuple[TxnOp, ...]:
        """Return the operations to write now, or none if the catalog is up to date."""
        row = self.row
        result = self.result
        if is_node_check(row) and not self.address:
            return (TxnOp(check=TxnCheckOp(verb="delete-cas", check=row)),)
        if result is None:
            return ()
        limit_s = seconds(row.definition.deregister_critical_service_after)
        critical_since = self.critical_since
        should_reap = bool(row.service_id) and critical_since is not None and 0 < limit_s <= now - critical_since
        is_due = (
            now >= self.output_due_at
            or not has_result(row)
            or is_first_failure_output(result.status, row.output, result.output)
        )
        has_changed = result.status != row.status or (result.output != row.output and is_due)
        if not (should_reap or has_changed or self.is_refused):
            return ()
        update = TxnOp(check=TxnCheckOp(verb="cas", check=replace(row, status=result.status, output=result.output)))
        if not should_reap:
            return (update,)
        service = NodeService(id=row.service_id, service=row.service_name)
        return update, TxnOp(service=TxnServiceOp(verb="delete", node=row.node, service=service))
