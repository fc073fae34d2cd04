"""Interrupts the body of a `with` statement from outside, by cancelling its task or raising in its thread.

`blocks` says where the block runs.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import traceback
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any, TypeVar

from pyconsul_agent.api import blocks
from pyconsul_agent.api.errors import LockLost
from pyconsul_agent.api.log import LOG
from pyconsul_agent.env.gc_pause import without_collections

F = TypeVar("F", bound=Callable[..., Any])

TICK_S = 0.1
"""Between looks at the clock, and at a block that goes on. No timer would count the time for which the machine was
suspended."""
CANCEL_AGAIN_S = 5.0
"""A task that is still in its block so long after it was cancelled has swallowed that. Below the least lock delay."""
SOON_S = 0.002
SPARED_LOOKS_MAX = 100
"""For so many looks a thread is spared while it is in code that an exception at any instruction leaves broken."""
FRAGILE = {"threading", "queue", "logging", "contextlib", "importlib", "concurrent", "pyconsul_agent"}
CAUSES_MAX = 100
CAN_INTERRUPT = sys.implementation.name == "cpython" and sys.version_info < (3, 13)
"""Later versions raise the exception at the backward jump of a loop, which no handler may cover. It would then leave
the function without running any `finally` or `__exit__` (CPython's issues 130279 and 139622)."""

_UNINTERRUPTED: set[CodeType] = set()


class LockInterrupt(BaseException):
    """Raised in the thread that has lost its lock. It passes `except Exception`; `with` makes it LockLost."""


def uninterrupted(function: F) -> F:
    """Mark a function that gives something back: no interrupt is sent to a thread while it is in there."""
    _UNINTERRUPTED.add(function.__code__)
    return function


class TaskBlock:
    """The block of an `async with`."""

    def __init__(self, caller: FrameType | None) -> None:
        """`caller` is the frame that awaits `__aenter__`."""
        self._generator = blocks.generator_of_block(caller)
        self._task = asyncio.current_task()
        self._before = 0 if self._task is None else self._task.cancelling()
        self._cancelled: Counter[asyncio.Task[Any]] = Counter()

    def stop(self) -> float:
        """Cancel the task that is in the block, if any. Returns the seconds until this is due again."""
        task = self._task if self._generator is None else blocks.task_in(self._generator)
        if task is None or not task.cancel():
            return TICK_S
        self._cancelled[task] += 1
        return CANCEL_AGAIN_S

    def leave(self, kind: type[BaseException] | None) -> bool:
        """Take our cancellations back. Whether the block ends by them, and by no other."""
        task = asyncio.current_task()
        is_cancelled = task in self._cancelled
        for cancelled in self._cancelled.elements():
            cancelled.uncancel()
        self._cancelled.clear()
        before = self._before if task is self._task else 0
        return is_cancelled and kind is asyncio.CancelledError and task is not None and task.cancelling() <= before


class ThreadBlock:
    """The block of a `with`.

    A thread has room for one pending exception, and a finalizer or a bare `except` swallows it. So the interrupt is
    sent again until the block is left, except while the thread is handling one.
    """

    def __init__(self, caller: FrameType | None, key: str) -> None:
        """`caller` is the frame that calls `__enter__`, and `key` that of the lock."""
        self._key = key
        self._has_warned = False
        self._frame = blocks.frame_of_block(caller)
        self._switching = threading.Lock()
        self._spared = 0
        self._kind: type[LockInterrupt] | None = None
        """Each block has its own class, since only a class can be sent: an inner block lets ours pass."""
        self._raised: deque[LockInterrupt] = deque(maxlen=1)
        """The last interrupt that has arrived, until it is known where."""

    def stop(self) -> float:
        """Interrupt the thread that is in the block, if that is safe. Returns the seconds until this is due again."""
        self._complete_exit()
        with self._switching:
            if self._frame is None:
                return TICK_S
            if not CAN_INTERRUPT:
                self._warn("this version of Python")
                return TICK_S
            kind = self._kind = self._kind or _interrupt_class(self._raised)
            send = _sender()
            thread, frames = _thread_in(self._frame)
            place = (frames[0], frames[0].f_lasti) if frames else None
            if not frames or _is_cleaning_up(thread, frames):
                return TICK_S
            if blocks.can_suspend(self._frame) and not blocks.is_at_checkpoint(frames[0]):
                return TICK_S  # it might yield first
            if blocks.may_skip_a_handler(frames[0]):
                self._warn(f"a loop in {frames[0].f_code.co_qualname}")
                return TICK_S
            if _is_fragile(frames) and self._spared < SPARED_LOOKS_MAX:
                self._spared += 1
                return SOON_S
            if _place_of(thread) != place or self._has_arrived():  # it was given the GIL while we looked
                return SOON_S
            send(thread, kind)
        return TICK_S

    def leave(self, kind: type[BaseException] | None) -> bool:
        """Send no more interrupts; one that is on its way is raised here. Whether the block ends by ours."""
        with self._switching:
            self._frame = None
        self._complete_exit()
        return kind is not None and kind is self._kind

    def _warn(self, culprit: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "the block of the lost lock %s keeps running, because %s cannot be interrupted safely; "
                "check `lock.held` in the block",
                self._key,
                culprit,
            )

    def _has_arrived(self) -> bool:
        return bool(self._raised) and self._raised[0].__traceback__ is not None

    def _complete_exit(self) -> None:
        """Call an `__exit__` again that an interrupt has hit before its first statement, where no `try` can be.

        That happens when the last thing in a block is no call and releases the GIL, as an operator of NumPy does.
        """
        with self._switching:
            if not self._has_arrived():
                return
            *_, (frame, line) = traceback.walk_tb(self._raised.pop().__traceback__)
        code = frame.f_code
        if code in _UNINTERRUPTED and (code.co_name, code.co_firstlineno) == ("__exit__", line):
            with suppress(LockLost):
                frame.f_locals["self"].__exit__(None, None, None)


def _interrupt_class(raised: deque[LockInterrupt]) -> type[LockInterrupt]:
    class Interrupt(LockInterrupt):
        @uninterrupted
        def __init__(self) -> None:
            super().__init__("the lock of this block was lost")
            raised.append(self)

    Interrupt.__name__ = Interrupt.__qualname__ = LockInterrupt.__name__
    return Interrupt


def _sender() -> Callable[[int, type[BaseException]], object]:
    """Made before the look at a thread, which must not move on between that and the interrupt: an import lets it."""
    import ctypes

    set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
    return lambda thread, kind: set_exception(ctypes.c_ulong(thread), ctypes.py_object(kind))


def _thread_in(block: FrameType) -> tuple[int, list[FrameType]]:
    """The thread that runs this frame, and its frames from the innermost to this one; none if no thread does."""
    for thread, innermost in _of_all_threads(sys._current_frames).items():
        frames = list(blocks.stack(innermost))
        if block in frames:
            return thread, frames[: frames.index(block) + 1]
    return 0, []


def _place_of(thread: int) -> tuple[FrameType, int] | None:
    frame = _of_all_threads(sys._current_frames).get(thread)
    return None if frame is None else (frame, frame.f_lasti)


def _is_cleaning_up(thread: int, frames: list[FrameType]) -> bool:
    """Whether it is in `__del__` or `__exit__`, gives something back, or is handling an interrupt."""
    if any(frame.f_code in _UNINTERRUPTED or frame.f_code.co_name in ("__del__", "__exit__") for frame in frames):
        return True
    handled = _of_all_threads(sys._current_exceptions).get(thread)
    error = handled[1] if isinstance(handled, tuple) else handled  # a tuple before Python 3.12
    for _ in range(CAUSES_MAX):
        if error is None or isinstance(error, LockInterrupt | LockLost):
            break
        error = error.__context__
    return isinstance(error, LockInterrupt)


def _of_all_threads(ask: Callable[[], dict[int, Any]]) -> dict[int, Any]:
    """In Python 3.11 a collection during these calls can deadlock the interpreter (CPython's issue 106883)."""
    with without_collections():
        return ask()


def _is_fragile(frames: list[FrameType]) -> bool:
    """Whether the thread is in the midst of such code. One that has only just called it has changed nothing yet."""
    code = frames[0].f_code
    has_begun = frames[0].f_lineno != code.co_firstlineno or code.co_name in ("__exit__", "release")
    return _package(frames[0 if has_begun or len(frames) == 1 else 1]) in FRAGILE


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]
