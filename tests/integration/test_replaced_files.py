"""A running agent or command needs nothing from its package, or from its libraries, on disk."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest
from dnslib import DNSRecord

from pyconsul_agent.cli.main import main
from pyconsul_agent.primitives.dependencies import DEPENDENCIES, OTHER_LIBRARIES
from scripts.lib.host.downloads import run_download
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.processes import DNS_PORT, ROOT
from tests.support.waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.process

PINNED_MESSAGE = "the files are pinned"
TRACE_SCRIPT = f"""
import sys
def trace(event, arguments):
    if event == "import":
        sys.stdout.write(f"imports {{arguments[0]}}\\n")
        sys.stdout.flush()
sys.addaudithook(trace)
from pyconsul_agent import __main__
def pin_files(delay_s, pin_files=__main__._pin_files):
    pin_files(delay_s)
    print({PINNED_MESSAGE!r}, flush=True)
__main__._pin_files = pin_files
sys.exit(__main__.main())
"""
"""The program, with a line of output for each module that it loads, and one after it has pinned its files."""
UNUSED_BY_CLIENTS = {
    f"pyconsul_agent.{name}"
    for name in ("fsm.machine", "raft.core", "runtime.raft.storage", "state.store", "xds.listeners")
}
CHECKS = [
    {"HTTP": "https://localhost:1/"},
    {"TCP": "localhost:1"},
    {"UDP": "localhost:1"},
    {"GRPC": "localhost:1"},
    {"H2PING": "localhost:1"},
    {"Args": ["true"]},
    {"Python": "os:getcwd"},
]


def imports_in(log):
    """Return the modules that `TRACE_SCRIPT` has reported in a log."""
    return set(re.findall(r"^imports (\S+)", log, re.MULTILINE))


def use_everything(agent, token):
    """Use each kind of check, the mesh, the web interface, DNS, every route that reads, and a reload."""
    headers = {"X-Consul-Token": token}

    def status(method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        return agent.call(method, path, data, headers).status

    checks = [{**check, "Interval": "1s", "CheckID": next(iter(check))} for check in CHECKS]
    service = {"Name": "web", "Port": 80, "Checks": checks, "Connect": {"SidecarService": {}}}
    assert status("PUT", "/v1/agent/service/register", service) == 200
    assert status("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}) == 200
    assert status("PUT", "/v1/kv/web", 1) == 200
    paths = ("/ui/", "/ui/app.js", "/v1/agent/connect/ca/leaf/web", "/v1/agent/metrics?format=prometheus")
    for path in (*paths, "/v1/health/service/web?cached&filter=Node.Node+matches+a"):
        wait_for(lambda path=path: status("GET", path) == 200, path)
    routes = set(re.findall(r"`GET (/v1/[^`]*)`", (ROOT / "docs/reference/http.md").read_text()))
    assert len(routes) > 50
    for route in sorted(routes):
        if "monitor" not in route and "stream" not in route:
            status("GET", re.sub(r"[…{<].*", "web", route))
    assert DNSRecord.parse(DNSRecord.question("consul", "SOA").send(agent.ip, DNS_PORT, timeout=PATIENCE_S)).rr
    assert status("PUT", "/v1/agent/reload") == 200
    wait_for(
        lambda: agent.call("GET", "/v1/agent/checks", None, headers).json()["Python"]["Status"] == "passing", "Python"
    )


def copy_installation(folder):
    """Copy the package and its libraries. Return the variables that make Python use the copies."""
    for name in ("pyconsul_agent", *DEPENDENCIES, *OTHER_LIBRARIES):
        if (spec := find_spec(name)) and spec.submodule_search_locations:
            source = Path(spec.submodule_search_locations[0])
            shutil.copytree(source, folder / name)
            for libraries in source.parent.glob(f"*{name}.libs"):
                shutil.copytree(libraries, folder / libraries.name, dirs_exist_ok=True)
    return {"PYTHONPATH": str(folder)}


@contextmanager
def pinned_cluster(folder, python, environ, *, is_enrolled):
    """Yield a server and a client that have pinned their files, and a management token."""
    settings = """
        connect { enabled = true }
        ports { grpc = 8502 }
        telemetry { prometheus_retention_time = "1m" }
    """
    flags, program = ("-ui", "-enable-script-checks", f"-hcl={settings}"), (python, "-c", TRACE_SCRIPT)
    server_flags, client_flags = ["-server", "-bootstrap"], []
    if is_enrolled:
        assert main(["cluster", "prepare", "-out", str(folder)]) == 0
        server_flags = ["-init", f"-init-file={folder}/init.secret"]
        client_flags = [f"-join-token-file={folder}/client.token"]
    server = Agent(folder, worker_ip("127.0.187.1"), "a", *flags, *server_flags, program=program)
    client_flags.append(f"-retry-join={server.ip}")
    client = Agent(folder, worker_ip("127.0.187.2"), "b", *flags, *client_flags, program=program)
    try:
        for agent in (server, client):
            agent.environ |= environ
            agent.start()
        for agent in (server, client):
            wait_for(lambda agent=agent: PINNED_MESSAGE in agent.out, "the pinning")
            wait_for(lambda agent=agent: agent.call("GET", "/v1/status/leader").json(), "a leader")
        token = wait_for((server.data_dir / "admin.token").read_text, "the token").strip() if is_enrolled else ""
        yield server, client, token
    finally:
        for agent in (client, server):
            agent.close()


def assert_everything_works(server, client, token):
    for agent in (server, client):
        use_everything(agent, token)
        with socket.create_connection((agent.ip, 8502), timeout=PATIENCE_S) as connection:
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0")
            assert connection.makefile("rb").read(4)[3] == 4, "gRPC answers with its settings"
    headers = {"X-Consul-Token": token}
    snapshot = client.call("GET", "/v1/snapshot", None, headers).body
    assert client.call("PUT", "/v1/snapshot", snapshot, headers).status == 200
    assert client.call("PUT", "/v1/agent/leave", None, headers).status == 200
    assert client.ended() == 0
    for agent in (server, client):
        agent.assert_clean()


@pytest.mark.parametrize("is_enrolled", [False, True], ids=["plain", "enrolled"])
def test_agents_keep_working_after_the_package_and_its_libraries_are_removed(tmp_path, is_enrolled):
    environ = copy_installation(tmp_path / "installed")
    with pinned_cluster(tmp_path, sys.executable, environ, is_enrolled=is_enrolled) as (server, client, token):
        assert not imports_in(client.out) & UNUSED_BY_CLIENTS
        assert "pyconsul_agent.xds.listeners" not in imports_in(server.out)
        shutil.rmtree(tmp_path / "installed")
        assert_everything_works(server, client, token)


@pytest.mark.long
@pytest.mark.release
def test_a_secured_cluster_keeps_working_after_pip_has_upgraded_everything(tmp_path):
    """The files that pip has written are then spoiled, so that loading any of them fails."""
    python, later = tmp_path / "venv/bin/python", tmp_path / "later"
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    shutil.copytree(ROOT / "pyconsul_agent", later / "pyconsul_agent", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("LICENSE", "README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, later)

    def pip_install(*arguments):
        done = run_download([python, "-m", "pip", "-q", "install", *arguments], cwd=tmp_path, timeout=600)
        assert done.returncode == 0, done.stderr

    pip_install(later)
    (later / "pyconsul_agent/version.py").write_text('VERSION = "99.0.0"')
    with pinned_cluster(tmp_path, str(python), {"PYTHONPATH": ""}, is_enrolled=True) as (server, client, token):
        pip_install("--upgrade", "--force-reinstall", "--no-compile", later)
        (site,) = tmp_path.glob("venv/lib/python*/site-packages")
        assert (site / "pyconsul_agent-99.0.0.dist-info").exists()
        for name in ("pyconsul_agent", *DEPENDENCIES):
            for path in (*(site / name).rglob("*.py"), *(site / name).rglob("*.so")):
                path.write_text("raise SystemExit('a file of the later release')")
        assert_everything_works(server, client, token)


def test_lock_releases_its_lock_after_the_package_is_removed(tmp_path, consul):
    environ = os.environ | copy_installation(tmp_path / "installed")
    words = [
        sys.executable,
        "-c",
        TRACE_SCRIPT,
        "lock",
        f"-http-addr={consul.http}",
        "-pass-stdin",
        "job",
        "cat; false",
    ]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(words, cwd=tmp_path, env=environ, text=True, **pipes) as lock:
        assert any(PINNED_MESSAGE in line for line in lock.stdout)
        wait_for(lambda: consul.client.kv.keys("job/"), "the lock")
        shutil.rmtree(tmp_path / "installed")
        _, errors = lock.communicate(timeout=PATIENCE_S)
    assert (lock.returncode, errors) == (2, "Error running handler: exit status 1\n")
    assert not consul.client.kv.keys("job/")
