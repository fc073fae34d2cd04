"""Marks external checks critical when no agent runs them.

This runs on the leader, so that it depends on neither a check runner nor an ACL token.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import batched

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.external_checks import UNATTENDED, Runners, external_checks
from pyconsul_agent.state.keys import check_key
from pyconsul_agent.state.registration import CRITICAL
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.health import ExternalCheck
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import TxnRequest
from pyconsul_agent.structs.txn import TxnCheckOp, TxnKVOp, TxnOp
from pyconsul_agent.structs.versioned_fields import unsupported_field_error
from pyconsul_agent.wire.external_checks import NOT_RUN_PREFIX, REPORTS_PREFIX, is_external

UNATTENDED_TIMEOUT_S = 60.0
"""How long a check may go without a runner. This allows time for a failover, or for the only runner to restart."""
REPORT_KEPT_S = 3600.0
"""How long a departed agent's report is kept while other agents are running checks."""
OPERATIONS_MAX = 32


class UnattendedChecks:
    """Looks for external checks without a runner, during one term of leadership."""

    def __init__(
        self, store: Store, proposer: Proposer, version_gate: VersionGate, now: Callable[[], float], log: Log
    ) -> None:
        self._store = store
        self._proposer = proposer
        self._version_gate = version_gate
        self._now = now
        self._log = log
        self._unattended_since: dict[tuple[str, str], float] = {}
        self._runner_gone_since: dict[str, float] = {}

    async def fail_unattended(self) -> None:
        """Fail checks that were unattended for `UNATTENDED_TIMEOUT_S`, and delete old reports.

        Failed writes are retried next time.
        """
        runners = Runners(self._store)
        rows = await run_paced(external_checks(self._store, runners))
        unattended_checks = {(row.node, row.check_id): row for row in rows if row.state == UNATTENDED}
        self._unattended_since = self._update_start_times(self._unattended_since, unattended_checks)
        self._runner_gone_since = self._update_start_times(
            self._runner_gone_since, runners.gone if runners.agents else ()
        )
        overdue_checks = [
            unattended_checks[key]
            for key, started_at in self._unattended_since.items()
            if self._now() - started_at >= UNATTENDED_TIMEOUT_S
        ]
        try:
            for some_checks in batched(overdue_checks, OPERATIONS_MAX, strict=False):
                await self._write(tuple(self._failure_ops(some_checks)))
            for agent in [
                agent
                for agent, started_at in self._runner_gone_since.items()
                if self._now() - started_at >= REPORT_KEPT_S
            ]:
                report = DirEntry(key=REPORTS_PREFIX + agent.encode(errors="surrogateescape"))
                await self._write((TxnOp(kv=TxnKVOp(verb="delete", dir_ent=report)),))
        except RPCError as error:
            self._log.error("failed to update external checks", error=str(error))

    def _update_start_times[T](self, start_times: dict[T, float], present_keys: Iterable[T]) -> dict[T, float]:
        now = self._now()
        return {key: start_times.get(key, now) for key in present_keys}

    def _failure_ops(self, checks: Iterable[ExternalCheck]) -> Iterator[TxnOp]:
        tables = self._store.tables
        for check in checks:
            node = tables.nodes.get(fold(check.node))
            row = tables.checks.get(check_key(check.node, check.check_id))
            output = NOT_RUN_PREFIX + check.reason
            if node is None or row is None or not is_external(node) or (row.status, row.output) == (CRITICAL, output):
                continue
            # With an unsupported field, the write would strip the definition.
            if not unsupported_field_error(row, self._version_gate, ignored_fields=()):
                self._log.warn(
                    "an external check has no agent to run it", node=row.node, check=row.check_id, reason=check.reason
                )
                yield TxnOp(check=TxnCheckOp(verb="cas", check=replace(row, status=CRITICAL, output=output)))

    async def _write(self, operations: tuple[TxnOp, ...]) -> None:
        if operations:
            await propose(self._proposer, CommandType.TXN, TxnRequest(ops=operations))
