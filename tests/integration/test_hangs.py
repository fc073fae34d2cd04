"""A real agent whose log, files or event loop hang."""

import contextlib
import json
import os
import resource
import signal
import socket
import subprocess
import threading

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.platforms import needs_proc
from tests.support.waiting import SLOWNESS, wait_for

pytestmark = [pytest.mark.process, needs_proc]

EXIT_S = 5 * SLOWNESS
LONG_PATH = "/v1/kv/" + 8000 * "k"
"""At the debug level, each request for it logs a long line."""


def make_agent(folder, *flags):
    return Agent(folder, worker_ip("127.0.184.4"), "a", "-server", "-bootstrap", *flags)


@contextlib.contextmanager
def running(agent, **streams):
    """Run the agent with these streams, which it takes over, until it has a leader."""
    previous_handler = signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    try:
        agent.process = subprocess.Popen(agent.words, env=os.environ | agent.environ, **streams)
    finally:
        signal.signal(signal.SIGQUIT, previous_handler)
        for descriptor in set(streams.values()) - {subprocess.DEVNULL}:
            os.close(descriptor)
    try:
        resource.prlimit(agent.pid, resource.RLIMIT_CORE, (0, 0))
        wait_for(lambda: agent.get("/v1/status/leader"))
        yield
    finally:
        agent.kill()


def open_channel(kind):
    return os.pipe() if kind == "pipe" else tuple(end.detach() for end in socket.socketpair())


def log_megabytes(agent, count):
    for _ in range(130 * count):
        assert agent.call("GET", LONG_PATH).status == 404


@pytest.mark.parametrize("output", ["pipe", "socket", "log_file"])
def test_agent_works_while_its_log_stalls_and_reports_the_gap(output, tmp_path):
    if output == "log_file":
        os.mkfifo(tmp_path / "log")
        reading_end = os.open(tmp_path / "log", os.O_RDONLY | os.O_NONBLOCK)
        os.set_blocking(reading_end, True)
        agent = make_agent(tmp_path, "-log-json", f"-log-file={tmp_path}/log")
        writing_end = subprocess.DEVNULL
    else:
        reading_end, writing_end = open_channel(output)
        agent = make_agent(tmp_path, "-log-json")
    lines = []
    with open(reading_end) as file, running(agent, stdout=writing_end, stderr=writing_end):
        log_megabytes(agent, 2)
        assert agent.put("/v1/kv/newest")
        reader = threading.Thread(target=lambda: lines.extend(file))
        reader.start()
        agent.close()
        reader.join()
    records = [json.loads(line) for line in lines if line.startswith("{")]
    (gap,) = [record for record in records if "were dropped" in record["@message"]]
    assert gap["count"] > 50
    assert any("/v1/kv/newest" in str(record) for record in records[records.index(gap) :])
    assert records[-1]["@message"] == "Exit code"


@pytest.mark.parametrize("kind", ["pipe", "socket"])
@pytest.mark.parametrize(("number", "exit_code"), [(signal.SIGQUIT, -signal.SIGQUIT), (signal.SIGTERM, 1)])
def test_signal_ends_an_agent_whose_log_has_stalled(kind, number, exit_code, tmp_path):
    reading_end, writing_end = open_channel(kind)
    agent = make_agent(tmp_path)
    with open(reading_end), running(agent, stdout=writing_end, stderr=writing_end):
        log_megabytes(agent, 1)
        agent.signal(number)
        assert agent.wait(EXIT_S) == exit_code


def test_quit_signal_ends_an_agent_whose_unused_standard_error_is_full(tmp_path):
    reading_end, writing_end = os.pipe()
    os.set_blocking(writing_end, False)
    os.write(writing_end, bytes(1 << 20))
    os.set_blocking(writing_end, True)
    agent = make_agent(tmp_path)
    with open(reading_end), running(agent, stdout=subprocess.DEVNULL, stderr=writing_end):
        agent.signal(signal.SIGQUIT)
        assert agent.wait(EXIT_S) == -signal.SIGQUIT


def test_quit_signal_prints_the_stacks_again_when_the_log_has_caught_up(tmp_path):
    reading_end, writing_end = open_channel("socket")
    agent = make_agent(tmp_path)
    lines = []
    with open(reading_end) as file, running(agent, stdout=writing_end, stderr=writing_end):
        log_megabytes(agent, 1)
        reader = threading.Thread(target=lambda: lines.extend(file))
        reader.start()
        for marker in ("/v1/kv/first", "/v1/kv/second"):
            agent.put(marker)
            wait_for(lambda: any(marker in line for line in lines[-20:]))  # noqa: B023
        agent.signal(signal.SIGQUIT)
        reader.join()
    assert 'app/process.py", line' in "".join(lines)


def test_killed_agent_has_written_its_last_line(tmp_path):
    reading_end, writing_end = os.pipe()
    agent = make_agent(tmp_path, "-log-level=info", f"-log-file={tmp_path}/agent.log")
    with open(reading_end) as file:
        with running(agent, stdout=writing_end, stderr=writing_end):
            agent.send("/v1/agent/service/register", {"Name": "last"})  # it responds after the sync
        assert "Synced service: service=last" in file.read()
    assert "Synced service: service=last" in (tmp_path / "agent.log").read_text()
