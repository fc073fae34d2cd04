"""A running agent needs nothing from its package on disk."""

import json
import re
import shutil
import subprocess
import sys

import pytest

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
from pyconsul_agent.config.options import Options

preload.DELAY_S = 0
asyncio.run(preload.preload(Options(server=sys.argv[1] == "server"), types.SimpleNamespace(debug=len)))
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
    unreached = run_after_preload("server", UNREACHED_SCRIPT)
    assert unreached == {"uvloop", "yaml"}, "the first is loaded with the loop, the second for k8s only"


@pytest.mark.gate
def test_a_plain_client_leaves_out_only_what_servers_and_enrolled_agents_import():
    for_others = ("server.", "runtime.raft.", "ops.cluster.", "ops.monitoring.", "app.enrollment", "app.first_start")
    unreached = {name.removeprefix("pyconsul_agent.") for name in run_after_preload("client", UNREACHED_SCRIPT)}
    assert {name for name in unreached if not name.startswith(for_others)} == {"uvloop", "yaml"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("role", "unused_packages"),
    [("server", {"sim", "api", "embed"}), ("client", {"sim", "api", "embed", "fsm", "raft", "state"})],
)
def test_preloading_reaches_no_package_that_the_agent_cannot_use(role, unused_packages):
    loaded = run_after_preload(role, "print(*sys.modules)")
    assert "pyconsul_agent.xds" in loaded
    assert {package for package in unused_packages if f"pyconsul_agent.{package}" in loaded} == set()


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
    role = ["-init"] if is_enrolled else ["-server", "-bootstrap"]
    agents = [Agent(tmp_path, worker_ip("127.0.187.1"), "a", *flags, *role, program=program)]
    if not is_enrolled:
        agents.append(
            Agent(tmp_path, worker_ip("127.0.187.2"), "b", *flags, f"-retry-join={agents[0].ip}", program=program)
        )
    try:
        for agent in agents:
            agent.environ |= {"PYTHONPATH": str(package), "PYCONSUL_PRELOAD": "1"}
            agent.start()
        for agent in agents:
            wait_for(lambda agent=agent: PRELOADED_MESSAGE in agent.out, "the preload")
            wait_for(lambda agent=agent: agent.call("GET", "/v1/status/leader").json(), "a leader")
        shutil.rmtree(package)
        token = wait_for((agents[0].data_dir / "admin.token").read_text, "the token").strip() if is_enrolled else ""
        for agent in agents:
            use_everything(agent, token)
            assert re.findall(r"^imports (\S+)", agent.out.partition(PRELOADED_MESSAGE)[2], re.MULTILINE) == []
    finally:
        for agent in agents:
            agent.close()
