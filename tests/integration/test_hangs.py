"""A real agent whose log, files or event loop hang."""

import contextlib
import json
import os
import resource
import signal
import socket
import subprocess
import threading
import time

import pytest

from scripts.lib.host.speed import SLOWNESS
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.certificates import Authority
from tests.support.platforms import needs_proc
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, needs_proc]

EXIT_S = 5 * SLOWNESS
LONG_PATH = "/v1/kv/" + 8000 * "k"
"""At the debug level, each request for it logs a long line."""
STICKING = """
import asyncio, pathlib, re, signal, time
from pyconsul_agent.env.daemon import stall_watch

stall_watch.POLL_INTERVAL_S = 0.2
ORDER = pathlib.Path(__file__).with_name("order")

def planted_wait():
    while ORDER.exists():
        time.sleep(0.05)

def planted_match():
    re.fullmatch("(a+)+", 60 * "a" + "b")

def stick(*_):
    asyncio.get_running_loop().call_soon_threadsafe(globals()[ORDER.read_text()])

signal.signal(signal.SIGURG, stick)
"""
"""A `sitecustomize` that runs the function named in the file `order` on the loop, and shortens 15 s to one."""
HUNG_FILES = """
import pathlib, threading
from pyconsul_agent.env.real import RealFiles

FOLDER = pathlib.Path(__file__).parent
read = RealFiles.read

def read_or_hang(files, path, **options):
    if (FOLDER / "order").exists() and path.endswith((FOLDER / "order").read_text()):
        (FOLDER / f"hung {threading.current_thread().name}").touch()
        threading.Event().wait()
    return read(files, path, **options)

RealFiles.read = read_or_hang
"""
"""A `sitecustomize` that makes the reading of the file named in the file `order` hang."""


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
            # A new leader holds writes while it creates the CA, and a registration waits only a second for its sync.
            wait_for(lambda: "Synced node info" in (tmp_path / "agent.log").read_text())
            agent.send("/v1/agent/service/register", {"Name": "last"})  # it responds after the sync
        assert "Synced service: service=last" in file.read()
    assert "Synced service: service=last" in (tmp_path / "agent.log").read_text()


@contextlib.contextmanager
def agent_with_hook(folder, hook, *flags):
    (folder / "sitecustomize.py").write_text(hook)
    agent = make_agent(folder, *flags)
    agent.finds_modules_in(folder)
    try:
        agent.start().wait_leader()
        yield agent
    finally:
        agent.kill()


def stick(agent, function):
    (agent.folder / "order").write_text(function)
    agent.signal(signal.SIGURG)


def test_stuck_loop_logs_its_stack_once_and_logs_when_it_resumes(tmp_path):
    with agent_with_hook(tmp_path, STICKING, f"-log-file={tmp_path}/agent.log") as agent:
        for count in (1, 2):
            stick(agent, "planted_wait")
            wait_for(lambda: agent.out.count("in planted_wait") == count)  # noqa: B023
            time.sleep(1.5)  # long enough for a second report
            (tmp_path / "order").unlink()
            assert agent.put("/v1/kv/alive")
            wait_for(lambda: "running again" in agent.out.rpartition("in planted_wait")[2])
        for text in (agent.out, (tmp_path / "agent.log").read_text()):
            assert text.count("in planted_wait") == 2


def test_loop_that_keeps_the_gil_logs_its_stack(tmp_path):
    with agent_with_hook(tmp_path, STICKING) as agent:
        stick(agent, "planted_match")
        wait_for(lambda: "in planted_match" in agent.out)
        assert agent.runs


def test_paused_agent_logs_no_stack(tmp_path):
    with agent_with_hook(tmp_path, STICKING + "stall_watch.STUCK_POLLS = 15") as agent:
        logged_before = agent.out
        agent.signal(signal.SIGSTOP)
        time.sleep(4)
        agent.signal(signal.SIGCONT)
        wait_for(lambda: agent.put("/v1/kv/alive"))
        agent.close()
        assert "the event loop is" not in agent.out.removeprefix(logged_before)


@pytest.mark.parametrize("name", ["agent.json", "ca.pem"])
def test_agent_works_and_exits_on_time_while_a_reload_hangs(name, tmp_path):
    (tmp_path / "ca.pem").write_text(Authority().pem)
    (tmp_path / "agent.json").write_text(json.dumps({"auto_reload_config": True, "ca_file": f"{tmp_path}/ca.pem"}))
    with agent_with_hook(tmp_path, HUNG_FILES, f"-config-file={tmp_path}/agent.json") as agent:
        (tmp_path / "next").write_text(name)
        (tmp_path / "next").rename(tmp_path / "order")
        wait_for((tmp_path / "hung auto reload").exists)
        agent.signal(signal.SIGHUP)
        wait_for((tmp_path / "hung reload").exists)
        assert agent.put("/v1/kv/alive")
        agent.send("/v1/agent/service/register", {"Name": "web"})
        agent.signal(signal.SIGUSR2)
        assert agent.wait(EXIT_S) == 1
        agent.assert_clean()
        (tmp_path / "order").unlink()
        agent.start().wait_leader()
        assert "web" in agent.get("/v1/agent/services")
        wait_for(lambda: agent.get("/v1/kv/alive"))
