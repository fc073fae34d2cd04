"""`-dev` as a real process, and the files that a process writes."""

from __future__ import annotations

import json
import re
import signal
import socket

import pytest

from scripts.lib.host.speed import SLOWNESS
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.file_locks import is_locked
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, pytest.mark.gate]
IP = worker_ip("127.0.2.41")
ELECTION_S = 1.0 * SLOWNESS
"""The least that an agent without `-dev` waits for a leader before it stands itself."""


@pytest.fixture
def make(tmp_path):
    agents = []

    def one(*arguments: str) -> Agent:
        agents.append(Agent(tmp_path, IP, "dev1", *arguments))
        return agents[-1]

    yield one
    for agent in agents:
        agent.close()


def log_time_s(out: str, text: str) -> float:
    """The second of the minute at which a line was logged."""
    match = re.search(r"T\d\d:(\d\d):(\d\d\.\d{3})Z .*" + re.escape(text), out)
    assert match, out
    return int(match[1]) * 60 + float(match[2])


def test_dev_agent_locks_its_state_against_systemd_tmpfiles(make, tmp_path):
    agent = make("-dev", "-data-dir", "")
    agent.environ["TMPDIR"] = str(tmp_path)
    agent.start().wait_leader()
    [state_dir] = tmp_path.glob("pyconsul-dev-*")
    assert is_locked(state_dir)


def test_dev_agent_becomes_leader_immediately_and_leaves_no_files(make, tmp_path):
    agent = make("-dev", "-data-dir", "").start()
    assert agent.wait_leader() == f"{IP}:8300"
    for _ in range(2):
        status, body = agent.ask("GET", "/v1/agent/self")
    assert status == 200
    agent_info = json.loads(body)
    assert body.decode().startswith('{\n    "Config": {\n')
    assert (agent_info["DebugConfig"]["DevMode"], agent_info["DebugConfig"]["EnableDebug"]) == (True, True)
    assert agent_info["Member"]["Tags"]["bootstrap"] == "1"
    nodes = wait_for(lambda: agent.get("/v1/catalog/nodes"), what="own node in the catalog")
    assert [node["Node"] for node in nodes] == ["dev1"]
    assert agent.ask("PUT", "/v1/kv/a", b"1")[0] == 200
    wait_for(lambda: "cluster leadership acquired" in agent.out, what="the line of its election")
    out = agent.out
    assert log_time_s(out, "cluster leadership acquired") - log_time_s(out, "entering follower state") < ELECTION_S
    agent.signal(signal.SIGINT)
    assert agent.wait() in (0, 1)
    agent.assert_clean()
    assert not agent.data_dir.exists()


def test_pid_and_log_files_are_written_and_ignored_options_logged(make, tmp_path):
    pid, log = tmp_path / "agent.pid", tmp_path / "logs" / ""
    log.mkdir()
    extra_config = (
        'ui_config { metrics_provider = "prometheus" } telemetry { statsd_address = "127.0.0.1:9" } '
        f'log_file = "{log}/"'
    )
    agent = make("-server", "-bootstrap", "-pid-file", str(pid), "-hcl", extra_config).start()
    agent.wait_leader()
    assert pid.read_text() == str(agent.process.pid)
    wait_for(lambda: "cluster leadership acquired" in agent.out, what="the line of its election")
    agent.signal(signal.SIGTERM)
    agent.wait()
    assert not pid.exists()
    log_text = (log / "consul.log").read_text()
    for text in (
        "ui_config.metrics_provider is set, but has no effect in this version",
        "cluster leadership acquired",
    ):
        assert text in log_text
        assert text in agent.out
    agent.assert_clean()


@pytest.mark.parametrize(
    ("fragment", "text"),
    [
        ('pid_file = "/proc/absent/pid"', "Could not open pid file: open /proc/absent/pid: no such file or directory"),
        ('log_file = "/proc/absent/x.log"', "Failed to setup logging: open /proc/absent/x.log: no such file"),
        ('service { name = "w" connect { sidecar_service { id = "x" } } }', "A SidecarService cannot specify an ID"),
        ('serf_lan_allowed_cidrs = ["10.0.0.0"]', "serf_lan_allowed_cidrs: invalid CIDR address: 10.0.0.0"),
    ],
)
def test_unsupported_option_gives_one_line_error(make, fragment, text):
    agent = make("-server", "-bootstrap", "-hcl", fragment).start()
    agent.assert_refused(text)
    socket.create_server((IP, 8300)).close()


@pytest.mark.parametrize(("flag", "times"), [("-dev", 1), ("-init", 0)])
def test_unsecured_agent_logs_security_hint_once(make, flag, times):
    agent = make(flag).start()
    wait_for(lambda: "Consul agent running!" in agent.out, what="the start")
    assert agent.out.count("`agent -init` creates a secure cluster") == times
