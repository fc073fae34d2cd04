"""The files of examples/ agree with the program."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from conformance.tutorials import has_lines
from pyconsul_agent.cli.commands.agent import FLAGS
from pyconsul_agent.cli.flags import parse

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "examples"
SUFFIX = re.compile(r"_(count|sum)$")


def documented_metrics():
    """Names of the reference as Prometheus sees them."""
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    names = re.findall(r"^\| `([^`<]+)` \|", page, flags=re.MULTILINE)
    return {f"consul_{re.sub('[^a-zA-Z0-9]', '_', name)}" for name in names}


@pytest.mark.parametrize("name", ["alerts.yml", "grafana.json"])
def test_monitoring_example_uses_existing_metrics(name):
    text = (EXAMPLES / "monitoring" / name).read_text()
    used_metrics = {SUFFIX.sub("", word) for word in re.findall(r"\bconsul_\w+", text)}
    assert used_metrics
    assert used_metrics <= documented_metrics()


def test_dashboard_panels_do_not_overlap():
    panels = json.loads((EXAMPLES / "monitoring" / "grafana.json").read_text())["panels"]
    assert len({(panel["gridPos"]["x"], panel["gridPos"]["y"]) for panel in panels}) == len(panels)


def pytest_in(folder):
    command = [sys.executable, "-m", "pytest", "-p", "pytest_asyncio.plugin", "-p", "pyconsul_agent.pytest_plugin"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [*command, "-p", "no:cacheprovider", "."],
        cwd=EXAMPLES / folder, env=environment, capture_output=True, text=True, timeout=300,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.heavy
def test_shop_example_detects_stock_failure():
    assert re.search(r"\b3 passed in", pytest_in("discovery"))


@pytest.mark.process
def test_gunicorn_flask_restart_drops_no_requests():
    assert re.search(r"\b8 passed in", pytest_in("flask_gunicorn"))


def test_pytest_guide_shows_the_fastapi_suite():
    suite = (EXAMPLES / "frameworks" / "test_with_fastapi.py").read_text()
    assert f"```python\n{suite}```" in (ROOT / "docs" / "guides" / "pytest.md").read_text()


def test_application_guide_shows_the_tested_policy():
    policy = (EXAMPLES / "frameworks" / "web.hcl").read_text()
    assert f"```hcl\n{policy}```" in (ROOT / "docs" / "guides" / "python-production.md").read_text()


def test_example_unit_starts_agent():
    unit = (EXAMPLES / "systemd" / "pyconsul.service").read_text()
    command = re.search(r"^ExecStart=(.+)$", unit, flags=re.MULTILINE)[1].split()
    assert command[1] == "agent"
    assert parse(FLAGS, command[2:])[1] == []
    assert "\nType=notify\n" in unit


@pytest.mark.parametrize(
    ("printed", "is_shown"),
    [("head\n a   1 x\nb 2\n", True), ("b 2\na 1 x\n", False), ("a 1 x\nb 22\n", False), ("", False)],
)
def test_tutorial_output_must_match_in_order(printed, is_shown):
    assert has_lines(printed, "a ... x\nb  2\n") is is_shown
