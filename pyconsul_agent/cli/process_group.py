"""Runs the child program of `lock` in its own process group.

The group is terminated as a whole, is monitored by a guard process, and gets control of the terminal when it needs it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TextIO

from pyconsul_agent.cli import children
from pyconsul_agent.env import boot_clock

GUARD_SCRIPT = os.path.join(os.path.dirname(__file__), "lock_guard.py")
TICK_S = 0.02


class ProcessGroup:
    """A program and all of its descendants. The group outlives neither this process nor its deadline."""

    def __init__(
        self, arguments: Sequence[str], environ: Mapping[str, str], *, stdin: int, out: TextIO, err: TextIO
    ) -> None:
        """Start the guard and the program. Raises OSError."""
        self._guard_process = subprocess.Popen(  # noqa: S603 - our own file
            [sys.executable, "-I", "-S", GUARD_SCRIPT],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )
        self._deadline = 0.0
        self._has_terminal = False
        assert self._guard_process.stdin is not None, "a pipe"
        pipe = self._guard_process.stdin.fileno()

        def announce() -> None:
            """Send the new process's ID to the guard, so that the program never runs unguarded."""
            os.write(pipe, b"%d\n" % os.getpid())

        try:
            self._leader = children.start(
                arguments, environ, stdin=stdin, out=out, err=err, own_group=True, before=announce
            )
        except BaseException:
            self.dismiss()
            raise
        self.pid = self._leader.pid

    def forward_signals(self) -> None:
        """Forward signals to the child. Ctrl-Z and `fg` stop and continue the whole group along with this process."""
        for number in children.FORWARDED_SIGNALS:
            children.on_signals(lambda number, _: self._signal_leader(number), number)
        children.on_signals(lambda *_: self.signal(signal.SIGCONT), signal.SIGCONT)
        children.on_signals(lambda *_: self._suspend(), signal.SIGTSTP)

    def kill_at(self, deadline: float) -> None:
        """Have the guard kill the group at `deadline` on `env.boot_clock`, unless it is extended first."""
        if deadline != self._deadline:
            self._deadline = deadline
            self._notify_guard(repr(deadline))

    def poll(self) -> int | None:
        """Return the program's exit code in `subprocess` form, or None while it runs."""
        if self._leader.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG | os.WUNTRACED)
            if pid and os.WIFSTOPPED(status):
                self._on_stopped(os.WSTOPSIG(status))
            elif pid:
                self._leader.returncode = os.waitstatus_to_exitcode(status)
        return self._leader.returncode

    def signal(self, number: int) -> bool:
        """Send a signal to every process in the group. Return False if no process could be signaled."""
        try:
            os.killpg(self.pid, number)
        except ProcessLookupError, PermissionError:
            return False
        return True

    def wait(self, deadline: float) -> bool:
        """Wait until `deadline` for the whole group to exit, and return True if it has."""
        while self.poll() is None or self.signal(0):
            if boot_clock.now() >= deadline:
                return False
            time.sleep(TICK_S)
        return True

    def kill(self) -> None:
        """Kill the group, and wait for the program."""
        self.signal(signal.SIGKILL)
        self._leader.wait()

    def dismiss(self) -> None:
        """Reclaim the terminal and stop the guard process. Any remaining processes in the group keep running."""
        if self._has_terminal:
            self._has_terminal = False
            _set_foreground_group(self.pid, os.getpgrp())
        self._notify_guard("done")
        assert self._guard_process.stdin is not None, "a pipe"
        self._guard_process.stdin.close()
        self._guard_process.wait()

    def _notify_guard(self, line: str) -> None:
        assert self._guard_process.stdin is not None, "a pipe"
        with suppress(BrokenPipeError):  # the guard has already exited
            if self._guard_process.poll() is None:
                self._guard_process.stdin.write(f"{line}\n".encode())

    def _signal_leader(self, number: int) -> None:
        if self._leader.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def _on_stopped(self, signal_number: int) -> None:
        """Handle a stopped program as a shell does: give it the terminal if it needs it, and suspend the
        job on Ctrl-Z.
        """
        if signal_number in (signal.SIGTTIN, signal.SIGTTOU):
            self._has_terminal = _set_foreground_group(os.getpgrp(), self.pid)
            if self._has_terminal:
                self.signal(signal.SIGCONT)
            else:  # we are in the background ourselves
                self._suspend()
        elif signal_number == signal.SIGTSTP and self._has_terminal:
            self._has_terminal = False
            _set_foreground_group(self.pid, os.getpgrp())
            os.killpg(os.getpgrp(), signal.SIGTSTP)

    def _suspend(self) -> None:
        self.signal(signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)


def _set_foreground_group(owner: int, new_owner: int) -> bool:
    """Make `new_owner` the terminal's foreground group, if there is a terminal and `owner` is that group now."""
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            is_owner = os.tcgetpgrp(terminal.fileno()) == owner
            if is_owner:
                os.tcsetpgrp(terminal.fileno(), new_owner)
            return is_owner
    except OSError:
        return False
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
