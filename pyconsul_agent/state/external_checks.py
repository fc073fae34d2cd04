"""Lists external checks (on nodes without an agent) and the agents that run them, based on those agents' reports."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.state.keys import check_key
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.health import EXTERNAL_NODE, ExternalCheck, HealthCheck
from pyconsul_agent.structs.slices import SLICE_ROWS, Steps
from pyconsul_agent.wire import external_checks as external
from pyconsul_agent.wire.external_checks import PREFIX, REPORTS_PREFIX, Report

RUNNING = "running"
UNKNOWN = "unknown"
UNATTENDED = "unattended"
NO_RUNNER_MESSAGE = "no agent with external_checks is running"
DISABLED_HINT = f"; if this is permanent, delete the keys under {PREFIX.decode()}"


class Runners:
    """A point-in-time view of the agents that have `external_checks` enabled."""

    def __init__(self, store: Store) -> None:
        """Read the agents' keys and reports.

        `store` must be unfiltered: permissions apply to the checks, not these keys.
        """
        self._sessions: dict[str, str] = {}
        self._reports: dict[str, Report | None] = {}
        for entry in store.tables.kvs.scan(PREFIX):
            if entry.session:
                self._sessions[_name_from_key(entry.key, PREFIX)] = entry.session
            elif entry.key.startswith(REPORTS_PREFIX):
                self._reports[_name_from_key(entry.key, REPORTS_PREFIX)] = _decode_report(entry.value)
        self.agents = tuple(self._sessions)
        """The agents that currently run external checks."""
        self.gone = tuple(agent for agent in self._reports if agent not in self._sessions)
        """The agents that have left a report but no longer hold a session."""

    def with_runner(self, node: Node, check: HealthCheck) -> ExternalCheck:
        """Return the check together with the agent that runs it and the time of its last run."""
        name = external.check_digest(check.node, check.check_id)
        runs = ((report.last_runs.get(name, 0), agent) for agent, report in self._reports.items() if report)
        last_run_s, last_agent = max(runs, default=(0, ""))
        agent = external.assigned_agent(node.node, self.agents) if self.agents and external.is_external(node) else ""
        state, reason = self._run_state(node, agent, name)
        return ExternalCheck(
            node=check.node,
            check_id=check.check_id,
            name=check.name,
            status=check.status,
            service_id=check.service_id,
            service_name=check.service_name,
            state=state,
            reason=reason,
            agent=agent,
            last_run=GoTime(last_run_s, 0) if last_run_s else None,
            last_run_by=last_agent if last_run_s else "",
        )

    def _run_state(self, node: Node, agent: str, name: str) -> tuple[str, str]:
        if not external.is_external(node):
            return UNATTENDED, f'the node lacks the metadata "{EXTERNAL_NODE}": "true"'
        if not agent:
            return UNATTENDED, NO_RUNNER_MESSAGE + (DISABLED_HINT if self.gone else "")
        report = self._reports.get(agent)
        if report is None or report.session != self._sessions[agent]:
            return UNKNOWN, f"agent {agent} has not reported: it is still starting, or runs Consul"
        if problem := report.problems.get(name):
            return UNATTENDED, external.PROBLEM_MESSAGES.get(problem, f"agent {agent} cannot run the check")
        if name not in report.last_runs:
            return (
                UNATTENDED,
                f"agent {agent} has not picked up the check; its token may lack read access to the node or service",
            )
        return (RUNNING, "") if report.last_runs[name] else (UNKNOWN, f"agent {agent} has not run the check yet")


def _name_from_key(key: bytes, prefix: bytes) -> str:
    return key.removeprefix(prefix).decode(errors="surrogateescape")


def _decode_report(value: bytes | None) -> Report | None:
    """Decode a report, or return None if it is invalid. The state of that agent's checks is then unknown."""
    try:
        return external.decode_report(value or b"")
    except DecodeError:
        return None


def external_checks(store: Store, runners: Runners, node_name: str = "") -> Steps[list[ExternalCheck]]:
    """List the checks that need a runner, for one node or all, sorted by node and ID."""
    if node_name:
        nodes = [node] if (node := store.tables.nodes.get(fold(node_name))) else []
    else:
        nodes = yield from store.tables.nodes.scan_in_steps()
    all_checks: list[ExternalCheck] = []
    rows_since_yield = 0
    for node in nodes:
        rows = [runners.with_runner(node, check) for check in _runnable_checks(store, node)]
        all_checks += rows
        if (rows_since_yield := rows_since_yield + 1 + len(rows)) >= SLICE_ROWS:
            rows_since_yield = 0
            yield
    return all_checks


def _runnable_checks(store: Store, node: Node) -> Iterator[HealthCheck]:
    if not external.is_external(node) and store.tables.checks.get(check_key(node.node, SERF_HEALTH)):
        return
    for check in store.tables.checks.lookup("runnable", fold(node.node)):
        if external.needs_runner(check) or external.is_probed(node):
            yield check
