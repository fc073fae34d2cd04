"""An event loop in its own thread, with a clock that can be fast-forwarded.

During fast-forwarding, the clock jumps to the next timer whenever nothing is ready to run. Everything that would have
happened in that time happens, in order. The rest of the program keeps its own time.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import datetime
import functools
import os
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
lazy from cryptography.hazmat.primitives.hashes import SHA256

from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env import boot_clock, real_time
from pyconsul_agent.env.embedded import forks
from pyconsul_agent.errors import ConsulError

CLOCK_SKIP_S_MAX = 1.0
"""The largest clock jump, so that code that polls the clock sees it advance."""


EXTERNAL_WAIT_S_MAX = 5.0
"""The maximum real time that fast-forwarding waits for one external operation. Some connections never close."""
POLL_INTERVAL_S = 0.05
EXTERNAL_WORK_PRUNE_SIZE = 64
"""The number of tracked external operations at which finished ones are pruned, even when not fast-forwarding."""


class _SkippingSelector(selectors.DefaultSelector):
    """A selector that skips idle time instead of waiting while the clock is being fast-forwarded."""

    def __init__(self) -> None:
        super().__init__()
        self.ahead_s = 0.0
        self.targets: list[float] = []
        """The target time of each caller that is fast-forwarding the clock."""
        self.external_waits: list[tuple[Callable[[], bool], float]] = []
        forks.release_after_fork(self)

    def close(self) -> None:
        forks.unregister_selector(self)
        super().close()

    def now(self) -> float:
        return real_time.monotonic() + self.ahead_s

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        remaining_s = max(self.targets, default=0.0) - self.now()
        if remaining_s <= 0:
            return super().select(timeout)
        events = super().select(0)
        if events or timeout == 0:
            return events
        self.forget()
        if self.external_waits:
            return super().select(POLL_INTERVAL_S if timeout is None else min(timeout, POLL_INTERVAL_S))
        self.ahead_s += min(remaining_s, CLOCK_SKIP_S_MAX if timeout is None else timeout, CLOCK_SKIP_S_MAX)
        return events

    def forget(self) -> None:
        now = real_time.monotonic()
        self.external_waits = [(is_done, end) for is_done, end in self.external_waits if now < end and not is_done()]


class FastForwardLoop(asyncio.SelectorEventLoop):
    """An asyncio event loop whose clock can be fast-forwarded."""

    def __init__(self) -> None:
        self._skipping_selector = _SkippingSelector()
        super().__init__(self._skipping_selector)

    def time(self) -> float:
        """Return monotonic seconds, including skipped time."""
        return self._skipping_selector.now()

    def outside_time(self) -> float:
        """Return monotonic seconds, excluding skipped time. See `aio.deadlines.caller_clock`."""
        return real_time.monotonic()

    @property
    def skipped_s(self) -> float:
        """The total number of seconds skipped."""
        return self._skipping_selector.ahead_s

    def wait_for(self, is_done: Callable[[], bool]) -> None:
        """Suspend fast-forwarding until `is_done()` is true, because an external operation runs in real time."""
        if len(self._skipping_selector.external_waits) >= EXTERNAL_WORK_PRUNE_SIZE:
            self._skipping_selector.forget()
        self._skipping_selector.external_waits.append((is_done, real_time.monotonic() + EXTERNAL_WAIT_S_MAX))

    async def fast_forward(self, seconds: float) -> None:
        """Fast-forward the clock by `seconds`, and return when everything that became due has run."""
        target_time = self.time() + seconds
        self._skipping_selector.targets.append(target_time)
        try:
            while (remaining_s := target_time - self.time()) > 0:
                await sleep(remaining_s)
        finally:
            self._skipping_selector.targets.remove(target_time)

    async def fast_forward_during[T](self, coroutine: Coroutine[Any, Any, T], seconds_max: float) -> T:
        """Fast-forward the clock while `coroutine` runs, so that it never waits for a timer. Raises TimeoutError."""
        target_time = self.time() + seconds_max
        self._skipping_selector.targets.append(target_time)
        try:
            async with timeout(seconds_max):
                return await coroutine
        finally:
            self._skipping_selector.targets.remove(target_time)


class FastForwardClock:
    """The `env.base.Clock` implementation for a FastForwardLoop."""

    def __init__(self, loop: FastForwardLoop) -> None:
        self._loop = loop
        # Read the date only once, so that a test that mocks the time does not affect the agent.
        self._boot_ns = real_time.wall_ns() - round(boot_clock.now() * 1e9)

    def monotonic(self) -> float:
        """Return the loop's monotonic time in seconds, including skipped time."""
        return self._loop.time()

    def lag(self, due_at: float) -> float:
        """Return how many seconds the loop is behind the deadline `due_at`."""
        return max(self._loop.time() - due_at, 0.0)

    def boottime(self) -> float:
        """Return monotonic seconds for leases and TTLs, including skipped time."""
        return self._loop.time()

    def wall_ns(self) -> int:
        """Return the wall-clock time in nanoseconds since 1970."""
        return self._boot_ns + round((boot_clock.now() + self._loop.skipped_s) * 1e9)


_AT_ONCE = ContextVar("_AT_ONCE", default=False)


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that awaits only `LoopThread.call` and return its result. Blocks; needs no event loop."""
    reset_token = _AT_ONCE.set(True)
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    finally:
        _AT_ONCE.reset(reset_token)
    coroutine.close()
    raise RuntimeError("the coroutine was suspended, but it must complete synchronously")


class LoopThread:
    """Runs a FastForwardLoop until `close`. Only `run`, `call` and `close` may be used from other threads."""

    def __init__(self, name: str, kind: type[FastForwardLoop] = FastForwardLoop) -> None:
        prepare_certificates()
        self.loop = kind()
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._main, name=name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # the system cannot start another thread
            self.loop.close()
            raise

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, which has neither the thread nor the loop's sockets."""
        return self._pid != os.getpid()

    def _main(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        finally:
            asyncio.set_event_loop(None)

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the loop's thread and block until it finishes."""
        future = self._submit(coroutine)
        try:
            return future.result()
        finally:
            future.cancel()  # the work must not continue after Ctrl-C

    async def call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the loop's thread and await it without blocking the caller's asyncio or trio loop.

        Cancelling the caller cancels the work and waits for its cleanup. Inside `run_blocking`, this call blocks.
        """
        if _AT_ONCE.get():
            return self.run(coroutine)
        self._require_usable(coroutine)
        result_future: concurrent.futures.Future[T] = concurrent.futures.Future()
        started_tasks: list[asyncio.Task[T]] = []

        def begin() -> None:
            started_tasks.append(self.loop.create_task(coroutine))
            started_tasks[0].add_done_callback(lambda task: _copy_outcome(task, result_future))

        def cancel() -> None:
            self.loop.call_soon_threadsafe(lambda: started_tasks[0].cancel())

        if _is_in_trio():
            self.loop.call_soon_threadsafe(begin)
            return await _await_in_trio(result_future, cancel)
        # Wrap it first. If the other thread had already finished, the wrapper would be done at once, and this call
        # would neither let the caller's other tasks run nor notice a pending cancellation.
        future = asyncio.wrap_future(result_future)
        self.loop.call_soon_threadsafe(begin)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            if not future.done():
                cancel()
                await asyncio.wait([future])
            raise

    def _submit[T](self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        self._require_usable(coroutine)
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def _require_usable(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        if self.is_inherited:
            coroutine.close()
            raise ConsulError(
                f"{self._thread.name} runs in process {self._pid}, from which this process was forked: "
                "to reach an agent from this process, pass its `url` to `sync.Consul` or `Consul`"
            )
        if self.loop.is_closed():
            coroutine.close()
            raise RuntimeError(f"{self._thread.name} has been stopped")

    def close(self) -> None:
        """Cancel the remaining tasks and stop the thread. Idempotent. Does nothing in a forked child."""
        if self.loop.is_closed() or self.is_inherited:
            return
        self.run(self._cancel_all())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    async def _cancel_all(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.loop.shutdown_asyncgens()
        await self.loop.shutdown_default_executor()


def _is_in_trio() -> bool:
    """Return whether the caller is a trio task, without importing trio."""
    try:
        return bool(sys.modules["trio"].lowlevel.current_task())
    except KeyError, AttributeError, RuntimeError:  # not imported, being imported, or not running
        return False


async def _await_in_trio[T](future: concurrent.futures.Future[T], cancel: Callable[[], None]) -> T:
    trio = sys.modules["trio"]
    token = trio.lowlevel.current_trio_token()
    done = trio.Event()
    future.add_done_callback(lambda _: token.run_sync_soon(done.set))
    try:
        await done.wait()
    finally:
        if not future.done():
            cancel()
            with trio.CancelScope(shield=True):
                await done.wait()
    return future.result()


def _copy_outcome[T](task: asyncio.Task[T], future: concurrent.futures.Future[T]) -> None:
    """Copy a finished task's outcome to a future."""
    if task.cancelled():
        future.cancel()
    elif (error := task.exception()) is not None:
        future.set_exception(error)
    else:
        future.set_result(task.result())


def prepare_certificates() -> None:
    """Initialize `cryptography` with the real `datetime` class if freezegun is loaded.

    Call this in the thread that freezes time.     The compiled part of cryptography looks `datetime.datetime` up once.
    If that happens while time is frozen, it keeps freezegun's subclass, and refuses every real `datetime` for the rest
    of the process.
    """
    if "freezegun" in sys.modules:
        _show_real_classes()


@functools.cache
def _show_real_classes() -> None:
    current_classes = {name: getattr(datetime, name) for name in ("date", "datetime")}
    for name, kind in current_classes.items():
        setattr(datetime, name, next(base for base in kind.__mro__ if base.__module__ == "datetime"))
    try:
        _make_dummy_certificate()
    finally:
        vars(datetime).update(current_classes)


def _make_dummy_certificate() -> None:
    key = generate_private_key(SECP256R1())
    name = x509.Name([])
    date = datetime.datetime(2000, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, date, date)
    _ = builder.sign(key, SHA256()).not_valid_after_utc
