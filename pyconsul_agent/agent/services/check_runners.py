"""Runs the checks of this agent's registry, and writes their results to the local state."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

from pyconsul_agent.agent.checks.exposed import ExposedChecks
from pyconsul_agent.agent.checks.initial_status import CheckStatus
from pyconsul_agent.agent.checks.remote_alias import run_remote_alias
from pyconsul_agent.agent.checks.restart_gate import RestartGate
from pyconsul_agent.agent.checks.runners import (
    BROKEN_OUTPUT,
    CheckDependencies,
    DetachedProbes,
    ProbeLoop,
    Result,
    TTLTimer,
    alias_result,
    create_probe,
    log_status,
    output_limit,
    run_alias,
)
from pyconsul_agent.agent.checks.saved_statuses import FIRST_RUN_S, SavedStatuses, digest
from pyconsul_agent.agent.checks.status import CRITICAL, is_first_failure_output
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.agent.services.persist import TTLState
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.supervisor import Work
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.structs.checks import (
    ALIAS,
    CheckType,
    check_kinds,
    check_type_name,
)

FIRST_FAILURE_DELAY_S = 5.0
"""How long the first output of a failing TTL or alias check is deferred. Consul defers it for minutes."""


class CheckRunners:
    """Runs each check as a task. `definitions` is the registry's table of running checks, from which `stop` removes.

    TTL checks do not expire while `is_restarting` returns True.
    """

    def __init__(
        self,
        state: LocalState,
        definitions: dict[str, CheckType],
        dependencies: CheckDependencies,
        log: Log,
        *,
        exposed: ExposedChecks,
        saved_statuses: SavedStatuses,
        restart_gate: RestartGate,
        is_restarting: Callable[[], bool],
        update_interval_s: float,
        output_bytes_max: int,
    ) -> None:
        self._state = state
        self._definitions = definitions
        self._dependencies = dependencies
        self._log = log
        self._exposed = exposed
        self._saved_statuses = saved_statuses
        self._restart_gate = restart_gate
        self._is_restarting = is_restarting
        self._update_interval_s = update_interval_s
        self._output_bytes_max = output_bytes_max
        self._tasks = TaskOwner(log)
        self._runners: dict[str, asyncio.Task[None]] = {}
        self._deferral_timers: dict[str, asyncio.TimerHandle] = {}
        self._alias_changed: dict[str, asyncio.Event] = {}
        self.detached_probes = DetachedProbes()
        self.ttl_timers: dict[str, TTLTimer] = {}
        self.ttl_reports: dict[str, TTLState] = {}
        """The last report of each TTL check, until it expires."""
        self.is_stopped = False
        """While this is set, `start` creates no task."""
        state.watch(self._wake_aliases)

    def start(self, identity: str, check: CheckType, token: str, start: CheckStatus) -> None:
        """Start the runner of a check."""
        work = self._ttl_runner(identity, check, start) if check.ttl > 0 else self._check_runner(identity, check, token)
        if not self.is_stopped:
            self._runners[identity] = self._tasks.keep_running_task(
                work, "check", name=f"check {identity}", on_keeps_failing=partial(self._fail_broken_check, identity)
            )

    def adopt(self, identity: str, probe_task: asyncio.Task[None]) -> None:
        """Make a task from `detached_probes` the runner of its check again."""
        self._runners[identity] = probe_task

    def stop(self, identity: str, *, may_return: bool = False) -> None:
        """Stop a check and drop its definition. With `may_return`, a probe continues in `detached_probes`."""
        check = self._definitions.pop(identity, None)
        row = self._state.check(identity)
        if (
            may_return
            and check
            and row
            and check.interval > 0
            and check_kinds(check)[0] is not ALIAS
            and identity in self._runners
        ):
            self.detached_probes.put(identity, digest(check, row), self._runners.pop(identity))
        self.ttl_timers.pop(identity, None)
        self.ttl_reports.pop(identity, None)
        self._alias_changed.pop(identity, None)
        if (timer := self._deferral_timers.pop(identity, None)) is not None:
            timer.cancel()
        if (task := self._runners.pop(identity, None)) is not None:
            task.cancel()

    def stop_all(self, *, may_return: bool = False) -> None:
        """Call `stop` for each check that has a runner."""
        for identity in list(self._runners):
            self.stop(identity, may_return=may_return)

    async def close(self) -> None:
        """Stop all runners, detached probes and timers, and wait for the tasks to end."""
        self.stop_all()
        self.detached_probes.cancel()
        for timer in self._deferral_timers.values():
            timer.cancel()
        self._deferral_timers.clear()
        await self._tasks.wait_cancelled()

    def _fail_broken_check(self, identity: str) -> None:
        """Mark a check critical whose task keeps failing. This avoids `_report_result`, where the bug may be."""
        self._state.note_result(identity, CRITICAL)
        now = self._dependencies.clock.boottime()
        self._state.update_check(identity, CRITICAL, BROKEN_OUTPUT, now, defer_output=False)

    def _ttl_runner(self, identity: str, check: CheckType, start: CheckStatus) -> Work:
        timer = TTLTimer(
            check,
            self._report_result,
            output_bytes_max=output_limit(check, self._output_bytes_max),
            is_excused=self._is_restarting,
            age_s=start.age_s,
            last_output=start.last_output,
        )
        self.ttl_timers[identity] = timer
        return timer.run

    def _check_runner(self, identity: str, check: CheckType, token: str) -> Work:
        """Return the function that runs a check other than a TTL check."""
        if check_kinds(check)[0] is not ALIAS:
            limit = output_limit(check, self._output_bytes_max)
            probe = self._exposed.probe(
                check, lambda routed_check: create_probe(routed_check, self._dependencies, limit)
            )
            first_delay_s_max = FIRST_RUN_S if self._saved_statuses.is_unconfirmed(identity) else math.inf
            probe_loop = ProbeLoop(
                check, probe, self._report_probe, self._dependencies.random, self._log, first_s_max=first_delay_s_max
            )
            return self._held_if_restored(identity, probe_loop.run)
        if check.alias_node:
            follow_node = partial(
                run_remote_alias,
                check,
                self._dependencies.caller,
                self._report_result,
                datacenter=self._state.node.datacenter,
                token=lambda: self._state.secret_of(token, from_config=False),
            )
            return self._held_if_restored(identity, follow_node)
        # A local alias reads only this agent's memory, so it has nothing to wait for.
        change_event = self._alias_changed[identity] = asyncio.Event()
        evaluate = partial(self.evaluate_alias, check.alias_service, lambda other: not self.is_alias(other))
        return partial(run_alias, identity, evaluate, change_event, self._report_result)

    def _held_if_restored(self, identity: str, work: Work) -> Work:
        if self._saved_statuses.is_unconfirmed(identity):
            return partial(self._restart_gate.run_when_open, work)
        return work

    def evaluate_alias(self, service_id: str, is_counted: Callable[[str], bool]) -> Result:
        """Return the result of an alias of a local service, from the checks whose IDs `is_counted` accepts."""
        checks = [
            check
            for check in self._state.live_checks().values()
            if check.service_id in (service_id, "") and is_counted(check.check_id)
        ]
        service_exists = self._state.service(service_id) is not None
        return alias_result(service_id, service_exists, checks)

    def is_probe(self, identity: str) -> bool:
        """Return whether a check is running, and is neither a TTL check nor an alias."""
        check = self._definitions.get(identity)
        return check is not None and check.ttl <= 0 and not self.is_alias(identity)

    def is_alias(self, identity: str) -> bool:
        """Return whether a check is running, and is an alias."""
        check = self._definitions.get(identity)
        return check is not None and check_type_name(check) == ALIAS.name

    def _wake_aliases(self, service_id: str) -> None:
        """Wake the aliases of a service, or all of them if a node check has changed.

        An alias that is a node check thus wakes the others. That ends there, because no alias mirrors another.
        """
        for identity, change_event in self._alias_changed.items():
            check = self._definitions.get(identity)
            if check is not None and service_id in (check.alias_service, ""):
                change_event.set()

    def _report_probe(self, identity: str, status: str, output: str) -> None:
        if not self._restart_gate.is_closed:
            self._report_result(identity, status, output)

    def _report_result(self, identity: str, status: str, output: str) -> None:
        should_defer = self._update_interval_s > 0 and not self._saved_statuses.is_unconfirmed(identity)
        check = self._definitions.get(identity)
        row = self._state.check(identity)
        is_urgent = row is not None and is_first_failure_output(status, row.output, output)
        if is_urgent and check and check.interval:  # a crashing task may be gone within seconds
            should_defer = False
        self._saved_statuses.confirm(identity)
        self.ttl_reports.pop(identity, None)  # it has expired, or `Registry.update_ttl` is replacing it
        if row is not None and self._state.note_result(identity, status):
            log_status(self._log, status, check=identity)
        now = self._dependencies.clock.boottime()
        if self._state.update_check(identity, status, output, now, defer_output=should_defer):
            interval_s = self._update_interval_s
            delay_s = interval_s / 2 + self._dependencies.random.uniform(0, interval_s)
            if is_urgent:
                delay_s = min(delay_s, FIRST_FAILURE_DELAY_S)
            loop = asyncio.get_running_loop()
            if (old_timer := self._deferral_timers.pop(identity, None)) is not None:
                old_timer.cancel()  # the deferred output was already sent with a status change
            self._deferral_timers[identity] = loop.call_later(delay_s, self._end_deferral, identity)

    def _end_deferral(self, identity: str) -> None:
        self._deferral_timers.pop(identity, None)
        self._state.end_deferral(identity)
