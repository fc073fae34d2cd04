"""Registers, runs, persists and removes this agent's services and checks, and implements maintenance mode."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext

from pyconsul_agent.agent.checks import definition as definitions
from pyconsul_agent.agent.checks import exposed
from pyconsul_agent.agent.checks.initial_status import CheckStatus, Origin, Past, RunningCheck, initial_status
from pyconsul_agent.agent.checks.restart_gate import RestartGate
from pyconsul_agent.agent.checks.runners import CheckDependencies
from pyconsul_agent.agent.checks.saved_statuses import SavedStatuses, digest
from pyconsul_agent.agent.mesh.central_config import CentralConfig
from pyconsul_agent.agent.services.check_runners import CheckRunners
from pyconsul_agent.agent.services.local import CheckEntry, LocalState, ServiceEntry
from pyconsul_agent.agent.services.persist import LOCAL, REMOTE, Persistence, SavedService, TTLState
from pyconsul_agent.agent.services.rollback import Rollbacks, UndoLog
from pyconsul_agent.agent.services.service_defaults import complete_service as complete_service
from pyconsul_agent.agent.services.synced_tags import SyncedTags
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.platforms import IS_UNIX, needs_unix_message
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs import sidecars
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, seconds
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import (
    ALIAS,
    LOCAL_SCRIPTS_OFF_ERROR,
    REMOTE_SCRIPTS_OFF_ERROR,
    CheckType,
    check_kinds,
    check_problem,
    check_type_name,
    ignored_kinds,
    runs_code,
)
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.node_operations import SERVICE_MAINTENANCE_PREFIX, maintenance_check
from pyconsul_agent.wire.expectations import expectation_problem, new_expectation_problem
from pyconsul_agent.wire.go.gotypes import quote

REAP_INTERVAL_S = 30.0
CHECKS_MAX = 16_384


class InvalidCheck(ValueError):
    """The definition of a check is invalid."""


class NotTTL(ValueError):
    """Raised when a TTL update targets a check that has no TTL."""


class CheckSettings(Record):
    """The agent's options for checks."""

    scripts_remote: bool = False
    scripts_local: bool = False
    update_interval_s: float = 300.0
    output_bytes_max: int = 4096


class PreReloadState(Record):
    """The state before a reload."""

    services: Mapping[str, ServiceEntry]
    checks: Mapping[str, CheckEntry]


class Registry:
    """Manages this agent's services and checks. Each check's runner is a task, until its removal or `stop`."""

    def __init__(
        self,
        state: LocalState,
        persistence: Persistence,
        settings: CheckSettings,
        dependencies: CheckDependencies,
        log: Log,
        *,
        sidecar_ports: tuple[int, int] = sidecars.DEFAULT_PORT_RANGE,
        expose_ports: tuple[int, int] = exposed.DEFAULT_PORT_RANGE,
        wait_synced: Callable[[], Awaitable[None]] | None = None,
        central: CentralConfig | None = None,
    ) -> None:
        """Create the registry. `wait_synced` waits until the changes so far have reached the catalog."""
        self._wait_synced = wait_synced
        self.central = central
        self.state = state
        self.sidecar_ports = sidecar_ports
        self._persistence = persistence
        self._settings = settings
        self._dependencies = dependencies
        self._log = log
        self._definitions: dict[str, CheckType] = {}
        self._checks_before_removal: set[str] = set()
        """The TTL checks whose failure the agent's own token may report, because their service is being removed."""
        self._rollbacks = Rollbacks()
        self.exposed = exposed.ExposedChecks(state, self._definitions, expose_ports, log)
        self._unloaded_checks: dict[str, RunningCheck | None] | None = None
        """The checks from before a reload, while that reload lasts."""
        self._is_restarting = False
        self._excused_s = 0.0
        self.saved_statuses = SavedStatuses(state, self._definitions, persistence, dependencies.clock)
        self.restart_gate = RestartGate()
        self.synced_tags = SyncedTags(state, persistence)
        self._runners = CheckRunners(
            state,
            self._definitions,
            dependencies,
            log,
            exposed=self.exposed,
            saved_statuses=self.saved_statuses,
            restart_gate=self.restart_gate,
            is_restarting=lambda: self._is_restarting,
            update_interval_s=settings.update_interval_s,
            output_bytes_max=settings.output_bytes_max,
        )

    # --- life -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Remove services that have been critical for too long, until cancelled."""
        while True:
            # Flush changes that no caller is waiting for.
            await self.flush()
            await sleep(REAP_INTERVAL_S)
            await self._report_refused_expiries()
            for service_id in self._overdue_services():  # one may have recovered during the report
                self._log.info("Check for service has been critical for too long, deregistering", service=service_id)
                self.remove_service(service_id)

    def _overdue_services(self) -> list[str]:
        limits = {
            identity: max(seconds(check.deregister_critical_service_after), seconds(definitions.REAP_AFTER_MIN))
            for identity, check in self._definitions.items()
            if check.deregister_critical_service_after > 0 and check_type_name(check) != ALIAS.name
        }
        return self.state.critical_too_long(limits, self._dependencies.clock.boottime())

    async def _report_refused_expiries(self) -> None:
        """Try briefly to write the failed TTL checks of the services that are about to be removed.

        If a check's token was deleted, the catalog still shows it as passing, and the servers would take the removal
        for a clean stop. The sync does the writing, so that it cannot overtake a registration with a new token.
        """
        if self._wait_synced is None:
            return
        overdue_services = set(self._overdue_services())
        for identity, entry in self.state.checks.items():
            if identity in self._runners.ttl_timers and entry.refused and entry.check.service_id in overdue_services:
                self._checks_before_removal.add(identity)
                self.state.resend_check(identity)
        try:
            if self._checks_before_removal:
                await self._wait_synced()
        finally:
            self._checks_before_removal.clear()

    async def stop(self) -> None:
        """Stop all runners and prevent new ones, since HTTP requests are still served during shutdown."""
        was_running, self._runners.is_stopped = not self._runners.is_stopped, True
        if was_running:
            await self.saved_statuses.write()
        await self._runners.close()
        await self.flush()

    async def flush(self) -> None:
        """Write the queued changes to disk. A failure is only logged."""
        await self._persistence.wait_persisted(self._persistence.queued_count)

    def begin_restart(self, excused_s: float = 0.0) -> None:
        """Keep TTL checks from expiring during a planned restart, which has already lasted for `excused_s`."""
        self._is_restarting = True
        self._excused_s = excused_s

    def end_restart(self, grace_s: float) -> None:
        """Let TTL checks expire again, up to `grace_s` later than usual. Does nothing without `begin_restart`."""
        if not self._is_restarting:
            return
        self._is_restarting = False
        self._excused_s = 0.0
        for timer in self._runners.ttl_timers.values():
            timer.add_grace(grace_s)

    async def run_durably[T](self, apply_change: Callable[[], T]) -> T:
        """Run `apply_change`, which changes the registry, and wait until its changes are durable.

        On return, the changes are on disk and, if the servers respond, in the catalog. Raises whatever `apply_change`
        raises, or OSError. After an OSError, the services and checks that it registered are rolled back.
        """
        start_count = self._persistence.queued_count
        journal = UndoLog()
        has_save_failed = False
        try:
            result = self._rollbacks.record(journal, apply_change)
        finally:
            try:
                await self._persistence.wait_persisted(start_count)
            except OSError:
                has_save_failed = True
                raise
            finally:
                self._rollbacks.close(journal, undo=has_save_failed)
                if has_save_failed:
                    await self.flush()
        if self.central is not None:
            await self.central.wait_for_defaults()
        if self._wait_synced is not None:
            await self._wait_synced()
        return result

    # --- services ---------------------------------------------------------------------------------------------

    def add_service(
        self,
        service: NodeService,
        checks: Iterable[CheckType],
        *,
        token: str = "",
        from_config: bool = False,
        replace_checks: bool = False,
    ) -> None:
        """Add or replace a service and its checks. Raises ValueError."""
        service = complete_service(service)
        sidecar = self.sidecar_of(service, token)
        service = sidecars.without_sidecar(service)
        new_checks = definitions.checks_with_ids(list(checks), service.id, service.service)
        for check in (*new_checks, *(sidecar.checks if sidecar is not None else ())):
            self._validate_check(check, from_config)
        existing_checks = {check.check_id: check for check in self.state.checks_of(service.id)}
        self._save_service_undo(service.id)
        self.state.add_service(
            self._with_defaults(service), token, from_config=from_config, has_new_tags=not from_config
        )
        if not from_config:
            self._persistence.save_service(service, token)
        for check in new_checks:
            row = definitions.catalog_row(check, self.state.node.name, service_id=service.id, of_service=True)
            row = definitions.with_timing(row, check)
            self._save_check_undo(row.check_id)
            start = self._initial_status(row, check, Origin.FILE if from_config else Origin.REQUEST)
            self._put_check(row, check, token, start, from_config=from_config, persist=True)
        if replace_checks:
            # compat: Consul also removes the service's maintenance check, even though an operator set it.
            for identity in existing_checks.keys() - {
                SERVICE_MAINTENANCE_PREFIX + service.id,
                *(check.check_id for check in new_checks),
            }:
                self._save_check_undo(identity)
                self.remove_check(identity)
        if sidecar is not None:
            self.add_service(
                sidecar.service,
                sidecar.checks,
                token=sidecar.token,
                from_config=from_config,
                replace_checks=replace_checks,
            )

    def _with_defaults(self, service: NodeService) -> NodeService:
        return service if self.central is None else self.central.register(service)

    def sidecar_of(self, service: NodeService, token: str) -> sidecars.Sidecar | None:
        """Return the sidecar that a service requests. An existing one keeps its assigned port. Raises ValueError."""
        sidecar_service = service.connect.sidecar_service
        if sidecar_service is None:
            return None
        identity = service.id + sidecars.SUFFIX
        sidecar_service = replace(sidecar_service, port=sidecar_service.port or self.assigned_port(service.id))
        used_ports = {
            other_service.port for key, other_service in self.state.live_services().items() if key != identity
        }
        return sidecars.build_sidecar(service, sidecar_service, token, used_ports, self.sidecar_ports)

    def assigned_port(self, service_id: str) -> int:
        """Return the port of a service's current sidecar if it is within `sidecar_ports`, otherwise 0."""
        sidecar = self.state.service(service_id + sidecars.SUFFIX)
        min_port, max_port = self.sidecar_ports
        return sidecar.port if sidecar is not None and 0 < min_port <= sidecar.port <= max_port else 0

    def remove_service(self, identity: str) -> bool:
        """Remove a service, its checks and its sidecar. Return False if the service does not exist."""
        self._rollbacks.make_permanent(("service", identity))
        for check in self.state.checks_of(identity):
            self._rollbacks.make_permanent(("check", check.check_id))
            self.saved_statuses.forget(check.check_id)
            self._runners.stop(check.check_id)
            self._persistence.remove_check(check.check_id)
        self._persistence.remove_service(identity)
        sidecar = self.state.service(identity + sidecars.SUFFIX)
        if sidecar is not None and sidecar.locally_registered_as_sidecar:
            self.remove_service(sidecar.id)
        return self.state.remove_service(identity)

    # --- checks -----------------------------------------------------------------------------------------------

    def add_check(self, check: CheckType, *, service_id: str = "", token: str = "", from_config: bool = False) -> None:
        """Add or replace a node or service check. Raises ValueError."""
        self._validate_check(check, from_config)
        if service_id and self.state.service(service_id) is None:
            raise ValueError(f"ServiceID {quote(service_id)} does not exist")
        row = definitions.catalog_row(check, self.state.node.name, service_id=service_id, from_config=from_config)
        origin = Origin.FILE if from_config else Origin.REQUEST
        self._save_check_undo(row.check_id)
        start = self._initial_status(row, check, origin)
        self._put_check(row, check, token, start, from_config=from_config, persist=True)

    def _validate_check(self, check: CheckType, from_config: bool, *, is_stored: bool = False) -> None:
        """Raise ValueError if the check is invalid or may not run on this agent."""
        find_expectation_problem = expectation_problem if is_stored else new_expectation_problem
        problem = check_problem(check) or find_expectation_problem(check)
        if problem:
            raise InvalidCheck(f"Invalid check: {problem}")
        if len(self.state.checks) >= CHECKS_MAX and check.check_id not in self.state.checks:
            raise ValueError(f"too many checks on this agent: {CHECKS_MAX}")
        if runs_code(check):
            if not IS_UNIX:
                raise ValueError(needs_unix_message("a script check"))
            if from_config and not (self._settings.scripts_local or self._settings.scripts_remote):
                raise ValueError(LOCAL_SCRIPTS_OFF_ERROR)
            if not from_config and not self._settings.scripts_remote:
                raise ValueError(REMOTE_SCRIPTS_OFF_ERROR)

    def _initial_status(self, row: HealthCheck, check: CheckType, origin: Origin) -> CheckStatus:
        """Collect what is known about a check's ID, and return the status that the check starts with."""
        identity = row.check_id
        now_unix = self._dependencies.clock.wall_ns() / NANOSECONDS_PER_SECOND
        excused_s = math.ceil(self._excused_s)
        running = self._running_check(identity)
        saved_report = None
        if self._unloaded_checks is not None:
            running = self._unloaded_checks.get(identity)
        elif check.ttl > 0 and origin in (Origin.FILE, Origin.DATA_DIR):
            saved_report = self._persistence.load_state(identity, int(now_unix) - excused_s)
        past = Past(running, self.saved_statuses.claim_status(check, row), saved_report, excused_s)
        return initial_status(check, row.service_id, origin, past, now_unix)

    def _running_check(self, identity: str) -> RunningCheck | None:
        """Return a running check, unless its status is still that from before the agent's restart."""
        check = self._definitions.get(identity)
        row = self.state.check(identity)
        if check is None or row is None or self.saved_statuses.is_unconfirmed(identity):
            return None
        return RunningCheck(check, row.service_id, self._current_status(row))

    def _current_status(self, row: HealthCheck) -> CheckStatus:
        timer = self._runners.ttl_timers.get(row.check_id)
        if timer is None:
            return CheckStatus(row.status, row.output)
        report = self._runners.ttl_reports.get(row.check_id)
        return CheckStatus(row.status, row.output, timer.age_s, timer.last_output, report)

    def _put_check(
        self,
        row: HealthCheck,
        check: CheckType | None,
        token: str,
        start: CheckStatus,
        *,
        from_config: bool,
        persist: bool,
    ) -> None:
        identity = row.check_id
        self._runners.stop(identity, may_return=True)
        probe_task = self._runners.detached_probes.take(identity, lambda: digest(check, row) if check else "")
        row = replace(row, status=start.status, output=start.output)
        self.state.add_check(row, token, from_config=from_config, now=self._dependencies.clock.boottime())
        if persist and not from_config:
            self._persistence.save_check(row, check, token, source=REMOTE if check is not None else LOCAL)
        if start.report is None:
            self._persistence.remove_state(identity)  # or a restart would bring an outdated report back
        else:
            self._save_report(start.report)
        if check is not None:
            if 0 < check.interval < definitions.INTERVAL_MIN:
                self._log.warn("check has interval below minimum", check=identity, minimum_interval="1s")
            if probe_task is None and (ignored_kind_names := ignored_kinds(check)):
                self._log.warn(
                    "check has several kinds, but only one is run; define a separate check for each kind",
                    check=identity,
                    runs=check_kinds(check)[0].name,
                    ignored=" ".join(ignored_kind_names),
                )
            self._definitions[identity] = check
            self.exposed.refresh(row.service_id)
            if probe_task is not None:
                self._runners.adopt(identity, probe_task)
            else:
                self._runners.start(identity, replace(check, check_id=identity), token, start)

    def remove_check(self, identity: str) -> bool:
        """Remove a check. Return False if the check does not exist."""
        self._rollbacks.make_permanent(("check", identity))
        self.saved_statuses.forget(identity)
        self._runners.stop(identity)
        self._persistence.remove_check(identity)
        return self.state.remove_check(identity)

    def update_ttl(self, identity: str, status: str, output: str) -> None:
        """Record an update for a TTL check. Raises NotTTL."""
        timer = self._runners.ttl_timers.get(identity)
        if timer is None:
            raise NotTTL(f"CheckID {quote(identity)} does not have associated TTL")
        stored_output = timer.update(status, output)
        now_unix = self._dependencies.clock.wall_ns() // NANOSECONDS_PER_SECOND
        service_id = self.state.checks[identity].check.service_id
        self._save_report(TTLState(identity, status, stored_output, now_unix + int(timer.ttl_s), now_unix, service_id))

    def holding_update(self, identity: str) -> AbstractContextManager[None]:
        """Return the context in which an update of this check waits for its token. See `TTLTimer.holding_update`."""
        timer = self._runners.ttl_timers.get(identity)
        return nullcontext() if timer is None else timer.holding_update()

    def _save_report(self, report: TTLState) -> None:
        self._runners.ttl_reports[report.check_id] = report
        self._persistence.save_state(report)

    def observed_status(self, identity: str) -> str | None:
        """Return a check's status as far as the agent's own probes show it, or None if they do not decide it.

        TTL checks and remote aliases fail when their token is deleted, even if the service is healthy. So they have no
        such status, and do not count for a local alias. A TTL check gets one just before its service is removed.
        """
        if identity in self._checks_before_removal and (row := self.state.check(identity)) is not None:
            return row.status
        check = self._definitions.get(identity)
        if check is not None and self._runners.is_alias(identity) and not check.alias_node:
            return self._runners.evaluate_alias(check.alias_service, self._runners.is_probe).status
        return self.state.checks[identity].check.status if self._runners.is_probe(identity) else None

    # --- undoing ----------------------------------------------------------------------------------------------

    def _save_service_undo(self, identity: str) -> None:
        if (service := self.state.service(identity)) is None:
            self._rollbacks.record_undo(("service", identity), lambda: self.remove_service(identity))
            return
        entry = self.state.services[identity]
        registered_service = service if self.central is None else self.central.as_registered(service)

        def restore_entry() -> None:
            self.state.add_service(self._with_defaults(registered_service), entry.token, from_config=entry.from_config)
            if entry.from_config:
                self._persistence.remove_service(identity)
            else:
                self._persistence.save_service(registered_service, entry.token)

        self._rollbacks.record_undo(("service", identity), restore_entry)

    def _save_check_undo(self, identity: str) -> None:
        if (row := self.state.check(identity)) is None:
            self._rollbacks.record_undo(("check", identity), lambda: self.remove_check(identity))
            return
        entry = self.state.checks[identity]
        definition = self._definitions.get(identity)
        status = self._current_status(row)

        def restore_entry() -> None:
            if entry.from_config:
                self.remove_check(identity)
            if not row.service_id or self.state.service(row.service_id):
                self._put_check(row, definition, entry.token, status, from_config=entry.from_config, persist=True)

        self._rollbacks.record_undo(("check", identity), restore_entry)

    # --- maintenance ------------------------------------------------------------------------------------------

    def set_node_maintenance(self, enable: bool, reason: str, token: str) -> None:
        """Enable or disable node maintenance mode. Enabling it again keeps the original reason."""
        self._set_maintenance("", enable, reason, token)

    def set_service_maintenance(self, service_id: str, enable: bool, reason: str, token: str) -> None:
        """Enable or disable maintenance mode for a service. Raises KeyError if the service is unknown."""
        if self.state.service(service_id) is None:
            raise KeyError(service_id)
        self._set_maintenance(service_id, enable, reason, token)

    def _set_maintenance(self, service_id: str, enable: bool, reason: str, token: str) -> None:
        row = maintenance_check(self.state.node.name, service_id, reason)
        if not enable:
            self.remove_check(row.check_id)
            return
        existing_check = self.state.check(row.check_id)
        if existing_check is not None and (existing_check.service_id, existing_check.status) == (
            service_id,
            "critical",
        ):
            return
        self._put_check(row, None, token, CheckStatus(row.status, row.output), from_config=False, persist=True)

    # --- reload -----------------------------------------------------------------------------------------------

    def validate_all(self, checks: Iterable[CheckType]) -> None:
        """Raise ValueError if any of these configured checks is not allowed to run on this agent."""
        for check in checks:
            self._validate_check(check, from_config=True)

    def unload(self) -> PreReloadState:
        """Remove all services and checks from memory, but not from disk. Return the state for `carry_over`."""
        services, checks = self.state.entries()
        checks = {
            identity: entry for identity, entry in checks.items() if not self.saved_statuses.is_unconfirmed(identity)
        }
        self._unloaded_checks = {identity: self._running_check(identity) for identity in self._definitions}
        self._runners.stop_all(may_return=True)
        for identity in self.state.live_services():
            self.state.remove_service(identity)
        for identity in self.state.live_checks():
            self.state.remove_check(identity)
        return PreReloadState(services, checks)

    def carry_over(self, previous_state: PreReloadState) -> None:
        """Finish a reload. Unchanged entries need no sync."""
        self._runners.detached_probes.cancel()
        self.state.carry_over(previous_state.services, previous_state.checks)
        for identity in self._unloaded_checks or ():
            if identity not in self._definitions:
                self.saved_statuses.forget(identity)
                self._persistence.remove_state(identity)
        self._unloaded_checks = None

    # --- restore ----------------------------------------------------------------------------------------------

    def restore(self) -> None:
        """Load the persisted services and checks. A configured one with the same ID takes precedence."""
        self.restore_services(self.saved_services())
        self.restore_checks()

    def saved_services(self) -> list[SavedService]:
        """Return the services that are saved on disk."""
        return self._persistence.services()

    def restore_services(self, services: Iterable[SavedService]) -> None:
        """Restore saved services, the first half of `restore`. Configured checks may refer to these services."""
        for saved_service in services:
            if self.state.service(saved_service.service.id) is not None:
                self._persistence.remove_service(saved_service.service.id)
                continue
            self.state.add_service(self._with_defaults(saved_service.service), saved_service.token)

    def restore_checks(self) -> None:
        """Restore saved checks, the second half of `restore`."""
        for check in self._persistence.checks():
            identity = check.check.check_id
            if self.state.check(identity) is not None:
                self._persistence.remove_check_definition(identity)
                continue
            row = check.check
            start = CheckStatus(row.status, row.output)
            try:
                if check.definition is not None:
                    self._validate_check(check.definition, from_config=check.source == LOCAL, is_stored=True)
                    start = self._initial_status(row, check.definition, Origin.DATA_DIR)
                self._put_check(row, check.definition, check.token, start, from_config=False, persist=False)
            except ValueError as error:
                self._log.warn("Failed to restore check", check=identity, error=str(error))
                self._persistence.remove_check(identity)
