"""An asyncio event loop that runs in virtual time, jumping to the next timer, with no selector, threads or sockets.

The seed determines the execution order. Callbacks run in FIFO order *within* a process, as asyncio guarantees. With
`shuffle`, callbacks from different simulated processes are interleaved randomly, and timers that are due at the same
instant fire in random order, since neither order is guaranteed. With `postpone_probability`, a ready task may be
delayed behind other callbacks, or briefly as if on a slow machine. This exposes races around each `await`.

The cyclic garbage collector can call finalizers that schedule callbacks, so it runs only at fixed step counts (see
`GC_STEPS`).
"""

from __future__ import annotations

import asyncio
import collections
import contextvars
import gc
import hashlib
import heapq
import inspect
import random
import struct
from collections.abc import Callable, Coroutine
from typing import Any

from pyconsul_agent.aio.inline import Job
from pyconsul_agent.sim.owner import CURRENT_OWNER, Owner, ProcessState, is_dead

START_S = 1000.0
"""The initial virtual time. It is nonzero in order to expose mistakes such as `if last_contact:`."""

STEPS_MAX = 50_000_000
TIME_MAX_S = 30 * 24 * 3600.0
GC_STEPS = 200_000
CANCELLED_TIMERS_MIN = 256
JOB_DELAY_RANGE_S = (0.00002, 0.002)
"""The range of delays before a job starts on a simulated thread, and before its result is delivered."""
POSTPONED_S_MAX = 0.004


class SimError(Exception):
    """The simulation cannot continue."""


class Deadlock(SimError):
    """The awaited result is not ready, and no callbacks or timers are scheduled."""


class LimitExceeded(SimError):
    """The step or virtual time limit was exceeded, which suggests a livelock or a scenario that never finishes."""


class SimFuture[T](asyncio.Future[T]):
    """A future with a deterministic hash, so that set order does not depend on memory addresses."""

    def __init__(self, *, loop: SimLoop) -> None:
        super().__init__(loop=loop)
        self._serial_number = loop.next_serial_number()

    def __hash__(self) -> int:
        return self._serial_number

    def __eq__(self, other: object) -> bool:
        return self is other


class SimTask[T](asyncio.Task[T]):
    """A task with a deterministic hash. This matters because `TaskGroup` cancels its tasks in set order."""

    def __init__(
        self,
        coro: Coroutine[Any, Any, T],
        *,
        loop: SimLoop,
        name: str | None = None,
        context: contextvars.Context | None = None,
    ) -> None:
        # Set this first, because asyncio hashes the task during construction.
        self._serial_number = loop.next_serial_number()
        super().__init__(coro, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self._serial_number

    def __eq__(self, other: object) -> bool:
        return self is other


class SimLoop(asyncio.BaseEventLoop):
    """The virtual-time event loop. `random` decides order and job delays, and `digest` hashes each fired timer."""

    def __init__(
        self,
        random: random.Random,
        *,
        shuffle: bool = False,
        steps_max: int = STEPS_MAX,
        time_max_s: float = TIME_MAX_S,
        collect_garbage: bool = False,
    ) -> None:
        super().__init__()
        self.steps = 0
        self.postpone_probability = 0.0
        """The fraction of task steps that are postponed. Other callbacks keep their order."""
        self.digest = hashlib.sha256()
        self._random = random
        self._shuffle = shuffle
        self._steps_max = steps_max
        self._time_limit = START_S + time_max_s
        self._now = START_S
        self._timers: list[tuple[float, float, int, asyncio.TimerHandle]] = []
        self._timer_count = 0
        self._object_count = 0
        self._generator_owners: dict[int, Owner | None] = {}
        self._cancelled_count = 0
        self._next_gc_step = GC_STEPS if collect_garbage else None
        self._ready: collections.deque[asyncio.Handle]
        self._stopping: bool

    # --- time and timers ------------------------------------------------------------------------------------------

    def time(self) -> float:
        return self._now

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        tiebreaker = self._random.random() if self._shuffle else 0.0
        return self._add_timer(when, tiebreaker, callback, args, context)

    def call_in_order(
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context
    ) -> asyncio.TimerHandle:
        """Schedule a callback like `call_at`, but never shuffle ties, so that a link without jitter stays in order."""
        return self._add_timer(when, 0.0, callback, args, context)

    def _add_timer(
        self,
        when: float,
        tiebreaker: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> asyncio.TimerHandle:
        self._check_closed()  # type: ignore[attr-defined]
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        handle._scheduled = True  # type: ignore[attr-defined]
        self._timer_count += 1
        heapq.heappush(self._timers, (when, tiebreaker, self._timer_count, handle))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        if not handle._scheduled:  # type: ignore[attr-defined]
            return
        self._cancelled_count += 1
        if self._cancelled_count > CANCELLED_TIMERS_MIN and 2 * self._cancelled_count > len(self._timers):
            # This handle is not marked as cancelled until after this call.
            self._timers = [entry for entry in self._timers if not entry[3].cancelled() and entry[3] is not handle]
            heapq.heapify(self._timers)
            handle._scheduled = False  # type: ignore[attr-defined]
            self._cancelled_count = 0

    def pending_timers(self) -> list[asyncio.TimerHandle]:
        """Return the timers that have not fired or been cancelled, in firing order."""
        return [entry[3] for entry in sorted(self._timers) if not entry[3].cancelled()]

    # --- one turn ---------------------------------------------------------------------------------------------------

    def _run_once(self) -> None:
        if not self._ready and not self._stopping:
            self._advance_to_next_timer()
        self._take_due_timers()
        if self._shuffle and len(self._ready) > 1:
            self._interleave()
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if handle.cancelled():
                continue
            owner: Owner | None = handle._context.get(CURRENT_OWNER)  # type: ignore[attr-defined]
            if owner is not None and owner.state is not ProcessState.RUNNING:
                if owner.state is ProcessState.PAUSED:
                    owner.held.append(handle)
                continue
            if self.postpone_probability and self._maybe_postpone(handle):
                continue
            self.steps += 1
            handle._run()
        if self.steps > self._steps_max:
            raise LimitExceeded(f"more than {self._steps_max} steps, at virtual second {self._now - START_S:.3f}")
        if self._next_gc_step is not None and self.steps >= self._next_gc_step:
            self._next_gc_step = self.steps + GC_STEPS
            gc.collect()

    def _maybe_postpone(self, handle: asyncio.Handle) -> bool:
        """Randomly postpone a task step by one loop iteration or a short delay. Returns whether it was postponed."""
        task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
        if not isinstance(task, asyncio.Task | Job) or self._random.random() >= self.postpone_probability:
            return False
        if self._random.random() < 0.5:
            self._ready.append(handle)
        else:
            run_at = self._now + self._random.uniform(0.0, POSTPONED_S_MAX)
            self.call_at(run_at, self._ready.append, handle, context=contextvars.Context())
        return True

    def _advance_to_next_timer(self) -> None:
        """Move time to the next timer that was not cancelled."""
        while self._timers and self._timers[0][3].cancelled():
            heapq.heappop(self._timers)
            self._cancelled_count -= 1
        if not self._timers:
            raise Deadlock(f"nothing is scheduled at virtual second {self._now - START_S:.3f}")
        self._now = max(self._now, self._timers[0][0])
        if self._now > self._time_limit:
            raise LimitExceeded(f"virtual time limit reached after {self.steps} steps")

    def _take_due_timers(self) -> None:
        while self._timers and self._timers[0][0] <= self._now:
            due_at, _, number, handle = heapq.heappop(self._timers)
            handle._scheduled = False  # type: ignore[attr-defined]
            if handle.cancelled():
                self._cancelled_count -= 1
                continue
            self.digest.update(struct.pack("<dQ", due_at, number))
            self._ready.append(handle)

    def _interleave(self) -> None:
        """Randomly interleave the ready callbacks of different processes, preserving the order within each process."""
        queues: dict[Owner | None, collections.deque[asyncio.Handle]] = {}
        for handle in self._ready:
            owner = handle._context.get(CURRENT_OWNER)  # type: ignore[attr-defined]
            queues.setdefault(owner, collections.deque()).append(handle)
        if len(queues) == 1:
            return
        self._ready.clear()
        pending_queues = list(queues.values())
        while pending_queues:
            position = self._random.randrange(len(pending_queues))
            self._ready.append(pending_queues[position].popleft())
            if not pending_queues[position]:
                del pending_queues[position]

    def release(self, owner: Owner) -> None:
        """Schedule the callbacks that were held back while `owner` was paused."""
        self._ready.extend(owner.held)
        owner.held.clear()

    # --- tasks --------------------------------------------------------------------------------------------------------

    def create_task[T](  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: contextvars.Context | None = None
    ) -> asyncio.Task[T]:
        self._check_closed()  # type: ignore[attr-defined]
        task = SimTask(coro, loop=self, name=name, context=context)
        self.adopt(task, context)
        return task

    def adopt(self, task: asyncio.Task[Any], context: contextvars.Context | None) -> None:
        """Assign a new task or `aio.inline` job to the process that created it."""
        owner = CURRENT_OWNER.get() if context is None else context.get(CURRENT_OWNER)
        if is_dead(owner):
            discard_task(task)
        elif owner is not None:
            owner.adopt(task)

    def create_future(self) -> asyncio.Future[Any]:
        return SimFuture(loop=self)

    def next_serial_number(self) -> int:
        """Return the next sequence number for a task or future."""
        self._object_count += 1
        return self._object_count

    def _asyncgen_firstiter_hook(self, agen: Any) -> None:
        # By ID, because weak references to a generator are cleared before its finalizer runs.
        self._generator_owners[id(agen)] = CURRENT_OWNER.get()
        super()._asyncgen_firstiter_hook(agen)  # type: ignore[misc]

    def _asyncgen_finalizer_hook(self, agen: Any) -> None:
        """Close an abandoned generator unless its process is dead. It may be collected while any process is running."""
        if is_dead(self._generator_owners.pop(id(agen), None)) or is_dead(CURRENT_OWNER.get()):
            if inspect.iscoroutine(awaitable := getattr(agen, "ag_await", None)):
                _close_coroutine(awaitable)  # closing a task does not reach into the generators that it uses
            return
        super()._asyncgen_finalizer_hook(agen)  # type: ignore[misc]

    # --- threads and sockets that do not exist ------------------------------------------------------------------------

    def job_delay(self) -> float:
        """Return a random delay, in seconds, for passing work to or from a simulated thread."""
        return self._random.uniform(*JOB_DELAY_RANGE_S)

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Run `func` on the loop after a random delay, and deliver its result after another delay."""
        future: asyncio.Future[T] = self.create_future()

        def begin() -> None:
            if future.cancelled():
                return
            try:
                result = func(*args)
            except Exception as error:  # like a real thread pool, pass any exception to the caller
                self.call_later(self.job_delay(), deliver_outcome, future, None, error)
            else:
                self.call_later(self.job_delay(), deliver_outcome, future, result, None)

        self.call_later(self.job_delay(), begin)
        return future

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing, because this loop has no executor threads."""

    def _write_to_self(self) -> None:
        """Do nothing, because there is no selector to wake up."""

    def _process_events(self, event_list: Any) -> None:
        """Do nothing, because there is no selector to produce events."""

    async def getaddrinfo(self, *args: Any, **options: Any) -> Any:
        raise SimError("simulated code must resolve names through env.resolver")

    async def create_server(self, *args: Any, **options: Any) -> Any:
        raise SimError("simulated code must listen through env.net")

    async def create_connection(self, *args: Any, **options: Any) -> Any:
        raise SimError("simulated code must dial through env.net")

    async def create_datagram_endpoint(self, *args: Any, **options: Any) -> Any:
        raise SimError("simulated code must open sockets through env.net")


def deliver_outcome[T](future: asyncio.Future[T], result: T | None, error: BaseException | None) -> None:
    """Hand a job's outcome to its caller, unless the caller stopped waiting."""
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)  # type: ignore[arg-type]


CLOSE_ATTEMPTS_MAX = 100


def discard_task(task: asyncio.Task[Any]) -> None:
    """Discard a dead process's task by closing its coroutine without resuming it.

    Closing runs `finally` blocks, but they have no effect because all I/O is disabled for a dead process (`is_dead`).
    If such a block awaits, the coroutine is closed again.
    """
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    asyncio.tasks._unregister_task(task)
    asyncio.set_event_loop(None)  # otherwise a `gather` in such a block creates a real loop, which nobody closes
    _close_coroutine(task.get_coro())


def _close_coroutine(coroutine: Any) -> None:
    for _ in range(CLOSE_ATTEMPTS_MAX):
        try:
            coroutine.close()
        except Exception:  # noqa: S112 - a dead process cannot report errors; RuntimeError means it awaited
            continue
        return
    raise SimError(f"coroutine {coroutine!r} cannot be closed")
