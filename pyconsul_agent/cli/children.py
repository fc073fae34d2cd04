"""Starts the child processes of commands, directly or through the user's shell, and reports how they exit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any, TextIO

from pyconsul_agent.watch.handler import shell_arguments

SignalHandler = Callable[[int, FrameType | None], Any]


def command_arguments(argv: Sequence[str], *, shell: bool, environ: Mapping[str, str]) -> list[str]:
    """Return the argument list that runs `argv`, either as one shell command or directly."""
    return list(shell_arguments(" ".join(argv), environ)) if shell else list(argv)


def start(
    arguments: Sequence[str],
    environ: Mapping[str, str],
    *,
    stdin: int,
    out: TextIO,
    err: TextIO,
    own_group: bool = False,
    before: Callable[[], None] | None = None,
) -> subprocess.Popen[bytes]:
    """Start a child process that shares this process's output streams. Raises OSError.

    Unless it has its own process group, the child also receives signals from the terminal, as it would under a shell.
    `before` runs in the new process before the program starts.
    """
    out.flush()
    err.flush()
    return subprocess.Popen(  # noqa: S603 - the user's own command
        list(arguments),
        env=dict(environ),
        stdin=stdin,
        stdout=_descriptor(out, sys.stdout),
        stderr=_descriptor(err, sys.stderr),
        process_group=0 if own_group else None,
        preexec_fn=before,
    )


def _descriptor(stream: TextIO, standard_stream: TextIO) -> int | None:
    """Return the file descriptor for a child's stream, or None to inherit the parent's.

    A stream that has no descriptor, as in tests, is replaced by DEVNULL.
    """
    if stream is standard_stream:
        return None
    try:
        return stream.fileno()
    except (OSError, ValueError):
        return subprocess.DEVNULL


def describe_start_error(program: str, error: OSError) -> str:
    """Return the reason that a program could not start, in Go's wording."""
    reason = (error.strerror or str(error)).lower()
    if "/" in program:
        return f"fork/exec {program}: {reason}"
    return f'exec: "{program}": executable file not found in $PATH' if error.errno == 2 else f"{program}: {reason}"


def describe_exit(exit_code: int) -> str | None:
    """Describe a failure's exit code as Go does: `exit status 7`, or `signal: terminated`. Return None for 0."""
    if exit_code == 0:
        return None
    if exit_code > 0:
        return f"exit status {exit_code}"
    return f"signal: {_SIGNAL_NAMES.get(-exit_code) or f'signal {-exit_code}'}"


_SIGNAL_NAMES: dict[int, str] = {
    signal.SIGHUP: "hangup",
    signal.SIGINT: "interrupt",
    signal.SIGQUIT: "quit",
    signal.SIGILL: "illegal instruction",
    signal.SIGTRAP: "trace/breakpoint trap",
    signal.SIGABRT: "aborted",
    signal.SIGBUS: "bus error",
    signal.SIGFPE: "floating point exception",
    signal.SIGKILL: "killed",
    signal.SIGUSR1: "user defined signal 1",
    signal.SIGSEGV: "segmentation fault",
    signal.SIGUSR2: "user defined signal 2",
    signal.SIGPIPE: "broken pipe",
    signal.SIGALRM: "alarm clock",
    signal.SIGTERM: "terminated",
}


def on_signals(handler: SignalHandler, *signal_numbers: int) -> None:
    """Install `handler` for the given signals. Does nothing outside the main thread of a real process."""
    for number in signal_numbers:
        signal.signal(number, handler)


FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT, signal.SIGCONT, signal.SIGWINCH)
"""The signals that are forwarded to the child. The command handles SIGINT and SIGTERM itself."""


def forward_signals(process: subprocess.Popen[bytes]) -> None:
    """Forward this process's signals to the child process."""

    def passed(number: int, frame: FrameType | None) -> None:
        if process.poll() is None:
            os.kill(process.pid, number)

    on_signals(passed, *FORWARDED_SIGNALS)
