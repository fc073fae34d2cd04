"""A log's output that works, stalls and recovers."""

import contextlib
import io
import json
import os
import socket
import sys
import threading
import time

import pytest

from pyconsul_agent.env.daemon import console, log_buffer
from pyconsul_agent.env.daemon.console import Console
from pyconsul_agent.env.daemon.log_buffer import LogBuffer
from pyconsul_agent.telemetry.logging import gap_line
from tests.support.waiting import PATIENCE_S, wait_for

GAP = "dropped {}\n".format


class Output:
    """An output that blocks while `works` is cleared."""

    def __init__(self, **options):
        self.data = b""
        self.delay_s = 0
        self.is_closed = False
        self.stalls = []
        self.works = threading.Event()
        self.works.set()
        self.buffer = LogBuffer(self._write, self._close, GAP, **options)
        self.buffer.on_stall = self.stalls.append

    def _write(self, data):
        self.works.wait()
        time.sleep(self.delay_s)
        self.data += data

    def _close(self):
        self.is_closed = True


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(log_buffer, "STALLED_AFTER_S", 0.02)


@pytest.fixture
def patient(monkeypatch):
    """A busy machine must not make an output look stalled."""
    for name in ("STALLED_AFTER_S", "BRIEF_WAIT_S", "CLOSE_SILENCE_S", "CLOSE_S_MAX"):
        monkeypatch.setattr(log_buffer, name, PATIENCE_S)


def test_line_is_written_before_the_call_returns(patient):
    output = Output()
    for number in range(100):
        output.buffer(f"{number}\n")
        assert output.data.endswith(b"%d\n" % number)
    output.buffer.close()
    assert (output.is_closed, output.stalls) == (True, [])


def test_stalled_output_gets_the_newest_lines_in_order_and_the_number_of_the_others(impatient, monkeypatch):
    output = Output()
    output.works.clear()
    lines = [f"{number:01023}\n" for number in range(1500)]
    for line in lines:
        output.buffer(line)
    assert output.stalls == [True]
    output.works.set()
    wait_for(lambda: output.stalls == [True, False])
    assert output.data.decode() == "".join([lines[0], "dropped 475\n", *lines[-1024:]])
    monkeypatch.setattr(log_buffer, "STALLED_AFTER_S", PATIENCE_S)
    output.buffer("in time again\n")
    assert output.data.endswith(b"in time again\n")
    output.buffer.close()


def test_half_written_line_is_completed(impatient, monkeypatch):
    monkeypatch.setattr(log_buffer, "BUFFER_BYTES_MAX", 4)
    output = Output(try_write=lambda data: 3)
    output.works.clear()
    for line in ("first\n", "second\nthird\n", "fourth\n"):
        output.buffer(line)
    output.works.set()
    wait_for(lambda: output.stalls == [True, False])
    output.buffer.close()
    assert output.data == b"st\ndropped 2\nfourth\n"


def test_slow_output_does_not_set_the_pace(monkeypatch):
    monkeypatch.setattr(log_buffer, "SLOW_WAIT_BURST_S", 0.02)
    output = Output()
    output.delay_s = 0.03
    for _ in range(50):
        output.buffer("line\n")
    assert True in output.stalls
    output.buffer.close()
    wait_for(lambda: output.is_closed)
    assert output.data == 50 * b"line\n"


def test_close_gives_up_a_stalled_output(impatient, monkeypatch):
    monkeypatch.setattr(log_buffer, "CLOSE_SILENCE_S", 0.01)
    output = Output()
    output.works.clear()
    output.buffer("line\n")
    output.buffer.close()
    assert not output.is_closed
    output.works.set()
    output.buffer._thread.join()


def test_gap_is_described_in_the_format_of_the_log():
    record = json.loads(gap_line("json", lambda: 0, 7))
    assert (record["@level"], record["count"]) == ("warn", 7)
    assert " [WARN]  agent: log lines were dropped " in gap_line("modern", lambda: 0, 7)
    assert gap_line("classic", lambda: 0, 7).startswith("    19")


def open_channel(kind):
    if kind == "socket":
        return tuple(end.detach() for end in socket.socketpair())
    reading_end, writing_end = os.pipe()
    os.set_blocking(writing_end, kind != "non-blocking pipe")
    return reading_end, writing_end


@contextlib.contextmanager
def console_on(descriptor, monkeypatch, encoding="utf-8"):
    """Buffer standard output and error, which both lead to the descriptor."""
    for name in ("print_stacks_at_fatal_signals", "print_no_stacks_at_fatal_signals"):
        monkeypatch.setattr(console, name, lambda *_: None)  # pytest has its own handlers
    with (
        open(descriptor, "w", encoding=encoding) as stdout,
        open(os.dup(descriptor), "w", encoding=encoding) as stderr,
        contextlib.redirect_stdout(stdout),
        contextlib.redirect_stderr(stderr),
        Console(GAP).buffering(),
    ):
        yield


@pytest.mark.parametrize("kind", ["pipe", "socket", "non-blocking pipe", "pipe of another user"])
def test_both_streams_keep_their_order_while_nothing_reads_them(kind, impatient, monkeypatch):
    if kind == "pipe of another user":
        monkeypatch.setattr(console, "_reopen_pipe", lambda descriptor: None)
    reading_end, writing_end = open_channel(kind)
    lines = [f"{number:04999}\n" for number in range(100)]
    received = []
    with open(reading_end) as file:
        reader = threading.Thread(target=lambda: received.extend(file))
        with console_on(writing_end, monkeypatch):
            for number, line in enumerate(lines):
                (sys.stderr if number % 2 else sys.stdout).write(line)
            assert os.get_blocking(writing_end) == (kind != "non-blocking pipe")
            reader.start()
            wait_for(lambda: len(received) == len(lines))
        reader.join()
    assert received == lines


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_console_escapes_what_it_cannot_encode_and_survives_its_reader(kind, patient, monkeypatch):
    reading_end, writing_end = open_channel(kind)
    with console_on(writing_end, monkeypatch, encoding="ascii"):
        sys.stdout.write("ü\udc80\n")
        assert os.read(reading_end, 100) == b"\\xfc\\udc80\n"
        os.close(reading_end)
        sys.stdout.write("lost\n")


def test_streams_without_a_descriptor_are_left_alone(monkeypatch):
    monkeypatch.setattr(sys, "__stderr__", None)
    stream = io.StringIO()
    with contextlib.redirect_stdout(stream), contextlib.redirect_stderr(None), Console(GAP).buffering():
        assert (sys.stdout, sys.stderr) == (stream, None)
