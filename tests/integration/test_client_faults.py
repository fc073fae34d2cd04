"""Each kind of call, on each transport, under each fault at each step: nothing is applied twice, nothing is left.

No result depends on the machine's speed: only the request to a paused agent has a time-out that can run out.
"""

import asyncio
import inspect
import itertools
import re
import threading
import types
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress

import pytest

from pyconsul_agent import Consul, ConsulError, LockTimeout, NoAnswer, NoLeader, RequestTimeout, Txn, sync
from pyconsul_agent.api import watching
from pyconsul_agent.api.caller import run_blocking
from pyconsul_agent.api.locking import holds
from pyconsul_agent.api.serving import registration
from pyconsul_agent.api.transport import is_blocking
from pyconsul_agent.config.options import Limits
from tests.support.fault_proxy import DAMAGES, PAUSED, REFUSALS, FaultProxy

pytestmark = pytest.mark.process

PATIENCE_S = 60.0
PAUSE_S = 0.02
TTL_S = 60
FORGOTTEN_S = 660
"""By then the agent has removed a registration that is critical."""
LIMITS = {"http_max_conns_per_client": Limits().http_max_conns_per_client}
"""Those of a real agent."""
CANCELLED = "cancelled"
REPEATABLE = r"[?&]release=|/session/|/deregister/|^DELETE|\.lock\?.*cas="
"""Writes that locks and registrations may repeat: removals, a list's check-and-set, a session that they end."""
FIRST = ("GET", "/v1/status/leader")
"""Leaves a kept connection: HTTP libraries repeat a request that fails on one."""
NUMBERS = itertools.count()


# --- the kinds of calls, written once for both forms ------------------------------------------------------------------


async def got(result):
    return await result if inspect.isawaitable(result) else result


async def read(client, run):
    assert await got(client.kv.get("given")) == "1"


async def watch(client, run):
    values = client.kv.watch("given")
    advance = anext if inspect.isasyncgen(values) else next
    assert [(await got(advance(values))).text for _ in range(2)] == ["1", "2"]


async def write(client, run):
    assert await got(client.kv.put(run.name, "1"))


async def check_and_set(client, run):
    assert await got(client.kv.put(run.name, "1", cas=0))


async def transaction(client, run):
    await got(client.txn([Txn.put(run.name, "1", cas=0)]))


async def session(client, run):
    assert await got(client.sessions.create(run.name))


async def within(block, run):
    async with AsyncExitStack() as stack:
        await got(stack.enter_async_context(block) if hasattr(block, "__aenter__") else stack.enter_context(block))
        run.has_entered = True


async def lock(client, run):
    await within(client.lock(run.name, ttl=TTL_S, timeout=run.timeout, delete_key=True, interrupt=True), run)


async def semaphore(client, run):
    await within(client.semaphore(run.name, 1, ttl=TTL_S, timeout=run.timeout, delete_key=True, interrupt=True), run)


async def registered(client, run):
    await within(client.registered(run.name, ttl=TTL_S), run)


WRITES = (write, check_and_set, transaction, session)
BLOCKS = (lock, semaphore, registered)
KINDS = (read, watch, *WRITES, *BLOCKS)
FAULTS = (*REFUSALS, *DAMAGES, PAUSED, CANCELLED)
TABLE = [
    *(  # a semaphore's runs are the longest, and its two transports differ only in code that a lock uses too
        pytest.param(*row, marks=[pytest.mark.long] if row[:2] == (semaphore, "blocking") else [])
        for row in itertools.product(KINDS, ("asyncio", "blocking"), FAULTS)
    ),
    *itertools.product(KINDS, ["embedded"], [CANCELLED]),  # it has no connection; without a leader see below
]


# --- one run with one fault -------------------------------------------------------------------------------------------


class Interrupt(BaseException):
    """What cancels a blocking program, as KeyboardInterrupt does."""


class Run:
    """One use of a client, with `fault` at its step `number`: a request, or for a cancellation an `await`."""

    def __init__(self, agent, kind, fault=None, number=-1, timeout=None):
        self.agent, self.kind, self.fault, self.timeout = agent, kind, fault, timeout
        self.name = f"run-{next(NUMBERS):05}"
        self.steps_left = number
        self.has_entered = self.was_hit = self.was_hit_leaving = False
        self.error = None
        self.proxy, self.delivered = None, []

    def step(self):
        """Whether the fault is due now."""
        self.steps_left -= 1
        if self.steps_left == -1:
            self.was_hit, self.was_hit_leaving = True, self.has_entered
        return self.steps_left == -1

    def prepare(self, target):
        """The options of a request that is about to be sent."""
        if is_blocking(target):
            self.agent.kv.put("given", "2")
        is_local = target.startswith("/v1/agent/") and self.fault in ("no-leader", "leader-lost")
        if self.fault not in (None, CANCELLED) and not is_local and self.step():
            return {"timeout": PAUSE_S if self.fault == PAUSED else PATIENCE_S, "token": self.proxy.arm(self.fault)}
        return {"timeout": PATIENCE_S}

    def is_background(self, target):
        """A held lock's watch of its key, which may or may not be sent before the release."""
        return is_blocking(target) and self.kind is not watch

    async def by_asyncio(self, url):
        run = self

        class Steered(Consul):
            async def send(self, method, target, body=b"", *, timeout=None):
                if run.is_background(target):
                    return await super().send(method, target, body)
                try:
                    return await super().send(method, target, body, **run.prepare(target))
                except RequestTimeout:
                    await run.proxy.resume()
                    raise

        async with Steered(url) as client:
            await Consul.send(client, *FIRST)
            await self.in_a_task(client)

    async def by_embedded(self, url):
        agent, run = self.agent.awaited, self

        class Steered(Consul):
            async def send(self, method, target, body=b"", *, timeout=None):
                options = {} if run.is_background(target) else run.prepare(target)
                return await agent.client.send(method, target, body, **options)

        await self.in_a_task(Steered(url))

    async def by_blocking(self, url):
        run, loop = self, asyncio.get_running_loop()

        class Steered(sync.Consul):
            def send(self, method, target, body=b"", *, timeout=None):
                if run.is_background(target):
                    return super().send(method, target, body)
                run.interrupt_if_due()
                try:
                    reply = super().send(method, target, body, **run.prepare(target))
                except RequestTimeout:
                    asyncio.run_coroutine_threadsafe(run.proxy.resume(), loop).result()
                    raise
                run.interrupt_if_due()
                return reply

        def use():
            with Steered(url) as client:
                sync.Consul.send(client, *FIRST)
                try:
                    run_blocking(self.kind(client, self))
                except (ConsulError, Interrupt) as error:
                    self.error = error

        with ThreadPoolExecutor(1) as pool:
            await loop.run_in_executor(pool, use)

    def interrupt_if_due(self):
        if self.fault == CANCELLED and self.step():
            raise Interrupt

    async def in_a_task(self, client):
        async def use():
            await self.stepwise(self.kind(client, self))

        (self.error,) = await asyncio.gather(use(), return_exceptions=True)
        if not isinstance(self.error, ConsulError | asyncio.CancelledError | None):
            raise self.error

    @types.coroutine
    def stepwise(self, work):
        """`await work`, with a step at each of its suspensions."""
        thrown = None
        with suppress(StopIteration):
            while True:
                future = work.send(None) if thrown is None else work.throw(thrown)
                if self.fault == CANCELLED and self.step():
                    asyncio.current_task().cancel()
                try:
                    thrown = yield future
                except BaseException as error:
                    thrown = error

    async def perform(self, transport):
        """Use a new client, and return when its connections, threads and tasks have ended."""
        threads, tasks = set(threading.enumerate()), asyncio.all_tasks()
        async with asyncio.timeout(PATIENCE_S), FaultProxy(self.agent.http) as self.proxy:
            await getattr(self, f"by_{transport}")(self.proxy.url)
            while self.proxy.connections or set(threading.enumerate()) - threads or asyncio.all_tasks() - tasks:
                await asyncio.sleep(0.001)
        self.delivered = [
            (f"{method} {target}", body) for method, target, body in self.proxy.delivered if method != "GET"
        ]


# --- what must hold afterwards ----------------------------------------------------------------------------------------


def made_in(agent, name):
    """The keys, sessions and services whose names begin so."""
    client = agent.client
    names = [*client.kv.keys(), *(entry.name for entry in client.sessions.all()), *client.agent.services()]
    return [entry for entry in names if entry.startswith(name)]


def assert_outcome(run):
    """An error is raised only where the fault cannot be waited out, and is of its kind."""
    if not run.was_hit or run.fault == "429":
        assert run.error is None
    elif run.fault == CANCELLED:
        assert isinstance(run.error, asyncio.CancelledError | Interrupt)
    elif run.kind in (watch, lock, semaphore) or run.was_hit_leaving or run.fault == "dropped-after":
        assert run.error is None
    else:
        kinds = {"no-leader": NoLeader, "leader-lost": NoLeader, PAUSED: RequestTimeout}
        assert isinstance(run.error, kinds.get(run.fault, NoAnswer)) or (run.kind is read and run.error is None)
    assert run.error is not None or run.has_entered == (run.kind in BLOCKS)


def assert_applied_once(run):
    if run.kind in BLOCKS:
        send_counts = Counter(request for request in run.delivered if not re.search(REPEATABLE, request[0]))
        assert max(send_counts.values(), default=0) <= 1
        return
    created_names = made_in(run.agent, run.name)
    assert len(run.delivered) <= len(created_names) <= 1
    if run.error is None:
        assert len(created_names) == (run.kind in WRITES)
    elif isinstance(run.error, ConsulError):
        assert run.error.outcome_unknown or not created_names


def is_left_to_the_ttl(run):
    """Whether Consul could not take the release."""
    return run.was_hit_leaving and run.fault in ("no-leader", "leader-lost", PAUSED)


def assert_nothing_left(agent, runs):
    """At once, or else after the TTL. Only in that case a key may stay, which is free."""
    leftover_runs = [run for run in runs if made_in(agent, run.name)]
    assert [run.name for run in leftover_runs if not is_left_to_the_ttl(run)] == []
    if leftover_runs:
        agent.advance(TTL_S + FORGOTTEN_S if leftover_runs[0].kind is registered else 2 * TTL_S + 1)
    for run in leftover_runs:
        assert made_in(agent, run.name) in ([], [run.name] if run.kind is lock else [f"{run.name}/.lock"])
        assert not any(entry.session for entry in agent.kv.entries(run.name))
        assert not any(session.name.startswith(run.name) for session in agent.client.sessions.all())


@pytest.fixture(autouse=True)
def without_real_time(monkeypatch):
    """Pauses after a failure are short, and a cancelled caller waits for its write however slow the machine is."""
    monkeypatch.setattr(holds, "RETRY_DELAY_S", 0.001)
    monkeypatch.setattr(watching, "PAUSE_S", 0.001)
    for module in (holds, registration):
        monkeypatch.setattr(module, "IN_FLIGHT_S", PATIENCE_S)


@pytest.fixture(scope="module")
def agent():
    with sync.Agent(limits=LIMITS) as started:
        yield started


@pytest.mark.parametrize(("kind", "transport", "fault"), TABLE, ids=lambda value: getattr(value, "__name__", value))
async def test_faults_cause_no_duplicate_writes_or_leftovers(agent, kind, transport, fault):
    runs = []
    for number in itertools.count():
        agent.kv.put("given", "1")
        runs.append(run := Run(agent, kind, fault, number))
        await run.perform(transport)
        print(f"step {number}, {run.name}: {run.error!r} after {[line for line, _ in run.delivered]}")
        assert_outcome(run)
        assert_applied_once(run)
        if not run.was_hit:
            break
    if kind in BLOCKS:
        assert_nothing_left(agent, runs)
    assert number > 0 or (kind is registered and fault in ("no-leader", "leader-lost")), "the agent answers itself"


@pytest.mark.parametrize("transport", ["asyncio", "blocking", "embedded"])
async def test_calls_leave_leaderless_cluster_unchanged(transport):
    with sync.Cluster(limits=LIMITS, performance={"rpc_hold_timeout": "1ms"}) as cluster:
        isolated = next(server for server in cluster.servers if not server.is_leader)
        cluster.partition(isolated)
        cluster.advance("30s")
        errors = {}
        for kind in (read, *WRITES, *BLOCKS):
            run = Run(isolated, kind, timeout=0)
            await run.perform(transport)
            errors[kind] = type(run.error)
        cluster.heal()
        cluster.until_leader()
        assert errors == {
            **dict.fromkeys((read, *WRITES), NoLeader),
            **dict.fromkeys((lock, semaphore), LockTimeout),
            registered: type(None),
        }
        assert made_in(isolated, "run-") == []
