"""A running agent needs nothing from its package on disk."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from pyconsul_agent.app.preload import agent_modules
from pyconsul_agent.cli.main import main
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.processes import ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

PRELOADED_MESSAGE = "Finished preloading all modules"
TRACE_SCRIPT = """
import sys
def trace(event, arguments):
    if event == "import":
        print("imports", arguments[0], flush=True)
sys.addaudithook(trace)
from pyconsul_agent.__main__ import main
sys.exit(main())
"""
"""The agent, with a line in its log for each module that it loads."""
PRELOAD_SCRIPT = """
import ast, asyncio, sys, types
from pathlib import Path
import pyconsul_agent.app.process
from pyconsul_agent.app import preload
from pyconsul_agent.config.options import ACL, Options

preload.DELAY_S = 0
has_all = sys.argv[1] == "server with everything"
options = Options(server=sys.argv[1] != "client", acl=ACL(enabled=has_all), enable_syslog=has_all)
asyncio.run(preload.preload(options, types.SimpleNamespace(debug=len)))
"""
UNREACHED_SCRIPT = """
for name, module in list(sys.modules.items()):
    if name.startswith("pyconsul_agent."):
        nodes = ast.walk(ast.parse(Path(module.__file__).read_text()))
        functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        for node in (node for function in functions for node in ast.walk(function)):
            if isinstance(node, ast.ImportFrom) and node.module not in sys.modules:
                print(node.module)
            elif isinstance(node, ast.Import):
                print(*(alias.name for alias in node.names if alias.name not in sys.modules))
"""
"""Prints what a function of a loaded module imports, and `preload` does not."""
WITHOUT_FILES_SCRIPT = """
import importlib.machinery
sys.meta_path.remove(importlib.machinery.PathFinder)
for name in preload.agent_modules():
    importlib.import_module(name)
print(*sys.modules)
"""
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


def run_after_preload(role, script):
    """Return the words that `script` prints in a process that has preloaded what an agent with this role needs."""
    command = [sys.executable, "-c", PRELOAD_SCRIPT + script, role]
    return set(subprocess.check_output(command, cwd=ROOT, text=True).split())


@pytest.mark.gate
def test_function_level_imports_are_preloaded():
    unreached = run_after_preload("server with everything", UNREACHED_SCRIPT)
    assert unreached == {"uvloop", "yaml"}, "the first is loaded with the loop, the second for k8s only"


@pytest.mark.gate
def test_a_client_can_import_all_that_a_server_does_without_finding_any_file():
    server_modules = run_after_preload("server", "print(*sys.modules)")
    assert run_after_preload("client", WITHOUT_FILES_SCRIPT) >= server_modules


@pytest.mark.gate
def test_a_server_preloads_no_package_that_it_cannot_use():
    loaded = run_after_preload("server", "print(*sys.modules)")
    assert "pyconsul_agent.xds.listeners" in loaded
    assert not loaded & {"pyconsul_agent.sim", "pyconsul_agent.api", "pyconsul_agent.embed"}


def imports_in(log):
    """Return the modules that `TRACE_SCRIPT` has reported in a log."""
    return set(re.findall(r"^imports (\S+)", log, re.MULTILINE))


def use_everything(agent, token):
    """Use each kind of check, the mesh, the web interface, every route that reads, and a reload."""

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
    assert status("PUT", "/v1/agent/reload") == 200
    wait_for(
        lambda: agent.call("GET", "/v1/agent/checks", None, headers).json()["Python"]["Status"] == "passing", "Python"
    )


@pytest.mark.parametrize("is_enrolled", [False, True], ids=["plain", "enrolled"])
def test_preloaded_agents_keep_working_after_package_is_removed(tmp_path, is_enrolled):
    package = tmp_path / "installed"
    shutil.copytree(ROOT / "pyconsul_agent", package / "pyconsul_agent")
    settings = 'connect { enabled = true } telemetry { prometheus_retention_time = "1m" }'
    flags, program = ("-ui", "-enable-script-checks", f"-hcl={settings}"), (sys.executable, "-c", TRACE_SCRIPT)
    server_flags, client_flags = ["-server", "-bootstrap"], []
    if is_enrolled:
        assert main(["cluster", "prepare", "-out", str(tmp_path)]) == 0
        server_flags = ["-init", f"-init-file={tmp_path}/init.secret"]
        client_flags = [f"-join-token-file={tmp_path}/client.token"]
    server = Agent(tmp_path, worker_ip("127.0.187.1"), "a", *flags, *server_flags, program=program)
    client_flags.append(f"-retry-join={server.ip}")
    client = Agent(tmp_path, worker_ip("127.0.187.2"), "b", *flags, *client_flags, program=program)
    agents = [server, client]
    try:
        for agent in agents:
            agent.environ |= {"PYTHONPATH": str(package), "PYCONSUL_PRELOAD": "1"}
            agent.start()
        for agent in agents:
            wait_for(lambda agent=agent: PRELOADED_MESSAGE in agent.out, "the preload")
            wait_for(lambda agent=agent: agent.call("GET", "/v1/status/leader").json(), "a leader")
        assert not imports_in(client.out) & UNUSED_BY_CLIENTS
        shutil.rmtree(package)
        token = wait_for((server.data_dir / "admin.token").read_text, "the token").strip() if is_enrolled else ""
        for agent in agents:
            use_everything(agent, token)
            agent.assert_clean()
        assert imports_in(server.out.partition(PRELOADED_MESSAGE)[2]) == set()
        assert imports_in(client.out.partition(PRELOADED_MESSAGE)[2]) <= set(agent_modules())
    finally:
        for agent in agents:
            agent.close()
