"""Remembers who held a role last, since when it has had no holder, and why. The catalog keeps none of that.

Every server sees the commit that leaves a role vacant, so an election loses nothing. The leader also stores the
vacancy, for servers that restart or join later, and so that all name the same time. Nothing is stored for a held role.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from pyconsul_agent.ops.monitoring.problems.deadline import Deadline
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.metadata import CachedReader
from pyconsul_agent.server.metadata_tables import LOSSES_MAX, VACANCIES
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.failing_instances import CRITICAL, MAINTENANCE, WARNING, combined_state, output_summary
from pyconsul_agent.state.keys import check_key, service_key
from pyconsul_agent.state.recorder import ReplacedRow
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.notifications import ROLE_META, Vacancy, settings_digest
from pyconsul_agent.wire.go.gotime import format_time

WRITES_PER_S = 0.1
WRITES_BURST = 32
"""Limit how many vacancies are stored, however often roles flap. Each is deleted by one more write."""

type RoleKey = tuple[str, str]
"""A service's lowercase name, and a role."""


def role_of(row: ServiceRow) -> str:
    """Return the role for which an instance competes, or an empty string."""
    return (row.service.meta or {}).get(ROLE_META, "")


def role_key(row: ServiceRow) -> RoleKey:
    """Return what an instance competes for."""
    return row.service.service.lower(), role_of(row)


class Vacancies:
    """The latest vacancy of each role. With `only_passing`, an instance that warns holds no role."""

    def __init__(self, store: Store, deadline: Deadline, *, only_passing: bool) -> None:
        self._store = store
        self._deadline = deadline
        self._disqualifying_statuses = (CRITICAL, WARNING) if only_passing else (CRITICAL,)
        self._reader = CachedReader(VACANCIES, store)
        self._seen: BoundedCache[RoleKey, tuple[int, Vacancy | None]] = BoundedCache(LOSSES_MAX)
        """The index of the commit that last began, changed or ended a role's vacancy, and the vacancy after it."""
        self._store_generation = store.generation
        self._writes = TokenBucket(WRITES_PER_S, WRITES_BURST, deadline.now())

    def get(self, key: RoleKey) -> Vacancy | None:
        """Return how a role became vacant, or None if it has a holder or that is not known."""
        self._reset_after_restore()
        stored = VACANCIES.get(self._store.tables, _row_id(key))
        index, seen = self._seen.get(key, (0, None))
        # The leader may store a vacancy just after a commit has ended it or begun the next one.
        return stored if stored is not None and max(stored.index, stored.drained_removal_index) >= index else seen

    async def store(self, proposer: Proposer, current: Sequence[Vacancy]) -> None:
        """As the leader, store these vacancies, the oldest first, and delete all others. Raises RPCError."""
        oldest = sorted(current, key=lambda vacancy: vacancy.index)[:LOSSES_MAX]
        wanted = {_row_id(_key_of(vacancy)): vacancy for vacancy in oldest}
        stored = {_row_id(_key_of(vacancy)): vacancy for vacancy in self._reader.values()}
        for row_id in [row_id for row_id in stored if row_id not in wanted]:
            await VACANCIES.delete(proposer, row_id)
        for row_id, vacancy in wanted.items():
            if stored.get(row_id) == vacancy:
                continue
            if not self._writes.take(self._deadline.now()):
                self._deadline.has_passed(self._deadline.now() + self._writes.wait_s(1))  # schedules the next pass
                return
            await VACANCIES.put(proposer, vacancy, row_id)

    def committed(self, index: int, replaced_rows: Sequence[ReplacedRow], *, is_recent: bool) -> None:
        """Note the roles that a commit has filled or left vacant. The time is known only if it `is_recent`."""
        tables = self._store.tables
        old_rows: dict[bytes, ServiceRow | None] = {}
        old_checks: dict[bytes, HealthCheck | None] = {}
        for table, key, old_row in replaced_rows:
            if table is tables.services:
                old_rows.setdefault(key, old_row)
            elif table is tables.checks:
                old_checks.setdefault(key, old_row)
        failed_before: dict[bytes, list[HealthCheck]] = defaultdict(list)
        for key, old_check in old_checks.items():
            if old_check is not None and self._disqualifies(old_check):
                failed_before[service_key(old_check.node, old_check.service_id)].append(old_check)
            if self._disqualifies(old_check) != self._disqualifies(check := tables.checks.get(key)):
                for instance_key in self._instance_keys(check or old_check):
                    old_rows.setdefault(instance_key, tables.services.get(instance_key))
        for key, old_row in old_rows.items():
            row = tables.services.get(key)
            if row is not None and self._holds_role(row) and self.get(role_key(row)) is not None:
                self._seen.put(role_key(row), (index, None))
            if old_row is None or not role_of(old_row):
                continue
            if old_failures := [check for owner in _check_owners(old_row) for check in failed_before.get(owner, ())]:
                if row is None and combined_state(old_failures) == MAINTENANCE:
                    self._note_drained_removal(index, old_row)
                continue
            failures = self._failures(old_row)
            held_before = all(check_key(check.node, check.check_id) in old_checks for check in failures)
            if held_before and not self._is_held(role_key(old_row)):
                self._note_vacancy(index, old_row, _reason(old_row, row, failures), is_recent=is_recent)

    def _note_vacancy(self, index: int, holder: ServiceRow, reason: str, *, is_recent: bool) -> None:
        self._reset_after_restore()
        vacancy = Vacancy(
            service=holder.service.service,
            role=role_of(holder),
            node=holder.node,
            service_id=holder.service.id,
            reason=reason,
            since=format_time(GoTime(self._deadline.wall_s())) if is_recent else "",
            index=index,
        )
        self._seen.put(role_key(holder), (index, vacancy))

    def _note_drained_removal(self, index: int, row: ServiceRow) -> None:
        vacancy = self.get(role_key(row))
        if vacancy is not None and (vacancy.node, vacancy.service_id) == (row.node, row.service.id):
            self._seen.put(role_key(row), (index, replace(vacancy, drained_removal_index=index)))

    def _reset_after_restore(self) -> None:
        if self._store_generation != self._store.generation:
            self._store_generation = self._store.generation
            self._seen.clear()

    def _instance_keys(self, check: HealthCheck | None) -> Sequence[bytes]:
        """Return the keys of the instances that a check applies to."""
        if check is None:
            return ()
        key = service_key(check.node, check.service_id)
        return (key,) if check.service_id else self._store.tables.services.keys(key)

    def _disqualifies(self, check: HealthCheck | None) -> bool:
        return check is not None and check.status in self._disqualifying_statuses

    def _failures(self, row: ServiceRow) -> list[HealthCheck]:
        checks = self._store.tables.checks
        return [
            check
            for key in _check_owners(row)
            for check in checks.lookup("node_service", key)
            if self._disqualifies(check)
        ]

    def _holds_role(self, row: ServiceRow) -> bool:
        return bool(role_of(row)) and not self._failures(row)

    def _is_held(self, key: RoleKey) -> bool:
        rows = self._store.tables.services.iter_lookup("name", fold(key[0]))
        return any(role_of(row) == key[1] and self._holds_role(row) for row in rows)


def _check_owners(row: ServiceRow) -> tuple[bytes, bytes]:
    """Return the index keys of an instance's own checks and of its node's."""
    return service_key(row.node, row.service.id), service_key(row.node, "")


def _reason(holder: ServiceRow, row: ServiceRow | None, failures: Sequence[HealthCheck]) -> str:
    """Return why a holder has lost its role. `row` and `failures` are its present state."""
    if row is None:
        return "it was deregistered"
    if role_key(row) != role_key(holder):
        return "it was registered again without that role"
    return "it was put into maintenance" if combined_state(failures) == MAINTENANCE else output_summary(failures[0])


def _key_of(vacancy: Vacancy) -> RoleKey:
    return vacancy.service.lower(), vacancy.role


def _row_id(key: RoleKey) -> str:
    """Return a digest, because row IDs ignore case and roles do not."""
    return settings_digest(*key)
