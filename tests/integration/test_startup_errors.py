"""An agent that cannot run says so in one clear line, exits with 1 and shows no traceback."""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process
SERVER = ("-server", "-bootstrap")


@pytest.fixture
def make(tmp_path):
    agents = []

    def one(ip: str, name: str, *arguments: str) -> Agent:
        agents.append(Agent(tmp_path, worker_ip(ip), name, *arguments))
        return agents[-1]

    yield one
    for agent in agents:
        agent.close()


BAD_OPTIONS = [
    (["-bootstrap-expect", "3"], "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive"),
    (["-node-id", "abc"], "specified NodeID is invalid: uuid string is wrong length"),
    (["-http-port", "99999"], "ports.http: invalid port: 99999"),
    (["-encrypt", "abc"], "encrypt has invalid key"),
    (["-config-file", "absent"], "config: Open failed on absent. open absent: no such file or directory"),
    (["-config-dir", "absent"], "config: Open failed on absent. open absent: no such file or directory"),
    (["-hcl", "this is not"], "failed to parse flags.hcl: At 1:12"),
    (["-hcl", 'acl { down_policy = "open" }'], 'invalid ACL down policy "open"'),
    (["-hcl", 'ca_file = "x"'], "Error loading from x: open x: no such file or directory"),
    (["-hcl", 'cert_file = "x" key_file = "y"'], "Failed to load cert/key pair: open x: no such file or directory"),
    (["-bind", "192.0.2.1"], "bind: cannot assign requested address"),
    (["-data-dir", ""], "data_dir cannot be empty"),
    (["-data-dir", "/proc/version"], "data_dir /proc/version cannot be used: mkdir /proc/version: file exists"),
    (
        ["-data-dir", "/proc/absent"],
        "data_dir /proc/absent cannot be used: mkdir /proc/absent: no such file or directory",
    ),
    (["extra"], "==> Unexpected extra arguments: [extra]"),
]


@pytest.mark.parametrize(("words", "text"), BAD_OPTIONS, ids=[" ".join(words) for words, _ in BAD_OPTIONS])
def test_invalid_option_gives_one_line_error(make, words, text):
    agent = make("127.0.2.11", "n1", *SERVER, *words).start()
    agent.assert_refused(text)


def test_unknown_flag_error_is_first_line_of_stderr(make):
    agent = make("127.0.2.11", "n1", "-servr").start()
    assert agent.wait() == 1
    agent.assert_clean()
    assert agent.err.splitlines()[0] == "flag provided but not defined: -servr"
    assert agent.out == ""


def test_unknown_key_error_matches_consul(make):
    agent = make("127.0.2.11", "n1", "-hcl", "servr = true").start()
    assert agent.wait() == 1
    agent.assert_clean()
    assert agent.err == "==> failed to parse flags.hcl: 1 error occurred:\n\t* invalid config key servr\n\n\n"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (
            'unix_sockets { mode = "9x" } addresses { http = "unix://http.sock" }',
            "unix_sockets.mode: invalid mode specified: 9x",
        ),
    ],
)
def test_startup_error_names_file_and_line(make, tmp_path, line, text):
    file = tmp_path / "more.hcl"
    file.write_text(f"# more\n{line}\n")
    make("127.0.2.11", "n1", *SERVER, "-config-file", str(file)).start().assert_refused(f"{text} ({file}:2)")


@pytest.mark.parametrize(
    ("kind", "port"),
    [("tcp", 8300), ("tcp", 8301), ("udp", 8301), ("tcp", 8302), ("udp", 8302), ("tcp", 8500)],
)
def test_port_in_use_gives_one_line_error(make, kind, port):
    ip = worker_ip("127.0.2.12")
    with socket.socket(type=socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM) as occupant:
        occupant.bind((ip, port))
        if kind == "tcp":
            occupant.listen()
        agent = make(ip, "n1", *SERVER).start()
        agent.assert_refused(f"listen {kind} {ip}:{port}: bind: address already in use")


def test_read_only_data_dir_gives_one_line_error(make, tmp_path):
    if os.geteuid() == 0:  # no mode stops root, but a file system that makes no directories does
        make("127.0.2.11", "n1", *SERVER, "-data-dir", "/sys/kernel").start().assert_refused("cannot be used")
        return
    (tmp_path / "n1").mkdir(mode=0o500)
    make("127.0.2.11", "n1", *SERVER).start().assert_refused("permission denied")


def test_data_dir_lock_is_exclusive_and_released_on_kill(make, tmp_path):
    first = make("127.0.2.13", "n1", *SERVER).start()
    first.wait_leader()
    second = make("127.0.2.14", "n2", *SERVER, "-data-dir", str(tmp_path / "n1")).start()
    second.assert_refused(f"data_dir {tmp_path / 'n1'} is in use by another agent")
    assert first.put("/v1/kv/x", b"1")
    first.kill()
    first.start()
    wait_for(lambda: first.ask("GET", "/v1/kv/x?raw") == (200, b"1"), what="value after kill -9")


CORRUPT_FILES = [
    ("raft/log.sqlite", b"garbage " * 1000, "file is not a database"),
    ("node-id", b"no uuid", "specified NodeID is invalid"),
    ("raft", b"a file where a folder should be", "/raft: file exists"),
    ("serf", b"a file where a folder should be", "serf"),
]


@pytest.mark.parametrize(("name", "content", "text"), CORRUPT_FILES, ids=[name for name, _, _ in CORRUPT_FILES])
def test_corrupt_data_dir_gives_one_line_error(make, name, content, text):
    agent = make("127.0.2.11", "n1", *SERVER)
    path = agent.data_dir / name
    path.parent.mkdir(parents=True)
    path.write_bytes(content)
    agent.start().assert_refused(text)


def test_agent_refuses_to_start_with_corrupt_raft_log(make):
    agent = make("127.0.2.11", "n1", *SERVER).start()
    agent.wait_leader()
    for number in range(50):
        assert agent.put(f"/v1/kv/{number}", (b"y" if number == 25 else b"x") * 2000)
    agent.signal(signal.SIGTERM)
    agent.wait()
    path = agent.data_dir / "raft" / "log.sqlite"
    data = path.read_bytes()
    assert b"y" * 2000 in data
    path.write_bytes(data.replace(b"y" * 2000, b"y" * 1000 + b"x" + b"y" * 999))  # a free page may hold another copy
    agent.start()
    agent.assert_refused("is damaged")


def wait_until_it_has_handlers(agent: Agent) -> None:
    """Python's own start answers an interrupt with a traceback, or loses it; nothing of ours can help that."""

    def has() -> bool:
        status = (Path("/proc") / str(agent.process.pid) / "status").read_text()
        return bool(int(status.split("SigCgt:")[1].split()[0], 16) >> signal.SIGTERM - 1 & 1)

    wait_for(has, every_s=0.002, what="handlers of signals")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_at_any_time_exits_without_traceback(make, number):
    agent = make("127.0.2.15", "n1", *SERVER)
    codes = set()
    for delay_s in (0.0, 0.02, 0.05, 0.1, 0.2, 0.3, 0.4, 0.5, 0.7, 0.9, 1.2):
        agent.start()
        if number == signal.SIGINT:
            wait_until_it_has_handlers(agent)
        time.sleep(delay_s)
        agent.signal(number)
        codes.add(agent.wait())
        agent.assert_clean()
    assert codes <= {0, 1, 130, -number}


def test_two_signals_shut_down_cleanly(make):
    agent = make("127.0.2.15", "n1", *SERVER).start()
    agent.wait_leader()
    for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGINT, signal.SIGCONT):  # both arrive before it can end
        agent.signal(number)
    assert agent.wait() == 1
    agent.assert_clean()
    assert agent.err == ""


def test_moved_server_keeps_data(make, tmp_path):
    agent = make("127.0.2.16", "n1", *SERVER).start()
    agent.wait_leader()
    assert agent.put("/v1/kv/x", b"1")
    agent.signal(signal.SIGTERM)
    agent.wait()
    moved_server = make("127.0.2.17", "n1", *SERVER).start()
    assert wait_for(lambda: moved_server.put("/v1/kv/y", b"2"), what="write at the new address")
    assert moved_server.ask("GET", "/v1/kv/x?raw") == (200, b"1")
    wait_for(
        lambda: moved_server.get("/v1/status/leader") == f"{moved_server.ip}:8300", what="new address of the leader"
    )
    moved_server.assert_clean()


def test_duplicate_server_name_is_rejected(make):
    first = make("127.0.2.18", "n1", *SERVER).start()
    first.wait_leader()
    folder, name = first.folder / "..", first.folder.name + "-other"
    second = Agent(folder, worker_ip("127.0.2.19"), name, "-node", "n1", "-join", first.ip)
    second.start()
    try:
        second.assert_refused("n1")
    finally:
        second.close()
    assert first.put("/v1/kv/x", b"1")
    first.assert_clean()


def test_duplicate_node_id_is_rejected(make):
    first = make("127.0.2.18", "n1", *SERVER).start()
    first.wait_leader()
    identity = (first.data_dir / "node-id").read_text()
    second = make("127.0.2.19", "n2", "-node-id", identity, "-join", first.ip).start()
    second.assert_refused(identity)
    assert first.put("/v1/kv/x", b"1")
    first.assert_clean()
