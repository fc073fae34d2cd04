"""Checks and watches of a real agent: all kinds run, all watches call their handlers, nothing outlives the agent."""

from __future__ import annotations

import http.server
import json
import signal
import socket
import threading

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.processes import is_running
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, pytest.mark.gate]

IP = worker_ip("127.0.2.31")
CHECK_MODULE = "async def fine():\n    return 'warning', 'so so'\n"
RESULTS = {
    "script": ("warning", "out\n"),
    "http": ("critical", ".*501.*"),
    "tcp": ("passing", ".*: Success"),
    "udp": ("passing", ".*: Success"),
    "closed": ("critical", ".+"),
    "unit": ("critical", ".+"),
    "python": ("warning", "so so"),
    "endless": ("critical", r"Timed out \(1s\) running check.*"),
}
"""Status and pattern of the output. A first run may differ: checks begin before the agent listens for HTTP."""


class Receiver:
    """Takes the requests of HTTP handlers."""

    def __init__(self):
        self.requests = []
        outer = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                outer.requests.append((self.path, dict(self.headers), body))
                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *arguments):
                pass

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.thread = threading.Thread(target=self.server.serve_forever, kwargs={"poll_interval": 0.05})
        self.thread.start()

    @property
    def url(self):
        return f"http://127.0.0.1:{self.server.server_address[1]}"

    def close(self):
        self.server.shutdown()
        self.thread.join()
        self.server.server_close()


@pytest.fixture
def receiver():
    instance = Receiver()
    yield instance
    instance.close()


def append(folder, name):
    return ["sh", "-c", f"cat >> {folder}/{name}; echo $CONSUL_INDEX >> {folder}/{name}.index"]


def read_json_lines(folder, name):
    path = folder / name
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def last(folder, name):
    """What a handler was given last; `{}` for the null of a key that is not there yet."""
    return read_json_lines(folder, name)[-1] or {}


def read_numbers(path):
    return [int(word) for word in path.read_text().split()]


def configuration(folder, receiver, watches, udp_port):
    return {
        "services": [{"name": "web", "port": 80, "tags": ["a"]}],
        "enable_local_script_checks": True,
        "checks": [
            {"name": name, "interval": "1s", **fields}
            for name, fields in {
                "script": {"args": ["sh", "-c", "echo out; exit 1"]},
                "http": {"http": f"{receiver.url}/missing", "method": "PUT"},
                "tcp": {"tcp": f"{IP}:8500"},
                "udp": {"udp": f"127.0.0.1:{udp_port}", "timeout": "200ms"},
                "closed": {"udp": "127.0.0.1:1"},
                "python": {"python": "mine:fine"},
                "unit": {"os_service": "no-such-unit"},
                "endless": {"args": ["sh", "-c", f"sleep 1000 & echo $! >> {folder}/pid; wait"], "timeout": "1s"},
            }.items()
        ],
        "watches": watches,
    }


def test_agent_process_runs_checks_and_watches(tmp_path, receiver):
    (tmp_path / "modules").mkdir()
    (tmp_path / "modules" / "mine.py").write_text(CHECK_MODULE)
    hook = {"path": f"{receiver.url}/hook", "header": {"X-A": ["b"]}}
    watches = [
        {"type": "key", "key": "k", "args": append(tmp_path, "key")},
        {"type": "keyprefix", "prefix": "k", "args": append(tmp_path, "prefix")},
        {"type": "services", "args": append(tmp_path, "services")},
        {"type": "nodes", "args": append(tmp_path, "nodes")},
        {"type": "service", "service": "web", "args": append(tmp_path, "service")},
        {"type": "checks", "state": "warning", "args": append(tmp_path, "checks")},
        {"type": "event", "name": "deploy", "args": append(tmp_path, "events")},
        {"type": "key", "key": "k", "handler_type": "http", "http_handler_config": hook},
        {"type": "key", "key": "k", "args": ["sh", "-c", f"echo $$ > {tmp_path}/hangs; sleep 1000"]},
        {"type": "key", "key": "k", "args": ["/nonexistent"]},
    ]
    config = tmp_path / "c.json"
    silent = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    silent.bind(("127.0.0.1", 0))

    def write(selected_watches):
        udp_port = silent.getsockname()[1]
        config.write_text(json.dumps(configuration(tmp_path, receiver, selected_watches, udp_port)))

    write(watches)
    agent = Agent(tmp_path, IP, "n1", "-server", "-bootstrap", "-config-file", str(config))
    agent.finds_modules_in(tmp_path / "modules")
    agent.start()
    try:
        agent.wait_leader()
        for name, (status, output) in RESULTS.items():
            agent.wait_check(name, status, output)

        assert agent.put("/v1/kv/k", b"one")
        assert agent.ask("PUT", "/v1/event/fire/deploy", b"go")[0] == 200
        wait_for(lambda: last(tmp_path, "key")["Value"] == "b25l", what="the key's handler")
        wait_for(lambda: receiver.requests[-1][2].count(b"b25l"), what="the HTTP handler")
        wait_for(lambda: last(tmp_path, "events")[0]["Name"] == "deploy", what="the event's handler")
        wait_for(lambda: "web" in last(tmp_path, "services"), what="services")
        wait_for(lambda: last(tmp_path, "service")[0]["Service"]["Tags"] == ["a"], what="service")
        wait_for(lambda: "script" in {check["Name"] for check in last(tmp_path, "checks")}, what="checks")
        wait_for(lambda: last(tmp_path, "nodes")[0]["Node"] == "n1", what="nodes")
        wait_for(lambda: last(tmp_path, "prefix")[0]["Key"] == "k", what="the prefix")
        wait_for(lambda: read_numbers(tmp_path / "key.index")[-1] > 0, what="the key's index")
        path, headers, _ = receiver.requests[-1]
        assert (path, headers["X-A"], headers["Content-Type"]) == ("/hook", "b", "application/json")
        assert "/nonexistent" not in agent.err

        (hanging,) = wait_for(lambda: read_numbers(tmp_path / "hangs"), what="the handler that hangs")
        assert is_running(hanging)
        write([{"type": "key"}])
        agent.signal(signal.SIGHUP)
        wait_for(lambda: "Reload config failed" in agent.out, what="the refusal")
        assert is_running(hanging), "a reload with an error changes nothing"
        write(watches[:8])
        agent.signal(signal.SIGHUP)
        wait_for(lambda: not is_running(hanging), what="the end of the watch that is gone")
        before = len(read_json_lines(tmp_path, "key"))
        assert agent.put("/v1/kv/k", b"two")
        wait_for(lambda: read_json_lines(tmp_path, "key")[-1]["Value"] == "dHdv", what="the watch that stayed")
        assert len(read_json_lines(tmp_path, "key")) == before + 1
        wait_for(lambda: read_numbers(tmp_path / "pid"), what="a child of the endless check")
    finally:
        agent.close()
        silent.close()
    wait_for(lambda: not any(map(is_running, read_numbers(tmp_path / "pid"))), what="the end of the checks' children")
    agent.assert_clean()
