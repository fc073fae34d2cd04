"""Runs child processes, each in its own process group so that it can be killed with its descendants.

Children are started with `subprocess` and monitored here rather than by the event loop. uvloop forks and blocks until
the child has started (12 ms on a busy machine), whereas `subprocess` uses vfork (2 ms).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import subprocess
import weakref
from collections.abc import Callable, Sequence

from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import KillCallback, ProcessResult
from pyconsul_agent.env.descriptors import check_room
from pyconsul_agent.env.platforms import IS_UNIX, needs_unix_message
from pyconsul_agent.env.process_groups import has_live_members, kill_group
from pyconsul_agent.primitives.record import replace

READ_BYTES = 64 * 1024
BURST_BYTES_MAX = 1024 * 1024
BURST_PAUSE_S = 0.05
"""The pause between bursts of a child's output.

It limits reading to 20 MiB/s, so that a child that writes endlessly cannot monopolize this process.
"""
STDERR_BYTES_MAX = 1024
POLL_INTERVAL_S = 0.02
"""The interval at which a child is polled when pidfd is unavailable."""
KILL_WAIT_S = 0.5
"""How long killed processes get to end. SIGKILL has no effect on one that waits in state D, or runs as another user."""


class _Child:
    """Manages a running child: feeds it `stdin`, keeps its last `output_bytes_max` output bytes, and detects its exit.

    `output_fd` is the read end of the child's output pipe, and is closed together with the child.
    """

    def __init__(
        self,
        popen: subprocess.Popen[bytes],
        output_fd: int,
        stdin: bytes,
        output_bytes_max: int,
        on_output: Callable[[bytes], None] | None,
    ) -> None:
        self.output = bytearray()
        self.total = 0
        self._popen = popen
        self._loop = asyncio.get_running_loop()
        self.exited: asyncio.Future[None] = self._loop.create_future()
        self.ended: asyncio.Future[None] = self._loop.create_future()
        """Resolves once the child has exited and every process that inherited its output pipe has closed it."""
        self._stdin = memoryview(stdin)
        self._output_bytes_max = output_bytes_max
        self._on_output = on_output
        self._burst_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._poll: asyncio.TimerHandle | None = None
        self._open = True
        self._has_group_ended = self._is_watched = self._is_closed = False
        self._output_fd = output_fd
        os.set_blocking(self._output_fd, False)
        self._loop.add_reader(self._output_fd, self._on_readable)
        if popen.stdin is not None:
            os.set_blocking(popen.stdin.fileno(), False)
            self._loop.add_writer(popen.stdin.fileno(), self._on_writable)
        try:
            self._pidfd = os.pidfd_open(popen.pid)
            self._loop.add_reader(self._pidfd, self._reap_if_exited)
        except AttributeError, OSError:  # this Python or kernel does not support pidfd
            self._pidfd = -1
            self._reap_if_exited()

    # --- its output -------------------------------------------------------------------------------------------

    def _on_readable(self) -> None:
        try:
            data = os.read(self._output_fd, READ_BYTES)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            data = b""
        if not data:
            self._loop.remove_reader(self._output_fd)
            self._open = False
            self._finish_if_done()
            return
        if self._on_output is not None:
            self._on_output(data)
        self.total += len(data)
        self.output += data
        if len(self.output) > self._output_bytes_max:
            del self.output[: len(self.output) - self._output_bytes_max]
        self._burst_bytes += len(data)
        if self._burst_bytes >= BURST_BYTES_MAX:
            self._burst_bytes = 0
            self._loop.remove_reader(self._output_fd)
            self._timer = self._loop.call_later(
                BURST_PAUSE_S, self._loop.add_reader, self._output_fd, self._on_readable
            )

    # --- its input --------------------------------------------------------------------------------------------

    def _on_writable(self) -> None:
        assert self._popen.stdin is not None
        try:
            self._stdin = self._stdin[os.write(self._popen.stdin.fileno(), self._stdin) :]
        except BlockingIOError, InterruptedError:
            return
        except OSError:  # the child has stopped reading its input
            self._stdin = memoryview(b"")
        if not self._stdin:
            self._close_stdin()

    def _close_stdin(self) -> None:
        pipe = self._popen.stdin
        if pipe is not None and not pipe.closed:
            self._loop.remove_writer(pipe.fileno())
            pipe.close()

    # --- its end ----------------------------------------------------------------------------------------------

    def _reap_if_exited(self) -> None:
        """Reap the child if it has exited."""
        if self._poll is not None:
            self._poll.cancel()
            self._poll = None
        if self._popen.poll() is None:
            if self._pidfd < 0:
                self._poll = self._loop.call_later(POLL_INTERVAL_S, self._reap_if_exited)
            return
        self._close_pidfd()
        if not self.exited.done():
            self.exited.set_result(None)
        self._finish_if_done()

    def _finish_if_done(self) -> None:
        if not self._open and self.exited.done() and not self.ended.done():
            self.ended.set_result(None)

    def _close_pidfd(self) -> None:
        if self._pidfd >= 0:
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1

    def is_alive(self) -> bool:
        """Return whether the child is still running, or its output is open while a process of its session is.

        compat: as in Consul, a survivor that has closed the output does not count.
        """
        if self._is_closed and self._open:
            self._discard_output()
        if self.exited.done() and not self._has_group_ended:
            self._has_group_ended = not self._open or not has_live_members(self._popen.pid)
        return not self._has_group_ended

    def _discard_output(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._open = bool(os.read(self._output_fd, BURST_BYTES_MAX))

    async def kill(self, on_kill: KillCallback | None) -> bool:
        """Kill the child's group. Return True if the child was running, and it or its group has survived."""
        was_running = self._popen.poll() is None
        kill_group(self._popen.pid)
        if not was_running:  # it has left a daemon behind, which keeps the output open
            self._reap_if_exited()
            return False
        if on_kill is not None:
            self._is_watched = True
            on_kill(self.is_alive)
        deadline = self._loop.time() + KILL_WAIT_S
        await asyncio.wait([self.exited], timeout=KILL_WAIT_S)
        while self.is_alive():
            if self._loop.time() >= deadline:
                return True
            await sleep(POLL_INTERVAL_S)
        return False

    def close(self) -> None:
        """Close the child's pipes. A child that is still running is reaped when it exits.

        The output of a survivor stays open while the receiver of `on_kill` keeps `is_alive`, which reads it.
        """
        if self._timer is not None:
            self._timer.cancel()
        self._close_stdin()
        self._loop.remove_reader(self._output_fd)
        self._is_closed = True
        if self._is_watched and self.is_alive():
            weakref.finalize(self, os.close, self._output_fd)
        else:
            self._open = False
            os.close(self._output_fd)


class _StderrCapture:
    """Captures the beginning of a child's stderr when it is separate from stdout.

    The pipe is emptied at intervals, which also limits how fast a child can write to it.
    """

    def __init__(self) -> None:
        self.text = b""
        self._pipe, self.write_fd = os.pipe()
        os.set_blocking(self._pipe, False)
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll)

    def _poll(self) -> None:
        self._read()
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.text = (self.text + os.read(self._pipe, BURST_BYTES_MAX))[:STDERR_BYTES_MAX]

    def close(self) -> None:
        """Read the remaining output and close the pipe."""
        self._timer.cancel()
        self._read()
        os.close(self._pipe)
        os.close(self.write_fd)


class RealProcess:
    """The `Process` implementation for the running event loop."""

    async def run(
        self,
        arguments: Sequence[str],
        *,
        timeout_s: float,
        output_bytes_max: int,
        environment: dict[str, str] | None = None,
        stdin: bytes | None = None,
        on_output: Callable[[bytes], None] | None = None,
        separate_errors: bool = False,
        on_kill: KillCallback | None = None,
    ) -> ProcessResult:
        """Run a program. Raises OSError if it cannot be started. A timeout is reported in the result.

        If a signal killed the program, `exit_code` is the negated signal number.
        """
        if not IS_UNIX:
            raise OSError(errno.ENOTSUP, needs_unix_message("running a program"))
        check_room()
        if not separate_errors:
            return await self._run(arguments, timeout_s, output_bytes_max, environment, stdin, on_output, on_kill)
        with contextlib.closing(_StderrCapture()) as errors:
            result = await self._run(
                arguments, timeout_s, output_bytes_max, environment, stdin, on_output, on_kill, stderr=errors.write_fd
            )
        return replace(result, errors=errors.text)

    async def _run(
        self,
        arguments: Sequence[str],
        timeout_s: float,
        output_bytes_max: int,
        environment: dict[str, str] | None,
        stdin: bytes | None,
        on_output: Callable[[bytes], None] | None,
        on_kill: KillCallback | None,
        stderr: int = subprocess.STDOUT,
    ) -> ProcessResult:
        read_fd, write_fd = os.pipe()
        try:
            popen = subprocess.Popen(  # noqa: S603 - the caller vets the command; returns once it has started
                list(arguments),
                stdin=subprocess.DEVNULL if stdin is None else subprocess.PIPE,
                stdout=write_fd,
                stderr=stderr,
                env=environment,
                start_new_session=True,
                bufsize=0,
            )
        except BaseException:
            os.close(read_fd)
            raise
        finally:
            os.close(write_fd)
        child = _Child(popen, read_fd, stdin or b"", output_bytes_max, on_output)
        timed_out = has_survivors = False
        try:
            async with timeout(timeout_s):
                await asyncio.shield(child.ended)
        except TimeoutError:
            timed_out = True
        finally:
            try:
                if not child.ended.done():
                    has_survivors = await child.kill(on_kill)
            finally:
                child.close()
        exit_code = popen.returncode
        return ProcessResult(
            -1 if exit_code is None else exit_code,
            bytes(child.output),
            child.total > output_bytes_max,
            timed_out,
            child.total,
            has_survivors=has_survivors,
        )
