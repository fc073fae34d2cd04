"""Check runners: coroutines that report results until they are cancelled.

A periodic check runs a probe, which is created by `probe(check, dependencies, output_bytes_max)` in the module named
after the check's kind (`structs.checks.KINDS`). That module is imported when the first such check is registered.
"""

from __future__ import annotations

import asyncio
import math
import random
import ssl
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Protocol, cast

from pyconsul_agent.agent.checks.programs import CheckPrograms
from pyconsul_agent.agent.checks.status import (
    CRITICAL,
    OUTPUT_BYTES_MAX,
    PASSING,
    WARNING,
    Thresholds,
    truncate_output,
)
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.aio.defects import EXPECTED_ERRORS, log_defect
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.supervisor import is_cancelling
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Blocking, Clock, Net, Process, Resolver
from pyconsul_agent.env.resolver import resolve_port
from pyconsul_agent.errors import UnknownToken
from pyconsul_agent.lock_deadlines import RESTART_GRACE_S
from pyconsul_agent.primitives.hostport import split
from pyconsul_agent.primitives.record import Record, field, replace
from pyconsul_agent.structs.base import Duration, seconds
from pyconsul_agent.structs.checks import CheckType, check_kinds
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.tls.contexts import AgentTLS

TIMEOUT_S = 10.0
INTERVAL_S_MIN = 1.0
FIRST_RUN_FRACTION = 0.5
"""The fraction of the interval over which first runs are spread, so that each has a result after one interval."""
HELD_UPDATES_S = 1.0
"""The time to read the TTL updates that a planned restart has held."""
HELD_POLL_S = 0.1
ALIAS_REFRESH_S = 60.0
BROKEN_OUTPUT = "The agent cannot run this check because of an internal error. See the agent's log."


class Result(Record):
    """The result of one run. If `at_once` is set, it bypasses the success and failure thresholds."""

    status: str
    output: str
    at_once: bool = False


ReportCallback = Callable[[str, str, str], None]
"""A callback that is invoked as `report(check_id, status, output)`."""

Probe = Callable[[], Awaitable[Result]]


class DockerClient(Protocol):
    """The Docker Engine client that creates probes for Docker checks."""

    def probe(self, check: CheckType, *, output_bytes_max: int) -> Probe: ...


class CheckDependencies(Record):
    """The external dependencies of checks."""

    clock: Clock
    random: random.Random
    net: Net
    tls: AgentTLS
    process: Process
    resolver: Resolver
    blocking: Blocking
    http: Client
    docker: DockerClient
    caller: RPCCaller
    programs: CheckPrograms = field(default_factory=CheckPrograms)


MakeProbe = Callable[[CheckType, CheckDependencies, int], Probe]


def create_probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a periodic check."""
    if check.timeout < 0:  # as in Consul, this selects the default
        check = replace(check, timeout=Duration(0))
    module = import_module(f"{__package__}.{check_kinds(check)[0].name}")
    return cast(MakeProbe, module.probe)(check, dependencies, output_bytes_max)


def create_thresholds(check: CheckType) -> Thresholds:
    """Return new threshold counters for a check definition."""
    return Thresholds(check.success_before_passing, check.failures_before_critical, check.failures_before_warning)


class ProbeLoop:
    """Runs a probe within the first interval, and then one interval after each run ends.

    If `thresholds` is given, its counts are continued.
    """

    def __init__(
        self,
        check: CheckType,
        probe: Probe,
        report: ReportCallback,
        random: random.Random,
        log: Log,
        *,
        first_s_max: float = math.inf,
        thresholds: Thresholds | None = None,
    ) -> None:
        self._check = check
        self._probe = probe
        self._report = report
        self._random = random
        self._log = log
        self._first_s_max = first_s_max
        self._thresholds = thresholds or create_thresholds(check)

    async def run(self) -> None:
        """Probe until cancelled. A run after a failure probes at once, because a result may have been lost."""
        check = self._check
        interval_s = max(seconds(check.interval), INTERVAL_S_MIN)
        delay_s = self._random.uniform(0, min(FIRST_RUN_FRACTION * interval_s, self._first_s_max))
        self._first_s_max = 0.0
        await sleep(delay_s)
        while True:
            try:
                result = await self._probe()
            except Exception as error:  # top-level handler: a check that cannot run must not look healthy forever
                if is_cancelling():
                    raise
                if not isinstance(error, EXPECTED_ERRORS):
                    log_defect(self._log, "check failed to run", error, check=check.check_id)
                result = Result(CRITICAL, f"check failed to run: {type(error).__name__}: {error}", at_once=True)
            if status := result.status if result.at_once else self._thresholds.count(result.status):
                self._report(check.check_id, status, result.output)
            await sleep(interval_s)


def log_status(log: Log, status: str, **names: str) -> None:
    """Log that a check has a new status. Its output is left out, because it may hold an application's secrets."""
    write = log.info if status == PASSING else log.warn
    write(f"Check is now {status}", **names)


class DetachedProbes:
    """Holds running probes while their checks are re-registered or reloaded, within one event loop iteration.

    If a check's definition is unchanged, its probe keeps running with the same counters, schedule and in-progress run.
    compat: Consul restarts the probe, so its first failure takes effect immediately.
    """

    def __init__(self) -> None:
        self._tasks: dict[str, tuple[str, asyncio.Task[None]]] = {}

    def put(self, identity: str, definition: str, task: asyncio.Task[None]) -> None:
        """Set a running probe aside. `definition` is the digest of its definition."""
        self._tasks[identity] = definition, task

    def take(self, identity: str, definition: Callable[[], str]) -> asyncio.Task[None] | None:
        """Return a check's task if it was set aside with the same definition. If the definition differs, cancel it."""
        if (entry := self._tasks.pop(identity, None)) is None:
            return None
        if entry[0] == definition() and not entry[1].done():
            return entry[1]
        entry[1].cancel()
        return None

    def cancel(self) -> None:
        """Cancel the probes that were not reclaimed with `take`."""
        while self._tasks:
            self._tasks.popitem()[1][1].cancel()


def output_limit(check: CheckType, agent_limit: int) -> int:
    """Return the output limit: the agent's, or the check's if that is lower."""
    return min(check.output_max_size, agent_limit) if check.output_max_size > 0 else agent_limit


def split_address(target: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port`. The port may be a name. Raises ValueError with Go's error message."""
    host, port = split(target)
    if ":" not in target:
        raise ValueError(f"address {target}: missing port in address")
    port = resolve_port(port)
    if not port.isdecimal() or not 0 <= int(port) <= 65535:
        raise ValueError(f"address {port}: invalid port")
    return host or "127.0.0.1", int(port)


async def tls_for_check(
    check: CheckType, host: str, dependencies: CheckDependencies, protocol: str
) -> tuple[ssl.SSLContext, str]:
    """Return a check's TLS context and expected server name for `host`. `protocol` is the ALPN name, or ""."""
    rules = dependencies.tls.now.checks
    context = await rules.cached_context(
        dependencies.blocking, protocol, verify=not check.tls_skip_verify, is_check=True
    )
    return context, rules.name(check.tls_server_name, host)


class TTLTimer:
    """The timer of a TTL check, which turns critical if no update arrives in time."""

    def __init__(
        self,
        check: CheckType,
        report: ReportCallback,
        *,
        output_bytes_max: int = OUTPUT_BYTES_MAX,
        is_excused: Callable[[], bool] = bool,
        age_s: float = 0.0,
        last_output: str = "",
    ) -> None:
        """Create a timer of which `age_s` has already passed. It does not expire while `is_excused` is true."""
        self._now = asyncio.get_running_loop().time
        self._started_at = self._now() - age_s
        self._is_excused = is_excused
        self._check = check
        self._report = report
        self._output_bytes_max = output_bytes_max
        self._last_output = last_output
        self._held_count = 0
        """The updates since the last accepted one that have waited for their token, and got no verdict on it."""
        self._update_event = asyncio.Event()

    @property
    def ttl_s(self) -> float:
        """The number of seconds without an update after which the check turns critical."""
        return seconds(self._check.ttl)

    @property
    def age_s(self) -> float:
        """How much of the TTL has passed."""
        return self._now() - self._started_at

    @property
    def last_output(self) -> str:
        """The output of the last update."""
        return self._last_output

    def update(self, status: str, output: str) -> str:
        """Report an update and restart the timer. Return the output as stored, which may be truncated."""
        output = truncate_output(output, self._output_bytes_max)
        self._last_output = output
        self._held_count = 0
        self._started_at = self._now()
        self._update_event.set()
        self._report(self._check.check_id, status, output)
        return output

    @contextmanager
    def holding_update(self) -> Iterator[None]:
        """Postpone the expiry, by up to a restart's grace, while an update waits for its token.

        If its sender gives up first, that is not the application's fault either, so the grace lasts for its next one.
        """
        self._held_count += 1
        try:
            yield
        except UnknownToken:
            self._held_count = max(0, self._held_count - 1)
            raise
        self._held_count = max(0, self._held_count - 1)

    def add_grace(self, grace_s: float) -> None:
        """Add up to `grace_s` when a planned restart ends. No more than one whole TTL remains."""
        remaining_s = max(self.ttl_s - self.age_s + grace_s, HELD_UPDATES_S)
        self._started_at = self._now() - max(0.0, self.ttl_s - remaining_s)
        self._update_event.set()

    async def run(self) -> None:
        """Report the check as critical once each time its TTL expires, until cancelled."""
        while True:
            self._update_event.clear()
            try:
                async with timeout(max(0.0, self.ttl_s - self.age_s)):
                    await self._update_event.wait()
            except TimeoutError:
                if self._update_event.is_set():  # an update arrived in the same loop iteration as the timeout
                    continue
                if self._is_excused():
                    await self._update_event.wait()
                    continue
                if self._held_count and self.age_s < self.ttl_s + RESTART_GRACE_S:
                    await sleep(HELD_POLL_S)
                    continue
                text = "TTL expired"
                if self._last_output:
                    text = f"TTL expired (last output before timeout follows): {self._last_output}"
                self._report(self._check.check_id, CRITICAL, text)
                await self._update_event.wait()


def alias_result(service_id: str, service_exists: bool, checks: Sequence[HealthCheck], *, node: str = "") -> Result:
    """Compute an alias's status from the checks of its service and node. Pass `node` only for a remote node."""
    if service_id and not service_exists:
        return Result(CRITICAL, f"Service {service_id} could not be found on node {node}")
    worst_check = None
    for check in checks:
        if check.status == CRITICAL:
            worst_check = check
            break
        if check.status == WARNING and worst_check is None:
            worst_check = check
    if worst_check is not None:
        return Result(worst_check.status, f'Aliased check "{worst_check.name}" failing: {worst_check.output}')
    return Result(PASSING, "All checks passing." if checks else "No checks found.")


async def run_alias(
    check_id: str, evaluate: Callable[[], Result], change_event: asyncio.Event, report: ReportCallback
) -> None:
    """Evaluate the alias immediately, whenever its target changes, and every minute."""
    while True:
        change_event.clear()
        result = evaluate()
        report(check_id, result.status, result.output)
        try:
            async with timeout(ALIAS_REFRESH_S):
                await change_event.wait()
        except TimeoutError:
            continue
