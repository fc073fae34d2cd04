"""`/debug/pprof/`: text profiles of the Python process. See `non_api_paths` for who may access them.

The paths match Consul's, but the contents differ, because Consul serves Go runtime profiles. `goroutine` lists tasks
and threads with their stacks, `heap` and `allocs` count live objects by type, `profile?seconds=N` ranks functions by
time, and `trace?seconds=N` shows event loop delays. Only one profile runs at a time.
"""

from __future__ import annotations

import asyncio
import gc
import io
import sys
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import islice
lazy import cProfile
lazy import pstats

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.interfaces.http.server.message import TEXT, Request, Response, text_response
from pyconsul_agent.primitives import patterns
from pyconsul_agent.wire.redaction import MASK, program_only

SECONDS_DEFAULT, SECONDS_MAX = 30.0, 300.0
TRACE_SECONDS_DEFAULT, TRACE_STEP_S = 1.0, 0.02
ROWS_MAX = 100
TASK_NAMES_MAX = 8
FRAMES_MAX = 32
PROFILER_BUSY_ERROR = "Could not enable CPU profiling: cpu profiling already in use"
FLAG_NAME = patterns.pattern(r"--?[a-z][a-z0-9-]*")
INDEX_PAGE = "cmdline\ngoroutine\nheap\nallocs\nprofile?seconds=30\nthreadcreate\ntrace?seconds=1\n"
NO_SUCH_PROFILE = "no such profile: this agent runs on Python and has no Go runtime\n"


class Profiles:
    """Serves the paths under `/debug/pprof/`."""

    def __init__(self) -> None:
        self._is_profiling = False

    def answer(self, request: Request) -> Response:
        """Return the profile that the path names."""
        name = request.path.removeprefix("/debug/pprof/")
        if name == "profile":
            return self._timed_response(request.query.get("seconds"), SECONDS_DEFAULT, self._profile_loop)
        if name == "trace":
            return self._timed_response(request.query.get("seconds"), TRACE_SECONDS_DEFAULT, _sample_loop_delays)
        text_pages = {
            "": lambda: INDEX_PAGE,
            "cmdline": _cmdline,
            "goroutine": _tasks,
            "heap": _heap_report,
            "allocs": _heap_report,
            "threadcreate": _thread_stacks,
        }
        render_page = text_pages.get(name)
        if render_page is None:
            return text_response(NO_SUCH_PROFILE, status=404)
        return Response(200, render_page().encode("utf-8", "replace"), TEXT, {"X-Content-Type-Options": "nosniff"})

    def _timed_response(self, text: str, default_s: float, record: Callable[[float], AsyncIterator[bytes]]) -> Response:
        try:
            seconds = float(text) if text else default_s
        except ValueError:
            seconds = -1.0
        if not 0 < seconds <= SECONDS_MAX:
            return text_response(f"seconds must be a number from 0 to {SECONDS_MAX:g}", status=400)
        if self._is_profiling:
            return text_response(PROFILER_BUSY_ERROR, status=500)
        return Response(200, content_type=TEXT, stream=record(seconds))

    async def _profile_loop(self, seconds: float) -> AsyncIterator[bytes]:
        """Profile the event loop's thread for `seconds`, and yield the report."""
        if self._is_profiling:  # another profile started between the request and the first byte
            yield PROFILER_BUSY_ERROR.encode()
            return
        self._is_profiling = True
        profile = cProfile.Profile()
        try:
            profile.enable()
            try:
                await sleep(seconds)
            finally:
                profile.disable()
            buffer = io.StringIO()
            pstats.Stats(profile, stream=buffer).sort_stats("tottime").print_stats(ROWS_MAX)
            yield buffer.getvalue().encode("utf-8", "replace")
        finally:
            self._is_profiling = False


async def _sample_loop_delays(seconds: float) -> AsyncIterator[bytes]:
    """Yield one line per time step with how late a timer fired, which shows how long the event loop was blocked."""
    now = asyncio.get_running_loop().time
    started_at = now()
    yield b"seconds late_ms\n"
    while (step_started_at := now()) - started_at < seconds:
        await sleep(TRACE_STEP_S)
        yield b"%.3f %.1f\n" % (step_started_at - started_at, max(0.0, now() - step_started_at - TRACE_STEP_S) * 1000)


def _cmdline() -> str:
    """Return the command line without the flags' values, of which `-hcl`, `-encrypt` and others hold secrets."""
    if sys.argv[1:2] != ["agent"]:  # the agent is embedded in a program, whose arguments are unknown
        return "\0".join(program_only(sys.argv))
    return "\0".join([*sys.argv[:2], *map(_flag_name_only, sys.argv[2:])])


def _flag_name_only(argument: str) -> str:
    name, equals_sign, _ = argument.partition("=")
    if not FLAG_NAME.fullmatch(name):
        return MASK
    return f"{name}={MASK}" if equals_sign else name


def _heap_report() -> str:
    counts = Counter(type(obj).__qualname__ for obj in gc.get_objects())
    rows = [f"{count:>10} {name}" for name, count in counts.most_common(ROWS_MAX)]
    return f"{sum(counts.values())} objects known to the garbage collector\n" + "\n".join(rows) + "\n"


def _tasks() -> str:
    """Return the stacks of tasks and waiting requests, grouping identical stacks as Go's `debug=1` does."""
    buffer = io.StringIO()
    tasks = sorted(asyncio.all_tasks(), key=lambda task: task.get_name())
    print(f"{len(tasks)} tasks", file=buffer)
    names_by_stack: dict[tuple[tuple[str, int, str], ...], list[str]] = {}
    for task in tasks:
        names_by_stack.setdefault(tuple(islice(_await_chain(task.get_coro()), FRAMES_MAX)), []).append(task.get_name())
    for stack, names in sorted(names_by_stack.items(), key=lambda group: -len(group[1])):
        print(f"{len(names)} @ {', '.join(list(dict.fromkeys(names))[:TASK_NAMES_MAX])}", file=buffer)
        buffer.writelines(traceback.format_list([(*frame_info, None) for frame_info in stack]))
    return buffer.getvalue() + _thread_stacks()


def _await_chain(awaitable: object) -> Iterator[tuple[str, int, str]]:
    """Yield the file, line and function of a coroutine and of everything it awaits.

    `Task.print_stack` shows only the first.
    """
    while (frame := getattr(awaitable, "cr_frame", None) or getattr(awaitable, "gi_frame", None)) is not None:
        yield frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name
        awaitable = getattr(awaitable, "cr_await", None) or getattr(awaitable, "gi_yieldfrom", None)


def _thread_stacks() -> str:
    buffer = io.StringIO()
    frames = sys._current_frames()
    print(f"{len(frames)} threads", file=buffer)
    for identity, frame in frames.items():
        print(f"thread {identity}", file=buffer)
        traceback.print_stack(frame, limit=FRAMES_MAX, file=buffer)
    return buffer.getvalue()
