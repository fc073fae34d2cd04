"""Finds the thread or task that runs the body of a `with` statement, so that an interrupt hits nothing else.

The thread or task that entered a block need not be in it: a generator is suspended inside its block, and a pool runs
`__enter__` as a job of its own. So a block is known by the frame that has the statement.
"""

from __future__ import annotations

import asyncio
import dis
import functools
import gc
import inspect
from collections.abc import Iterator
from contextlib import ExitStack
from types import CodeType, FrameType
from typing import Any

CODES_MAX = 64
_ENTERING = {"__enter__", "enter_context", "__aenter__", "enter_async_context"}
_SUSPENDS = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_WRAPPERS = {"async_generator_asend", "async_generator_athrow", "anext_awaitable"}
"""What is awaited for a step of an asynchronous generator. No attribute leads from these to the generator."""


def frame_of_block(caller: FrameType | None) -> FrameType | None:
    """The frame whose `with` statement or `ExitStack` enters something now, from the `caller` of its `__enter__`.

    A context manager that wraps it passes the block on to its own user. None where no statement is entering it.
    """
    found = None
    for frame in stack(caller):
        if _instruction(frame) == "BEFORE_WITH" or _instruction(frame, -1) == "LOAD_SPECIAL":  # the latter from 3.14
            found = frame
        if frame.f_code is ExitStack.enter_context.__code__:
            owner = _owner(frame.f_locals["self"], frame.f_back)
            is_wrapped = owner is not None and _is_context_manager(owner)
            return (frame_of_block(owner) if is_wrapped else None) or owner or found
        if not _is_context_manager(frame):
            break
    return found


def _owner(exits: object, caller: FrameType | None) -> FrameType | None:
    """The outermost of the frames that have handed an `ExitStack` down to `caller`, which enters something on it."""
    owner = caller if caller is not None and "enter_context" in caller.f_code.co_names else None
    for frame in stack(caller):
        if not any(value is exits for value in list(frame.f_locals.values())):
            break
        owner = frame
    return owner


def generator_of_block(caller: FrameType | None) -> FrameType | None:
    """The frame of the asynchronous generator that enters something now; None where the block is that of its task."""
    frame = next((frame for frame in stack(caller) if not _is_context_manager(frame)), None)
    return frame if frame is not None and frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR else None


def task_in(generator: FrameType) -> asyncio.Task[Any] | None:
    """The task that waits inside an asynchronous generator; None while that rests at a `yield`."""
    for task in asyncio.all_tasks():
        awaited: Any = task.get_coro()
        while awaited is not None:
            if getattr(awaited, "ag_frame", None) is generator:
                return task
            awaited = _awaited_by(awaited)
    return None


def stack(frame: FrameType | None) -> Iterator[FrameType]:
    """This frame, then its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def can_suspend(frame: FrameType) -> bool:
    """Whether it is that of a generator or a coroutine."""
    return bool(frame.f_code.co_flags & _SUSPENDS)


def is_at_checkpoint(frame: FrameType) -> bool:
    """Whether an exception from another thread is raised in this frame before it goes on.

    CPython looks for one at calls, at the start of a function and at jumps. An operator or a `for` that has released
    the GIL is followed by further instructions first.
    """
    return any(word in _instruction(frame) for word in ("CALL", "RESUME", "JUMP"))


def may_skip_a_handler(frame: FrameType) -> bool:
    """Return whether an exception from another thread could miss a `finally`, `except` or `__exit__` of this frame.

    Python 3.11 and 3.12 raise it after a backward jump, and look up its handler at the instruction before the jump's
    target. If a loop is the first thing in a `try`, that instruction is outside of the `try`.
    """
    unsafe = _unsafe_jumps(frame.f_code)
    return bool(unsafe) and (frame.f_lasti in unsafe or not is_at_checkpoint(frame))


@functools.lru_cache(CODES_MAX)
def _unsafe_jumps(code: CodeType) -> frozenset[int]:
    """Return the offsets of the backward jumps that `may_skip_a_handler` describes."""
    bytecode = dis.Bytecode(code)
    entries = bytecode.exception_entries  # type: ignore[attr-defined]

    def handler(offset: int) -> int | None:
        return next((entry.target for entry in entries if entry.start <= offset < entry.end), None)

    jumps = (each for each in bytecode if "JUMP_BACKWARD" in each.opname)
    return frozenset(each.offset for each in jumps if handler(each.argval - 2) != handler(each.argval))


def _instruction(frame: FrameType, offset: int = 0) -> str:
    return dis.opname[frame.f_code.co_code[max(frame.f_lasti + 2 * offset, 0)]]


def _is_context_manager(frame: FrameType) -> bool:
    """Whether it is a method that enters, or a generator that `contextlib` has made a context manager."""
    if frame.f_code.co_name in _ENTERING:
        return True
    parent = frame.f_back
    is_generator = frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    return bool(is_generator) and parent is not None and parent.f_code.co_name in ("__enter__", "__aenter__")


def _awaited_by(awaiting: object) -> object:
    if type(awaiting).__name__ in _WRAPPERS:
        inner = gc.get_referents(awaiting)
        return next((each for each in inner if inspect.isasyncgen(each) or type(each).__name__ in _WRAPPERS), None)
    return next(
        filter(None, (getattr(awaiting, name, None) for name in ("cr_await", "ag_await", "gi_yieldfrom"))), None
    )
