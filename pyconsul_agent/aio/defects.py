"""Logs unexpected exceptions, with the places where they were raised.

A record is a single line, so that the journal and syslog keep it whole. It has no values of variables, which may be
secrets, and no source lines, which would have to be read from files that an upgrade may have replaced.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import ConsulError

EXPECTED_ERRORS = (ConsulError, OSError, asyncio.IncompleteReadError)
"""What the network, a disk or the cluster can cause in a correct program. OSError includes timeouts and TLS errors."""
ERRORS_MAX = 8
FRAMES_MAX = 24
MESSAGE_CHARACTERS_MAX = 500
PACKAGE_NAME = "pyconsul_agent"
KEEPS_FAILING = "a task keeps failing; please report this as a bug"
REQUEST_MODULES = (
    "aio.inline",
    "env.real_net",
    "env.real_udp_server",
    "tls.stream",
    "interfaces.",
    "runtime.rpc.grpc_port",
    "runtime.rpc.mux",
    "runtime.rpc.served_streams",
    "runtime.rpc.server",
    "server.reads.read_shortcuts",
)
"""The modules whose callbacks handle requests and packets.

Their errors are no finding: one caller could raise it by repeating a request, while the agent works for all others.
"""
TRACEBACK_PREFIX = "Traceback (most recent call first): "


def log_defect(log: Log, message: str, error: BaseException, /, **pairs: object) -> None:
    """Log an unexpected exception with its traceback. Repeats from the same place are counted, and logged rarely."""
    errors = _unwrap(error)
    stacks = [_format_stack(inner_error) for _, inner_error in errors]
    count = log.defects.count(f"{message} {type(error).__name__} {stacks}")
    if not count:
        return
    if count > 1:
        pairs["count"] = count
    parts = [f"{TRACEBACK_PREFIX}{stacks[0]}"]
    for (relation, inner_error), stack in zip(errors[1:], stacks[1:], strict=True):
        parts.append(f"{relation} {summarize(inner_error)} at {stack}")
    log.error(message, **pairs, error=summarize(error), stack="; ".join(parts))


def log_failure(log: Log, message: str, error: BaseException, /, **pairs: object) -> None:
    """Log what a last-resort handler has caught. Only an unexpected exception gets a traceback."""
    if isinstance(error, EXPECTED_ERRORS):
        log.error(message, **pairs, error=f"{type(error).__name__}: {error}")
    else:
        log_defect(log, message, error, **pairs)


def log_command_defect(log: Log, entry: str, error: Exception) -> None:
    """Log a bug that has made the state machine reject an entry of the Raft log."""
    log_defect(log, "internal error: command cannot be applied", error, entry=entry)


def log_loop_error(log: Log, context: Mapping[str, Any]) -> None:
    """Log what the event loop reports to its exception handler."""
    source = str(context["message"]).partition("(")[0]  # asyncio appends a callback's arguments
    error = context.get("exception")
    if error is None:
        log.error("error in the event loop", source=source)
    elif isinstance(error, OSError) and "future" in context and not isinstance(context["future"], asyncio.Task):
        # For example, a check ends during its TLS handshake, and the loop then fails a future that nothing awaits.
        log.debug("an abandoned connection has failed", error=summarize(error))
    else:
        log_failure(log, "error in the event loop", error, source=source)
        if "handle" in context:
            _count_handle_failure(log, context["handle"], error)


def count_callback_failure(log: Log, callback: str, kind: str) -> None:
    """Count a failure of lasting work outside a task. If it keeps failing, findings show `kind` to every agent."""
    if log.defects.count_callback_failure(callback, kind):
        log.error(KEEPS_FAILING, task=callback)


def _count_handle_failure(log: Log, handle: object, error: BaseException) -> None:
    """Count the failure of a timer, or of a callback that does not handle a request or a packet."""
    module, function = _entry_point(error)
    if type(handle).__name__ == "TimerHandle":  # uvloop's class is not derived from asyncio's
        count_callback_failure(log, f"timer {module}.{function}", "timer")
    elif not module.startswith(REQUEST_MODULES):
        count_callback_failure(log, f"callback {module}.{function}", "callback")


def _entry_point(error: BaseException) -> tuple[str, str]:
    """Return the module and the name of this package's outermost function in an error's traceback."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        package, _, module = str(frame.f_globals.get("__name__")).partition(".")
        if package == PACKAGE_NAME:
            return module, frame.f_code.co_qualname
    return "unknown", "unknown"


def summarize(error: BaseException) -> str:
    """Return an exception's type and message on one line. A group is represented by its first member."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    lines = str(error)[:MESSAGE_CHARACTERS_MAX].splitlines()
    return f"{type(error).__name__}: {' '.join(lines)}"


def _unwrap(error: BaseException) -> list[tuple[str, BaseException]]:
    """Return an exception, its causes and the members of groups, each with its relation to an earlier one."""
    errors: list[tuple[str, BaseException]] = []
    pending = [("", error)]
    while pending and len(errors) < ERRORS_MAX:
        relation, current = pending.pop()
        if any(current is seen for _, seen in errors):
            continue
        errors.append((relation, current))
        if current.__cause__ is not None:
            pending.append(("caused by", current.__cause__))
        elif current.__context__ is not None and not current.__suppress_context__:
            pending.append(("while handling", current.__context__))
        if isinstance(current, BaseExceptionGroup):
            pending += [("group member", member) for member in reversed(current.exceptions)]
    return errors


def _format_stack(error: BaseException) -> str:
    return format_frames(list(traceback.walk_tb(error.__traceback__)))


def format_frames(frames: Sequence[tuple[FrameType, int]]) -> str:
    """Format frames with their line numbers, which are given outermost first, as one line."""
    places = []
    for frame, line in reversed(frames[-FRAMES_MAX:]):
        _, package, path = frame.f_code.co_filename.rpartition(PACKAGE_NAME)
        places.append(f"{package}{path}:{line} in {frame.f_code.co_qualname}")
    return " < ".join(places) or "an unknown place"
