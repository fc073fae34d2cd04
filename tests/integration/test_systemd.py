"""What a service manager hears of an agent: ready, reloading and ready again, stopping."""

import re
import signal
import socket

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.processes import ROOT
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.process

UNIT = (ROOT / "examples/systemd/pyconsul.service").read_text()


def test_systemd_is_notified_of_start_reload_and_stop(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(PATIENCE_S)
        agent = Agent(tmp_path, worker_ip("127.0.184.1"), "a", "-server", "-bootstrap")
        agent.environ["NOTIFY_SOCKET"] = str(tmp_path / "notify")
        agent.environ |= dict(re.findall(r"^Environment=(\w+)=(.*)$", UNIT, re.MULTILINE))
        agent.start()
        try:
            assert manager.recv(1000) == b"READY=1"
            assert agent.get("/v1/agent/self")["Config"]["NodeName"] == "a"
            agent.signal(signal.SIGHUP)
            notification = dict(line.split("=") for line in manager.recv(1000).decode().splitlines())
            assert notification["RELOADING"] == "1"
            assert int(notification["MONOTONIC_USEC"]) > 0
            assert manager.recv(1000) == b"READY=1"
            agent.signal(signal.SIGTERM)
            assert manager.recv(1000) == b"STOPPING=1"
            assert agent.wait(60) == 0
            assert agent.start("-encrypt=short").wait(60) == 1
            assert "SuccessExitStatus" not in UNIT
        finally:
            agent.close()
