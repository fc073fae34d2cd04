"""Derives the conditions of machines and services from the catalog and from what is expected in it. Does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.ops.monitoring.problems.check_history import is_unchecked
from pyconsul_agent.ops.monitoring.problems.expected import SERVERS_SERVICE, ExpectationTracker
from pyconsul_agent.ops.monitoring.problems.roles import RoleRules
from pyconsul_agent.ops.monitoring.problems.vacancies import Vacancies
from pyconsul_agent.primitives.record import replace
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
from pyconsul_agent.structs.notifications import LOST_WITH_MACHINE, MissingService
from pyconsul_agent.structs.slices import Steps, each_in_slices, list_in_slices, pause_if_large


class CatalogRules:
    """One evaluation of the catalog. Its dictionaries and sets use lowercase names, except for `_node_checks`.

    It runs in slices, between which the catalog may change. So it reads the failing checks and instances, and what is
    missing, before the first pause. Every change is followed by another evaluation.
    """

    def __init__(
        self, store: Store, expectations: ExpectationTracker, vacancies: Vacancies, *, only_passing: bool
    ) -> None:
        self._store = store
        self._expectations = expectations
        self._listed_services = {name.lower(): name for name in expectations.listed_services}
        self._enrolled_machines = expectations.enrolled_machines()
        self._absent_by_name = expectations.absent_machines()
        self._missing_services = {service.name.lower(): service for service in expectations.missing_services()}
        self._node_checks: dict[str, list[HealthCheck]] = defaultdict(list)
        for check in failing_checks(store):
            if not check.service_id:
                self._node_checks[check.node].append(check)
        self.instances: Sequence[FailingInstance] = ()
        """The failing instances, once `failures` has run. A standby fails only by its node's checks."""
        self._unusable_services: set[str] = set()
        self._ephemeral_machines = {name for name, machine in self._enrolled_machines.items() if machine.retire_after_s}
        drained_machines = {
            *(node.lower() for node, checks in self._node_checks.items() if combined_state(checks) == MAINTENANCE),
            *(name for name, machine in self._absent_by_name.items() if machine.was_drained),
        }
        self.excused_machines = drained_machines | self._ephemeral_machines
        """The machines that may be away: drained and ephemeral ones."""
        self.roles = RoleRules(
            store,
            expectations.checks,
            vacancies,
            drained_machines=drained_machines,
            ephemeral_machines=self._ephemeral_machines,
            only_passing=only_passing,
        )

    def failures(self) -> Steps[list[Condition]]:
        """Return what is failing or missing. A service that a machine has taken down belongs to that machine."""
        self.instances = yield from failing_instances(self._store)
        yield from pause_if_large(self.instances)
        self._unusable_services = _wholly_in(instance for instance in self.instances if instance.state != WARNING)
        self.instances = yield from self.roles.evaluate(self.instances)
        conditions = yield from list_in_slices(chain(self._failing_nodes(), self._absent_machines()))
        lost_with_machines = {condition.name.lower() for condition in conditions if condition.is_down}
        for name, service in self._missing_services.items():
            if name not in lost_with_machines:
                conditions += self._missing_service(service)
        conditions += [failure for failure in self.roles.failures if failure.name.lower() not in lost_with_machines]
        failures = yield from self._failures_by_service(lost_with_machines)
        conditions += yield from list_in_slices(chain.from_iterable(map(self._failing_service, failures.values())))
        yield from pause_if_large(conditions)
        conditions += self._required_services({condition.name.lower() for condition in conditions if condition.is_down})
        conditions += self._lost_servers()
        return list({condition.key: condition for condition in conditions}.values())

    def maintenance(self) -> Iterator[Condition]:
        """Yield the machines that are away in maintenance, and the other services and roles that are drained."""
        away = {machine.name: machine.services for machine in self._absent_by_name.values() if machine.was_drained}
        for node, checks in self._node_checks.items():
            if combined_state(checks) == MAINTENANCE and _has_gossip_failure(checks):
                away[node] = _service_names(instance for instance in self.instances if instance.node == node)
        for node, services in away.items():
            if node.lower() not in self._ephemeral_machines:
                yield self._node_condition("node-drained", node, "is away for maintenance", services)
        drained = [instance for instance in self.instances if instance.state == MAINTENANCE]
        drained_services = _wholly_in(drained)
        for name in _service_names(instance for instance in drained if instance.node not in away):
            if name.lower() in drained_services:
                condition = _service_condition("service-drained", name, "has all its instances in maintenance")
                yield replace(condition, has_checks=True)
        yield from (role for role in self.roles.maintenance if role.name.lower() not in drained_services)

    def _node_condition(self, kind: str, node: str, state: str, services: tuple[str, ...]) -> Condition:
        is_enrolled = node.lower() in self._enrolled_machines
        return Condition(kind, node, f"Node {node} {state}.", services=services, is_enrolled=is_enrolled)

    def _failing_nodes(self) -> Iterator[Condition]:
        instances_by_node: dict[str, list[FailingInstance]] = defaultdict(list)
        for instance in self.instances:
            if instance.state != MAINTENANCE:
                instances_by_node[instance.node].append(instance)
        for node, checks in self._node_checks.items():
            has_failed = _has_gossip_failure(checks)
            state = combined_state(checks)
            if state == MAINTENANCE or (has_failed and node.lower() in self.excused_machines):
                continue
            services = _service_names(instances_by_node[node])
            if has_failed:
                yield replace(self._node_condition("node-failed", node, "has failed", services), has_checks=True)
            else:
                condition = self._node_condition("node-check-failing", node, "has failing checks", services)
                for check in checks:
                    details = (f"{check.name or check.check_id}: {output_summary(check)}",)
                    yield replace(
                        condition, subject=check.check_id, level=check.status, details=details, has_checks=True
                    )
            if state == CRITICAL:
                yield from (_service_down(name, node) for name in services if name.lower() in self._unusable_services)

    def _absent_machines(self) -> Iterator[Condition]:
        names: dict[str, str] = {}
        lost_services: dict[str, list[str]] = defaultdict(list)
        for service in self._missing_services.values():
            if service.cause == LOST_WITH_MACHINE:
                names[service.node.lower()] = service.node
                lost_services[service.node.lower()].append(service.name)
        for key, machine in self._enrolled_machines.items():
            if machine.role in ("server", "client"):
                names[key] = machine.name
        names |= {key: machine.name for key, machine in self._absent_by_name.items()}
        for key, node in names.items():
            if key not in self.excused_machines and not self._expectations.has_agent(node):
                yield self._absence(node)
                yield from (replace(_service_down(name, node), is_dismissible=True) for name in lost_services[key])

    def _absence(self, node: str) -> Condition:
        machine = self._absent_by_name.get(node.lower())
        if machine is None:
            return self._node_condition("node-left", node, "is not in the cluster", ())
        if machine.has_left:
            return self._node_condition("node-left", node, "has left the cluster", machine.services)
        if self._expectations.is_member(node):
            return self._node_condition("node-failed", node, "has failed", machine.services)
        return self._node_condition("node-forgotten", node, "is not in the cluster", machine.services)

    def _missing_service(self, service: MissingService) -> Iterator[Condition]:
        if self._expectations.is_looping(service):
            state = "keeps appearing and disappearing without staying healthy"
            condition = _service_condition("service-unstable", service.name, state)
            if service.output:
                condition = replace(condition, level=CRITICAL)
        else:
            if service.cause == LOST_WITH_MACHINE:
                how = "went away with its machine"
            else:
                how = "was removed while it was failing"
            condition = _service_condition("service-missing", service.name, f"is missing: its last instance {how}")
        removal = f"{service.instance} on {service.node} was removed"
        removal += f" while critical: {service.output}" if service.output else "."
        yield replace(condition, details=(removal,), named_nodes=(service.node,), is_dismissible=True)
        if condition.severity == CRITICAL:
            yield _service_down(service.name)

    def _failures_by_service(self, lost_with_machines: set[str]) -> Steps[dict[str, list[FailingInstance]]]:
        failures: dict[str, list[FailingInstance]] = defaultdict(list)

        def add(instance: FailingInstance) -> None:
            if instance.state == MAINTENANCE:
                return
            name = instance.service.lower()
            own_checks = [check for check in instance.checks if check.service_id]
            if own_checks and not _has_gossip_failure(instance.checks):
                failures[name].append(replace(instance, checks=own_checks))
            elif name in self._unusable_services and name not in lost_with_machines:  # its ephemeral machine has failed
                failures[name].append(instance)

        yield from each_in_slices(self.instances, add)
        return failures

    def _failing_service(self, instances: Sequence[FailingInstance]) -> Iterator[Condition]:
        instances = sorted(instances, key=lambda instance: instance.node)
        name = instances[0].service
        state = f"is failing on {len(instances)} of {instances[0].instance_count} instances"
        critical_checks = [check for instance in instances for check in _critical_checks(instance)]
        is_down = bool(critical_checks) and name.lower() in self._unusable_services
        has_no_result = all(map(is_unchecked, critical_checks))
        for instance in instances:
            check = min(instance.checks, key=lambda check: (check.status != CRITICAL, is_unchecked(check)))
            if check.status != CRITICAL:
                condition = replace(_service_condition("instance-failing", name, state), level=WARNING)
            elif is_down and has_no_result:
                condition = replace(_service_condition("instance-unchecked", name, state), is_down=True)
            elif not is_down and all(map(self._expectations.checks.is_starting, _critical_checks(instance))):
                condition = _service_condition("instance-starting", name, "has an instance that is still starting")
            else:
                condition = _service_condition("instance-failing", name, state)
            yield replace(
                condition,
                subject=f"{instance.node}/{instance.service_id}",
                causes=self._proxied_instances([instance]),
                details=(f"{instance.service_id} on {instance.node} is {check.status}: {output_summary(check)}",),
                named_nodes=(instance.node,),
                output=output_summary(check) if check.output.strip() else "",
                has_checks=True,
            )
        if is_down and (not has_no_result or name.lower() in self._listed_services):
            yield replace(_service_down(name), causes=self._proxied_instances(instances))

    def _proxied_instances(self, instances: Sequence[FailingInstance]) -> tuple[str, ...]:
        """Return the instances behind these sidecars, whose alias checks fail with them. Other services have none."""
        subjects = []
        for instance in instances:
            row = self._store.tables.services.get(service_key(instance.node, instance.service_id))
            if row is None or row.service.kind != "connect-proxy":
                return ()
            proxy = row.service.proxy
            subjects.append(f"{instance.node}/{proxy.destination_service_id or proxy.destination_service_name}")
        return tuple(subjects)

    def _required_services(self, down_services: set[str]) -> Iterator[Condition]:
        drained_machines = [machine for machine in self._absent_by_name.values() if machine.was_drained]
        drained_services = {
            name.lower()
            for machine in drained_machines
            if machine.name.lower() not in self._ephemeral_machines
            for name in machine.services
        }
        for key, name in self._listed_services.items():
            if not (instance_count(self._store, name) or key in down_services or key in drained_services):
                yield _service_condition("service-required", name, "has no instances")
                yield _service_down(name)

    def _lost_servers(self) -> Iterator[Condition]:
        if count := self._expectations.lost_server_count():
            summary = f"The cluster has 1 of its {count} servers left, so it cannot tolerate a server failure."
            yield Condition("servers-lost", "", summary, name="servers", services=(SERVERS_SERVICE,))


def _service_condition(kind: str, name: str, state: str) -> Condition:
    return Condition(kind, "", f"Service {name} {state}.", name, name=name, services=(name,))


def _service_down(name: str, node: str = "") -> Condition:
    return replace(_service_condition("service-down", name, "has no healthy instance"), node=node, is_down=True)


def _wholly_in(instances: Iterable[FailingInstance]) -> set[str]:
    """Return the lowercase names of the services that have no instance other than these."""
    counts = Counter((instance.service.lower(), instance.instance_count) for instance in instances)
    return {name for (name, total), count in counts.items() if count == total}


def _service_names(instances: Iterable[FailingInstance]) -> tuple[str, ...]:
    return tuple(sorted({instance.service for instance in instances}))


def _critical_checks(instance: FailingInstance) -> list[HealthCheck]:
    return [check for check in instance.checks if check.status == CRITICAL]


def _has_gossip_failure(failing: Sequence[HealthCheck]) -> bool:
    return any(check.check_id == SERF_HEALTH for check in failing)
