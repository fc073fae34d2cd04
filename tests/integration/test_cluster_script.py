"""scripts/cluster as people end it: by Ctrl-C, by two of them, and by closing the terminal."""

import contextlib
import json
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from scripts.lib.host.speed import SLOWNESS
from tests.support.addresses import worker_ip
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process
ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 60.0


class Terminal:
    """A terminal with the program in it."""

    def __init__(self, net, folder, *flags):
        self.net = net
        self._master_fd, slave_fd = pty.openpty()
        command = [sys.executable, "scripts/cluster", "--python", sys.executable, "--net", net, "--data", str(folder)]
        command += flags
        self.process = subprocess.Popen(
            command, cwd=ROOT, stdin=slave_fd, stdout=slave_fd, stderr=slave_fd, start_new_session=True
        )
        os.close(slave_fd)
        os.set_blocking(self._master_fd, False)
        self.text = ""

    def shows(self, pattern):
        def look():
            with contextlib.suppress(OSError):  # nothing new, or the program has closed its side
                self.text += os.read(self._master_fd, 1 << 20).decode(errors="replace")
            return re.search(pattern, self.text)

        wait_for(look, repr(pattern), timeout_s=PATIENCE_S, every_s=0.05, detail=lambda: self.text[-3000:], tolerate=())

    def agents(self):
        """Processes of this cluster."""
        ps_output = subprocess.run(["ps", "-ww", "-eo", "args"], capture_output=True, text=True, check=True).stdout
        return [line for line in ps_output.splitlines() if f"-bind {self.net}." in line]

    def close(self):
        if self._master_fd >= 0:
            os.close(self._master_fd)
            self._master_fd = -1

    def end(self):
        self.close()
        if self.process.poll() is None:
            self.process.terminate()
            self.process.wait(PATIENCE_S)


@pytest.fixture
def terminal(request, tmp_path):
    instance = Terminal(worker_ip(f"127.0.{request.param}"), tmp_path)
    try:
        instance.shows("ready: web interface")
        instance.shows("agents: ")
        assert len(instance.agents()) == 4
        yield instance
    finally:
        instance.end()


@pytest.mark.parametrize("terminal", [181], indirect=True)
def test_ctrl_c_stops_agents_gracefully_within_10s(terminal, tmp_path):
    """The script keeps the time itself: it ends with 1 when one is late."""
    assert "Consul agent running!" in (tmp_path / "server1.log").read_text()
    assert "Consul agent running!" not in terminal.text
    terminal.process.send_signal(signal.SIGINT)
    terminal.shows("Ctrl-C again to stop them immediately")
    assert terminal.process.wait(10 * SLOWNESS) == 0
    terminal.shows("server3 has left in .* exit code 0")
    assert terminal.agents() == []


@pytest.mark.parametrize("terminal", [182], indirect=True)
def test_second_ctrl_c_stops_agents_immediately(terminal):
    terminal.process.send_signal(signal.SIGINT)
    terminal.shows("Ctrl-C again to stop them immediately")
    terminal.process.send_signal(signal.SIGINT)
    assert terminal.process.wait(PATIENCE_S) == 130
    assert terminal.agents() == []


@pytest.mark.parametrize("terminal", [183], indirect=True)
def test_closing_terminal_stops_agents(terminal):
    terminal.close()
    terminal.process.send_signal(signal.SIGHUP)
    terminal.process.wait(PATIENCE_S)
    assert terminal.agents() == []


@pytest.mark.gate
def test_secure_cluster_denies_by_default_and_printed_hint_works(tmp_path):
    terminal = Terminal(worker_ip("127.0.184"), tmp_path / "my cluster", "--secure")
    try:
        terminal.shows("to log in with a browser: .*\n")
        login = re.search(r"with a browser: (.*\S)", terminal.text)[1]
        assert "/ui/#login=" in subprocess.run(login, shell=True, cwd=tmp_path, capture_output=True, text=True).stdout
        exported_vars = dict(word.split("=") for word in shlex.split(re.search(r"export (.*)", terminal.text)[1]))
        put = [sys.executable, "-m", "pyconsul_agent", "kv", "put", "a", "b"]
        bare = os.environ | {"CONSUL_HTTP_ADDR": exported_vars["CONSUL_HTTP_ADDR"]}
        assert "Permission denied" in subprocess.run(put, env=bare, capture_output=True, text=True).stderr
        subprocess.run(put, env=bare | exported_vars, check=True)
        terminal.process.send_signal(signal.SIGINT)
        terminal.shows("server3 has left")
    finally:
        terminal.end()


def test_peered_cluster_hint_finds_remote_service(tmp_path):
    terminal = Terminal(worker_ip("127.0.186"), tmp_path, "--peered")
    try:
        terminal.shows("an outage: ")
        assert len(terminal.agents()) == 5
        url = re.search(r"its instances: +curl '(.*)'", terminal.text)[1]
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=PATIENCE_S) as response:
            (row,) = json.load(response)
        assert (row["Node"]["PeerName"], row["Node"]["Address"]) == ("office", f"{terminal.net}.5")
        terminal.process.send_signal(signal.SIGINT)
        terminal.process.wait(PATIENCE_S)
        assert terminal.agents() == []
    finally:
        terminal.end()
