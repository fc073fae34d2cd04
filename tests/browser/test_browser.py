"""The web interface in a real browser, against three servers, a failed member and a second datacenter.

Each `*.test.mjs` is a test, which node runs. It needs Chromium ($CHROMIUM names another), and node 20 with npm.

    GREP=WORDS     only node's tests with these words in their names
    DELAYS=SEED    hold back a third of the browser's requests: shows what depends on the order of answers
    TIMES=1        in the long form, judge how long things take: for a quiet machine
    PICTURES=DIR   `pictures` stores those of docs/guides/ui.md there, after five minutes of changes

`python -m tests.browser.test_browser` starts and fills the agents, with the interface from the sources, until Ctrl-C.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.browser.agents import run_agents, run_enrolled_servers, run_federated_pair, url
from tests.support.acl import MANAGEMENT
from tests.support.addresses import claimed_net
from tests.support.processes import OURS, ROOT
from tests.support.programs import call, ensure_installed, find_chromium, program
from tests.support.tiers import gated, in_ci, in_full

TESTS = ROOT / "tests" / "browser"
UI = ROOT / "pyconsul_agent" / "interfaces" / "http" / "ui"
NPM = ("npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error")


NET = "127.16.0"
IN_GATE = ("keys.test.mjs", "overview.test.mjs", "token-editor.test.mjs")
OUTAGE = "outage.test.mjs"
"""It stops servers, so it has a cluster of its own."""
SUITE = sorted({path.name for path in TESTS.glob("*.test.mjs")} - {OUTAGE})
SOURCES = {
    "types": ["tsc", "-p", TESTS],
    "lint": ["eslint", "-c", TESTS / "eslint.config.mjs", UI, TESTS],
    "format": ["prettier", "--print-width=120", "--check", f"{UI}/**/*.{{js,css}}", f"{TESTS}/*.mjs", "!**/*.min.js"],
}


@pytest.fixture(scope="module")
def packages():
    """A folder with what package-lock.json pins."""
    pins = (TESTS / "package.json", TESTS / "package-lock.json")

    def install(folder):
        for path in pins:
            shutil.copy(path, folder)
        call(*NPM, cwd=folder)

    program("npm")
    return ensure_installed("browser", pins, install)


@pytest.fixture(scope="module")
def chromium():
    return find_chromium()


@pytest.fixture(scope="module")
def variables(request, chromium, packages, tmp_path_factory):
    """The variables of node's tests. The long form has much data and every rule of axe-core in every look."""
    with (
        claimed_net(NET) as net,
        run_agents(OURS, net, tmp_path_factory.mktemp("agents"), large=request.param) as addresses,
    ):
        yield {
            "AGENT": addresses.agent, "MOVED": addresses.moved, "LARGE": addresses.large,
            "LARGE_PID": str(addresses.large_pid),
            "SECURED": addresses.secured, "MANAGEMENT": MANAGEMENT, "CHROMIUM": chromium, "MODULES": str(packages),
            "ENROLLED": addresses.enrolled, "ENROLLED_DATA": str(addresses.enrolled_data), "PYTHON": sys.executable,
            "EMPTY": addresses.empty, "FULL": "1" if request.param else "",
        }  # fmt: skip


@pytest.mark.gate
@pytest.mark.heavy
@pytest.mark.parametrize("tool", SOURCES)
def test_ui_sources_pass_static_checks(tool, packages):
    name, *arguments = SOURCES[tool]
    assert subprocess.run([packages / "node_modules" / ".bin" / name, *arguments], cwd=ROOT).returncode == 0


@pytest.mark.gate
@pytest.mark.heavy
@pytest.mark.parametrize(("ours", "theirs"), [("diff.min.js", "dist/diff.min.js"), ("diff.LICENSE.txt", "LICENSE")])
def test_shipped_diff_is_the_unmodified_package(ours, theirs, packages):
    """To upgrade it, change its version in package.json, and copy these two files."""
    assert (UI / ours).read_bytes() == (packages / "node_modules" / "diff" / theirs).read_bytes()


@pytest.mark.parametrize("file", gated(SUITE, IN_GATE))
@pytest.mark.parametrize("variables", [in_ci(False), in_full(True)], indirect=True)
def test_ui_passes_browser_suite(variables, file):
    run_in_node(file, variables)


def test_ui_claims_no_health_during_an_outage(chromium, packages, tmp_path):
    with claimed_net(NET) as net, run_enrolled_servers(OURS, net, tmp_path) as (servers, secret):
        variables = {
            "AGENT": url(servers[0]), "SECURED": url(servers[0]), "MANAGEMENT": secret, "CHROMIUM": chromium,
            "MODULES": str(packages), "SERVER_PIDS": ",".join(str(server.pid) for server in servers),
        }  # fmt: skip
        run_in_node(OUTAGE, variables)


@pytest.mark.parametrize(
    ("has_acls", "files"),
    [
        pytest.param(True, ("restore.test.mjs", "editors.test.mjs", "token-editor.test.mjs"), id="with-acls"),
        pytest.param(False, ("restore.test.mjs",), id="without-acls"),
    ],
)
def test_ui_writes_in_a_secondary_datacenter(has_acls, files, chromium, packages, tmp_path):
    with claimed_net(NET) as net, run_federated_pair(OURS, net, tmp_path, has_acls=has_acls) as secondary:
        variables = {
            "AGENT": secondary, "SECURED": secondary, "MANAGEMENT": MANAGEMENT, "CHROMIUM": chromium,
            "MODULES": str(packages), "PRIMARY": "main",
        }  # fmt: skip
        for file in files:
            run_in_node(file, variables)


def run_in_node(file, variables):
    filter_flags = [f"--test-name-pattern={re.escape(os.environ['GREP'])}"] if "GREP" in os.environ else []
    command = [program("node"), "--test-reporter=spec", *filter_flags, "all.mjs"]
    assert subprocess.run(command, cwd=TESTS, env=os.environ | variables | {"ONLY": file}).returncode == 0


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, run_agents(OURS, NET, Path(folder), "-ui-dir", str(UI)) as served:
        print(f"{served.agent}/ui/\n{served.secured}/ui/ with ACLs; log in with {MANAGEMENT}", flush=True)
        signal.pause()
