"""Puts a `LogBuffer` in front of standard output and error. Only the agent command does this, and only on Unix.

It replaces `sys.stdout` and `sys.stderr`, so that the warnings of Python and of libraries cannot block either.
"""

from __future__ import annotations

import contextlib
import io
import os
import select
import socket
import stat
import sys
from collections.abc import Callable, Iterator
from typing import TextIO

from pyconsul_agent.env.daemon.log_buffer import LogBuffer
from pyconsul_agent.env.daemon.signals import print_no_stacks_at_fatal_signals, print_stacks_at_fatal_signals
from pyconsul_agent.env.platforms import IS_UNIX


class _Output:
    """The pipe, socket, terminal or file behind a stream.

    It writes to the descriptor, because a thread that is stuck in the stream would hold a lock that Python needs to
    exit. It never makes that descriptor non-blocking, which would affect every process that shares it.
    """

    def __init__(self, stream: TextIO, describe_gap: Callable[[int], str]) -> None:
        self._descriptor = stream.fileno()
        mode = os.fstat(self._descriptor).st_mode
        self._socket = _duplicate_socket(self._descriptor) if stat.S_ISSOCK(mode) else None
        self._pipe = _reopen_pipe(self._descriptor) if stat.S_ISFIFO(mode) else None
        self.buffer = LogBuffer(
            self._write, self._close, describe_gap, try_write=self._try_write, encoding=stream.encoding
        )

    @contextlib.contextmanager
    def printing_stacks(self) -> Iterator[None]:
        """Print the stacks of a fatal signal here, unless this output has stalled: the process would then not end."""
        self.buffer.on_stall = self._direct_stacks
        self._direct_stacks(is_stalled=False)
        try:
            yield
        finally:
            self.buffer.on_stall = lambda is_stalled: None
            print_no_stacks_at_fatal_signals()

    def _direct_stacks(self, is_stalled: bool) -> None:
        if is_stalled:
            print_no_stacks_at_fatal_signals()
        else:
            print_stacks_at_fatal_signals(self._descriptor if self._pipe is None else self._pipe)

    def _try_write(self, data: bytes) -> int:
        try:
            if self._pipe is not None:
                return os.write(self._pipe, data)
            if self._socket is not None:
                return self._socket.send(data, socket.MSG_DONTWAIT)
        except OSError:
            return 0  # `_write` waits for room, or meets the same error
        return 0

    def _write(self, data: bytes) -> None:
        remaining = memoryview(data)
        while remaining:
            try:
                remaining = remaining[os.write(self._descriptor, remaining) :]
            except BlockingIOError:  # another process has made the descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return  # a closed console or a full disk loses lines, and must not stop a server

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        if self._pipe is not None:
            os.close(self._pipe)


def _duplicate_socket(descriptor: int) -> socket.socket:
    return socket.socket(fileno=os.dup(descriptor))


def _reopen_pipe(descriptor: int) -> int | None:
    """Return a non-blocking descriptor of the pipe that no other process shares. This needs Linux and permission."""
    try:
        return os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK)
    except OSError:
        return None


class _BufferedStream(io.TextIOBase):
    """Stands in for `sys.stdout` or `sys.stderr`."""

    def __init__(self, buffer: LogBuffer) -> None:
        self._buffer = buffer

    def write(self, text: str, /) -> int:
        self._buffer(text)
        return len(text)


class Console:
    """The buffers of both streams. If they lead to the same place, they share one, which keeps their lines in order."""

    def __init__(self, describe_gap: Callable[[int], str]) -> None:
        self._describe_gap = describe_gap
        self._outputs: dict[tuple[int, int], _Output] = {}

    def set_gap_line(self, describe_gap: Callable[[int], str]) -> None:
        """Change the line that stands for dropped lines, when the log's format may have changed."""
        for output in self._outputs.values():
            output.buffer.describe_gap = describe_gap

    @contextlib.contextmanager
    def buffering(self) -> Iterator[None]:
        """Buffer both streams within this context, and print each thread's stack at a fatal signal."""
        with contextlib.ExitStack() as stack:
            if (stdout := self._output_of(sys.stdout, stack)) is not None:
                stack.enter_context(contextlib.redirect_stdout(_BufferedStream(stdout.buffer)))
            if (stderr := self._output_of(sys.stderr, stack)) is not None:
                stack.enter_context(contextlib.redirect_stderr(_BufferedStream(stderr.buffer)))
                stack.enter_context(stderr.printing_stacks())
            elif sys.__stderr__ is not None:
                print_stacks_at_fatal_signals(sys.__stderr__.fileno())
            yield

    def _output_of(self, stream: TextIO | None, stack: contextlib.ExitStack) -> _Output | None:
        # A stream is None if it was closed at the start. Its descriptor may belong to a data file by now.
        if stream is None or not IS_UNIX:
            return None
        try:
            status = os.fstat(stream.fileno())
        except OSError, ValueError:  # it is in memory, or closed
            return None
        place = (status.st_dev, status.st_ino)
        if place not in self._outputs:
            output = self._outputs[place] = _Output(stream, self._describe_gap)
            stack.callback(output.buffer.close)
        return self._outputs[place]
