"""Decides which instances are standbys, and what is wrong with the roles that they compete for. Does no I/O.

A database can be registered once for each role on every machine, with a check that passes only in that role. Most of
those checks then fail in a healthy cluster. The metadata `pyconsul-role` declares such instances.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence, Set

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.ops.monitoring.problems.check_history import CheckHistory
from pyconsul_agent.ops.monitoring.problems.vacancies import Vacancies, role_key, role_of
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.state.failing_instances import CRITICAL, MAINTENANCE, WARNING, FailingInstance, combined_state
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.notifications import Standby, Vacancy
from pyconsul_agent.structs.slices import Steps, each_in_slices


class Process(Record):
    """What several registrations have in common if one program is behind them."""

    node: str
    address: str
    port: int
    service: str
    """Set only without a port, where nothing shows that two services are the same program."""


class Candidate(Record):
    """An instance that competes for a role."""

    row: ServiceRow
    role: str
    failing_checks: Sequence[HealthCheck]
    """Its own and its node's."""

    @property
    def is_healthy(self) -> bool:
        """Whether it passes or only warns, and therefore holds its role."""
        return combined_state(self.failing_checks) == WARNING

    @property
    def is_drained(self) -> bool:
        """Whether it or its node is in maintenance."""
        return combined_state(self.failing_checks) == MAINTENANCE

    @property
    def own_failures(self) -> list[HealthCheck]:
        """Its own critical checks, without the one that stands for maintenance."""
        return [check for check in self.failing_checks if check.service_id and combined_state([check]) == CRITICAL]

    @property
    def disqualifying_checks(self) -> list[HealthCheck]:
        """Its own failures and, if it is drained, that of its agent, after which passing checks prove nothing."""
        if not self.is_drained:
            return self.own_failures
        agent_checks = [check for check in self.failing_checks if check.check_id == SERF_HEALTH]
        return [*self.own_failures, *(check for check in agent_checks if check.status == CRITICAL)]


class RoleRules:
    """One evaluation of the roles. It looks only at the services that have a failing instance with a role."""

    def __init__(
        self,
        store: Store,
        history: CheckHistory,
        known_vacancies: Vacancies,
        *,
        drained_machines: Set[str],
        ephemeral_machines: Set[str],
        only_passing: bool,
    ) -> None:
        """With `only_passing`, DNS omits an instance that warns, so such an instance holds no role."""
        self._only_passing = only_passing
        self._tables = store.tables
        self._known_vacancies = known_vacancies
        self._drained_machines = drained_machines
        self._ephemeral_machines = ephemeral_machines
        self._history = history
        self._failing: dict[bytes, FailingInstance] = {}
        self._excused_keys: set[bytes] = set()
        self._processes_by_node: dict[str, dict[Process, list[Candidate]]] = {}
        self.standbys: list[Standby] = []
        self.vacancies: list[Vacancy] = []
        self.failures: list[Condition] = []
        self.maintenance: list[Condition] = []

    def evaluate(self, instances: Sequence[FailingInstance]) -> Steps[Sequence[FailingInstance]]:
        """Fill in the results, and return the instances that still fail without the checks of standbys."""
        services: dict[bytes, int] = {}

        def note(instance: FailingInstance) -> None:
            key = service_key(instance.node, instance.service_id)
            self._failing[key] = instance
            row = self._tables.services.get(key)
            if row is not None and role_of(row):
                services[fold(instance.service)] = instance.instance_count

        yield from each_in_slices(instances, note)
        if not services:
            return instances
        yield from each_in_slices(services, self._evaluate_service, services.__getitem__)
        yield from each_in_slices(self._excused_keys, self._drop_own_checks)
        return list(self._failing.values())

    def _drop_own_checks(self, key: bytes) -> None:
        instance = self._failing[key]
        if node_checks := [check for check in instance.checks if not check.service_id]:
            self._failing[key] = replace(instance, checks=node_checks, state=combined_state(node_checks))
        else:
            del self._failing[key]

    def _candidate(self, row: ServiceRow) -> Candidate:
        instance = self._failing.get(service_key(row.node, row.service.id))
        checks = instance.checks if instance else ()
        if self._only_passing:
            checks = [replace(check, status=CRITICAL) for check in checks]
        return Candidate(row, role_of(row), checks)

    def _evaluate_service(self, name: bytes) -> None:
        candidates_by_role: dict[str, list[Candidate]] = defaultdict(list)
        for row in self._tables.services.iter_lookup("name", name):
            if role := role_of(row):
                candidates_by_role[role].append(self._candidate(row))
        for _, candidates in sorted(candidates_by_role.items()):
            self._evaluate_role(candidates)

    def _evaluate_role(self, candidates: Sequence[Candidate]) -> None:
        is_held = any(candidate.is_healthy for candidate in candidates)
        vacancy = None if is_held else self._known_vacancies.get(role_key(candidates[0].row))
        if vacancy is not None:
            self.vacancies.append(vacancy)
        is_drained = not is_held and self._is_holder_drained(candidates, vacancy)
        # A sidecar inherits its instance's metadata, and fails with it. The instance's service reports the role.
        if not is_held and candidates[0].row.service.kind != "connect-proxy":
            self._report_vacancy(candidates[0], vacancy, is_drained=is_drained)
        for candidate in candidates:
            if candidate.is_drained or not candidate.own_failures:
                continue
            registrations = self._registrations_of_process(candidate.row)
            if _holds_no_role(registrations):
                self._report_process(candidate, registrations)
            elif is_held or is_drained:
                row = candidate.row
                self._excused_keys.add(service_key(row.node, row.service.id))
                self.standbys.append(Standby(node=row.node, service_id=row.service.id, service=row.service.service))

    def _is_holder_drained(self, candidates: Sequence[Candidate], vacancy: Vacancy | None) -> bool:
        """Return whether maintenance explains why a role has no holder.

        A drained standby must not hide the loss of the primary. So the instance that counts is the one whose own checks
        still pass, or else the last holder.
        """
        if all(candidate.is_drained for candidate in candidates):
            return True
        if fit := [candidate for candidate in candidates if not candidate.disqualifying_checks]:
            return all(candidate.is_drained for candidate in fit)
        if vacancy is None:
            return False
        if holder := self._failing.get(service_key(vacancy.node, vacancy.service_id)):
            return holder.state == MAINTENANCE
        # An ephemeral machine may be away, so it is enough that the instance itself was drained.
        node = vacancy.node.lower()
        return node in self._drained_machines or (
            node in self._ephemeral_machines and vacancy.drained_removal_index > 0
        )

    def _report_vacancy(self, candidate: Candidate, vacancy: Vacancy | None, *, is_drained: bool) -> None:
        name = candidate.row.service.service
        role = candidate.role
        if is_drained:
            kind, summary = "role-drained", f"Service {name} has the holder of its role {role} in maintenance."
        else:
            kind, summary = "role-vacant", f"Service {name} has no healthy instance with the role {role}."
        condition = Condition(kind, "", summary, f"{name.lower()}/{role}", name=name, services=(name,))
        if vacancy is not None:
            until = f"until {vacancy.since}" if vacancy.since else "last"
            detail = f"{vacancy.service_id} on {vacancy.node} held the role {role} {until}: {vacancy.reason}"
            condition = replace(condition, details=(detail,), named_nodes=(vacancy.node,))
        (self.maintenance if is_drained else self.failures).append(condition)

    def _report_process(self, candidate: Candidate, registrations: Sequence[Candidate]) -> None:
        """Report a process that holds none of its roles, unless its machine has failed or it is still starting."""
        if any(check.check_id == SERF_HEALTH for check in candidate.failing_checks):
            return
        if all(self._history.is_starting(check) for other in registrations for check in other.own_failures):
            return
        node = candidate.row.node
        name = candidate.row.service.service
        process = self._process_of(candidate.row)
        roles = ", ".join(sorted({other.role for other in registrations}))
        # The summary is also shown to tokens that may not read the node.
        condition = Condition(
            "process-without-role",
            "",
            f"Service {name} has a process that holds none of its roles.",
            f"{name.lower()}/{node}/{process.address}/{process.port}",
            name=name,
            services=(name,),
            details=(f"The process on {node} fails the checks of all its roles: {roles}.",),
            named_nodes=(node,),
        )
        self.failures.append(condition)

    def _registrations_of_process(self, row: ServiceRow) -> Sequence[Candidate]:
        """Return the instances with a role that share this one's process, under any service name."""
        if row.node not in self._processes_by_node:
            processes = self._processes_by_node[row.node] = defaultdict(list)
            for other in self._tables.services.scan(service_key(row.node, "")):
                if role_of(other):
                    processes[self._process_of(other)].append(self._candidate(other))
        return self._processes_by_node[row.node][self._process_of(row)]

    def _process_of(self, row: ServiceRow) -> Process:
        service = row.service
        node = self._tables.nodes.get(fold(row.node))
        address = service.address or (node.address if node else "")
        return Process(row.node, address, service.port, "" if service.port else service.service.lower())


def _holds_no_role(registrations: Sequence[Candidate]) -> bool:
    """Return whether a process has several roles and fails the checks of each, which no standby does."""
    if len({candidate.role for candidate in registrations}) < 2:
        return False
    return all(candidate.own_failures and not candidate.is_drained for candidate in registrations)
