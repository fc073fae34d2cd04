"""Derives the problems of machines and services from the catalog and from what is expected in it. Does no I/O."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence

from pyconsul_agent.ops.monitoring.problems.expected import SERVERS_SERVICE, ExpectationTracker
from pyconsul_agent.record import Record, replace
from pyconsul_agent.state.failing_instances import (
    MAINTENANCE,
    FailingInstance,
    combined_state,
    failing_checks,
    failing_instances,
    instance_count,
    output_summary,
)
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.diagnosis import CRITICAL, WARNING
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.notifications import (
    CLUSTER,
    CRASH_LOOP,
    LOST_WHILE_FAILING,
    LOST_WITH_MACHINE,
    NODE,
    SERVICE,
    MissingService,
    Problem,
)

DETAILS_MAX = 10
MISSING_SUMMARIES = {
    CRASH_LOOP: "Service {} keeps appearing and disappearing without staying healthy.",
    LOST_WHILE_FAILING: "Service {} is missing: its last instance was removed while it was failing.",
    LOST_WITH_MACHINE: "Service {} is missing: its last instance went away with its machine.",
}


class Detection(Record):
    """A problem, with the facts that decide when it is sent and who may see it."""

    problem: Problem
    instances: tuple[str, ...] = ()
    """The failing instances of a service. Each is timed separately, so that a rolling deployment does not add up."""
    nodes: tuple[str, ...] = ()
    """The nodes that the details name."""
    output: str = ""
    """The output of a service's failing check. A check that has not run yet has none."""
    explains: tuple[str, ...] = ()
    cause: str = ""
    """A problem is not sent to a receiver that hears of one whose `explains` includes this."""


class CatalogProblemDetector:
    """One evaluation of the catalog.

    `required_services` has the services that must always have an instance. `is_member` returns whether gossip knows a
    node, in any status.
    """

    def __init__(
        self,
        store: Store,
        expectations: ExpectationTracker,
        required_services: Sequence[str],
        is_member: Callable[[str], bool],
    ) -> None:
        self._store = store
        self._expectations = expectations
        self._required_services = required_services
        self._is_member = is_member
        self._enrolled_machines = expectations.enrolled_machines()
        self._absent_by_name = expectations.absent_machines()
        self._missing_services = {service.name.lower(): service for service in expectations.missing_services()}
        self._node_checks: dict[str, list[HealthCheck]] = defaultdict(list)
        for check in failing_checks(store):
            if not check.service_id:
                self._node_checks[check.node].append(check)
        instances = failing_instances(store)
        self._instances = [instance for instance in instances if instance.state != MAINTENANCE]
        unusable_counts = Counter(instance.service.lower() for instance in instances if instance.state != WARNING)
        self._down_services = {
            name
            for name in {instance.service.lower() for instance in self._instances if instance.state == CRITICAL}
            if unusable_counts[name] == instance_count(store, name)
        }
        self.exempt_machines = {
            *(node.lower() for node, checks in self._node_checks.items() if combined_state(checks) == MAINTENANCE),
            *(name for name, machine in self._absent_by_name.items() if machine.was_drained),
            *(name for name, machine in self._enrolled_machines.items() if machine.retire_after_s),
        }
        """The lowercase names of the machines that may be away: drained and ephemeral ones."""

    def detect(self) -> list[Detection]:
        """Return the problems. A machine is reported once, together with the services that it has taken down."""
        machines = [*self._failing_nodes(), *self._absent_machines()]
        explained_services = {name.lower() for machine in machines for name in machine.problem.down or ()}
        services = {
            detection.problem.name.lower(): detection for detection in self._failing_services(explained_services)
        }
        for name, missing_service in self._missing_services.items():
            if name not in explained_services:
                services[name] = _missing_service_problem(missing_service, services.get(name))
        for name in self._required_services:
            if not instance_count(self._store, name) and name.lower() not in explained_services:
                services.setdefault(name.lower(), _required_service_problem(name))
        return [*machines, *services.values(), *self._lost_servers()]

    def _failing_nodes(self) -> Iterator[Detection]:
        by_node: dict[str, set[str]] = defaultdict(set)
        for instance in self._instances:
            by_node[instance.node].add(instance.service)
        for node, checks in self._node_checks.items():
            has_failed, severity = _has_gossip_failure(checks), combined_state(checks)
            if severity == MAINTENANCE or (has_failed and node.lower() in self.exempt_machines):
                continue
            services = sorted(by_node[node])
            outputs = [f"{check.name or check.check_id}: {output_summary(check)}" for check in checks if not has_failed]
            problem = Problem(
                kind=NODE,
                name=node,
                severity=severity,
                summary=f"Node {node} has failed." if has_failed else f"Node {node} has failing checks.",
                details=(*truncate_lines(outputs), *_service_list_detail(services)),
                services=tuple(services),
                down=tuple(name for name in services if severity == CRITICAL and name.lower() in self._down_services),
                has_checks=True,
            )
            yield Detection(problem, nodes=(node,))

    def _absent_machines(self) -> Iterator[Detection]:
        missing_by_node: dict[str, list[MissingService]] = defaultdict(list)
        for service in self._missing_services.values():
            if service.cause == LOST_WITH_MACHINE:
                missing_by_node[service.node.lower()].append(service)
        names = {key: services[0].node for key, services in missing_by_node.items()}
        names |= {
            key: machine.name
            for key, machine in self._enrolled_machines.items()
            if machine.role in ("server", "client")
        }
        names |= {key: machine.name for key, machine in self._absent_by_name.items()}
        for key, name in names.items():
            if key in self.exempt_machines or self._expectations.has_agent(name):
                continue
            absent_machine, down_services = (
                self._absent_by_name.get(key),
                tuple(sorted(service.name for service in missing_by_node[key])),
            )
            has_failed = absent_machine is not None and not absent_machine.has_left
            services = sorted({*down_services, *(absent_machine.services if absent_machine else ())})
            state = (
                "has failed" if has_failed else "has left the cluster" if absent_machine else "is not in the cluster"
            )
            retire_hint = f", or run `pyconsul cluster retire {shlex.quote(name)}` if it is gone permanently"
            action = f"Start its agent{retire_hint if key in self._enrolled_machines else ''}."
            if has_failed and not self._is_member(name):
                # A restored server has never met the machines in its backup. They may be waiting for the takeover.
                state = "is not in the cluster"
                action += " If it is already running, run `pyconsul troubleshoot` on its machine."
            problem = Problem(
                kind=NODE,
                name=name,
                severity=CRITICAL if has_failed or down_services else WARNING,
                summary=f"Node {name} {state}.",
                details=_service_list_detail(services),
                services=tuple(services),
                down=down_services,
                missing=down_services,
                action=action,
            )
            yield Detection(problem, nodes=(name,))

    def _failing_services(self, explained_services: set[str]) -> Iterator[Detection]:
        failures_by_service: dict[str, list[tuple[FailingInstance, HealthCheck]]] = defaultdict(list)
        for instance in self._instances:
            name = instance.service.lower()
            own_checks = [check for check in instance.checks if check.service_id]
            if own_checks and not _has_gossip_failure(instance.checks):
                failures_by_service[name].append((instance, own_checks[0]))  # critical ones come first
            elif name in self._down_services and name not in explained_services:  # its ephemeral machine has failed
                failures_by_service[name].append((instance, instance.checks[0]))
        for key, failures in failures_by_service.items():
            failures.sort(key=lambda pair: (pair[1].status != CRITICAL, pair[0].node))
            name, severity = failures[0][0].service, failures[0][1].status
            details = [
                f"{instance.service_id} on {instance.node} is {check.status}: {output_summary(check)}"
                for instance, check in failures
            ]
            total = instance_count(self._store, name)
            problem = Problem(
                kind=SERVICE,
                name=name,
                severity=severity,
                summary=f"Service {name} is failing on {len(failures)} of {total} instances.",
                details=truncate_lines(details),
                services=(name,),
                down=(name,) if key in self._down_services and severity == CRITICAL else (),
                has_checks=True,
            )
            yield Detection(
                problem,
                instances=tuple(f"{instance.node}/{instance.service_id}" for instance, _ in failures),
                nodes=tuple(instance.node for instance, _ in failures[:DETAILS_MAX]),
                output=next((output_summary(check) for _, check in failures if check.output.strip()), ""),
                explains=(f"service {key}",) if severity == CRITICAL else (),
                cause=self._proxied_service(failures[0][0]),
            )

    def _proxied_service(self, instance: FailingInstance) -> str:
        """Return the cause of a failing sidecar, whose alias check fails whenever its service does."""
        row = self._store.tables.services.get(service_key(instance.node, instance.service_id))
        if row is None or row.service.kind != "connect-proxy":
            return ""
        return f"service {row.service.proxy.destination_service_name.lower()}"

    def _lost_servers(self) -> Iterator[Detection]:
        if count := self._expectations.lost_server_count():
            problem = Problem(
                kind=CLUSTER,
                name="servers",
                severity=WARNING,
                summary=f"The cluster has 1 of its {count} servers left, so it cannot tolerate a server failure.",
                services=(SERVERS_SERVICE,),
                action="Add servers, or run `pyconsul notify dismiss -servers` if one is enough.",
            )
            yield Detection(problem)


def describe_problem(problem: Problem) -> Problem:
    """Return a problem whose texts name the services in `down` and `missing`, which ACLs may have filtered."""
    summary, action = problem.summary, problem.action
    if problem.kind == NODE and problem.down:
        summary += f" No healthy instance is left of {', '.join(truncate_lines(problem.down))}."
    if problem.missing:
        name = shlex.quote(problem.missing[0]) if len(problem.missing) == 1 else "SERVICE"
        action = f"{action} If the service is no longer needed, run `pyconsul notify dismiss {name}`.".lstrip()
    return replace(problem, summary=summary, action=action)


def truncate_lines(lines: Sequence[str]) -> tuple[str, ...]:
    """Return the first lines, and a count of the others."""
    return *lines[:DETAILS_MAX], *([f"and {len(lines) - DETAILS_MAX} more"] if len(lines) > DETAILS_MAX else [])


def _missing_service_problem(service: MissingService, failing_detection: Detection | None) -> Detection:
    """Return the problem of a missing service. In a crash loop, `failing_detection` describes its current instances."""
    last_removal_text = f"{service.instance} on {service.node} was removed"
    last_removal_text += f" while critical: {service.output}" if service.output else "."
    problem = Problem(
        kind=SERVICE,
        name=service.name,
        severity=CRITICAL,
        summary=MISSING_SUMMARIES.get(service.cause, "Service {} is missing.").format(service.name),
        details=failing_detection.problem.details if failing_detection else (last_removal_text,),
        services=(service.name,),
        down=(service.name,),
        missing=(service.name,),
    )
    nodes, output = (failing_detection.nodes, failing_detection.output) if failing_detection else ((service.node,), "")
    return Detection(problem, nodes=nodes, output=output, explains=(f"service {service.name.lower()}",))


def _required_service_problem(name: str) -> Detection:
    problem = Problem(
        kind=SERVICE,
        name=name,
        severity=CRITICAL,
        summary=f"Service {name} has no instances.",
        services=(name,),
        down=(name,),
        action="Start the service, or remove it from `services` in the servers' `notifications`.",
    )
    return Detection(problem)


def _has_gossip_failure(failing: Sequence[HealthCheck]) -> bool:
    return any(check.check_id == SERF_HEALTH for check in failing)


def _service_list_detail(services: Sequence[str]) -> tuple[str, ...]:
    return (f"Its services: {', '.join(truncate_lines(services))}",) if services else ()
