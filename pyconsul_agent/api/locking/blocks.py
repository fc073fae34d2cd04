"""Finds the thread or task that is running the body of a `with` statement, so that only that code is interrupted.

The thread or task that entered a block may no longer be inside it: a generator can be suspended within the block, and a
thread pool can run `__enter__` as a separate job. A block is therefore identified by the frame that contains the `with`
statement.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import inspect
from collections.abc import Iterator
from contextlib import ExitStack
from types import FrameType
from typing import Any

_ENTER_METHODS = {"__enter__", "enter_context", "__aenter__", "enter_async_context"}
_ASYNC_GEN_AWAITABLES = {"async_generator_asend", "async_generator_athrow", "anext_awaitable"}
"""Type names of the awaitables that advance an async generator. They do not expose the generator as an attribute."""


def frame_of_block(caller: FrameType | None) -> FrameType | None:
    """Return the frame whose `with` statement or `ExitStack` is entering a context manager, or None if there is none.

    `caller` is the frame that called `__enter__`. If another context manager wraps this one, the result is the frame
    that uses the wrapper.
    """
    block_frame = None
    for frame in walk_stack(caller):
        if _previous_opcode_name(frame) == "LOAD_SPECIAL":  # a `with` statement is calling `__enter__`
            block_frame = frame
        if frame.f_code is ExitStack.enter_context.__code__:
            owner = _owner_frame(frame.f_locals["self"], frame.f_back)
            is_wrapped = owner is not None and _is_context_manager(owner)
            return (frame_of_block(owner) if is_wrapped else None) or owner or block_frame
        if not _is_context_manager(frame):
            break
    return block_frame


def _owner_frame(exit_stack: object, caller: FrameType | None) -> FrameType | None:
    """Return the outermost frame in the chain of calls that passed the `ExitStack` down to `caller`."""
    owner = caller if caller is not None and "enter_context" in caller.f_code.co_names else None
    for frame in walk_stack(caller):
        if not any(value is exit_stack for value in list(frame.f_locals.values())):
            break
        owner = frame
    return owner


def generator_of_block(caller: FrameType | None) -> FrameType | None:
    """Return the frame of the async generator that is entering a block, or None if a task is entering it directly."""
    frame = next((frame for frame in walk_stack(caller) if not _is_context_manager(frame)), None)
    return frame if frame is not None and frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR else None


def task_in(generator: FrameType) -> asyncio.Task[Any] | None:
    """Return the task that is waiting inside an async generator, or None if the generator is suspended at a `yield`."""
    for task in asyncio.all_tasks():
        awaitable: Any = task.get_coro()
        while awaitable is not None:
            if getattr(awaitable, "ag_frame", None) is generator:
                return task
            awaitable = _inner_awaitable(awaitable)
    return None


def walk_stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and then each of its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def _previous_opcode_name(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[max(frame.f_lasti - 2, 0)]]


def _is_context_manager(frame: FrameType) -> bool:
    """Return whether the frame is an `__enter__`-style method or a generator-based context manager."""
    if frame.f_code.co_name in _ENTER_METHODS:
        return True
    parent = frame.f_back
    is_generator = frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    return bool(is_generator) and parent is not None and parent.f_code.co_name in ("__enter__", "__aenter__")


def _inner_awaitable(awaitable: object) -> object:
    if type(awaitable).__name__ in _ASYNC_GEN_AWAITABLES:
        referents = gc.get_referents(awaitable)
        return next(
            (
                referent
                for referent in referents
                if inspect.isasyncgen(referent) or type(referent).__name__ in _ASYNC_GEN_AWAITABLES
            ),
            None,
        )
    return next(
        filter(None, (getattr(awaitable, name, None) for name in ("cr_await", "ag_await", "gi_yieldfrom"))), None
    )
