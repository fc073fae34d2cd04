"""What a stranger's project gets.

Sdist and wheel are built from a clean clone, and installed in fresh environments as an application would, without the
lock files. There every example of the pages for Python programs and the tests of examples/ run.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from scripts.lib.host.downloads import run_download
from tests.support.processes import ROOT
from tests.support.tiers import in_full
from tests.support.waiting import wait_for

pytestmark = pytest.mark.heavy

PIP = ("-m", "pip", "-q", "--disable-pip-version-check", "--retries", "10")
PROGRAMS = (
    "guides/embedded-agents.md",
    "guides/python-client.md",
    "guides/python-discovery.md",
    "guides/python-locks.md",
    "guides/from-py-consul.md",
)
SETTINGS = """[pytest]
asyncio_mode = auto
asyncio_default_fixture_loop_scope = function
"""
RUNNER = """import pathlib, runpy, pytest

@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("program", sorted(map(str, pathlib.Path("programs").glob("*.py"))))
def test_program(program):
    runpy.run_path(program, run_name="__main__")
"""
WEB = ("frameworks", "flask_gunicorn")
EXTRAS = ("httpx", "pytest", "requests", "settings")
EXTRAS_TESTS = "tests/integration/test_client_adapters.py"
FIXTURES_TEST = """import pytest

@pytest.fixture
async def job(consul):
    return await consul.service("job", status="critical", check={"Args": ["true"], "Interval": "1s"})

@pytest.mark.consul(enable_script_checks=True)
async def test_an_async_fixture_and_a_script(job):
    await job.until("passing")
"""
WITH_AN_AGENT = """import subprocess, sys
from pyconsul_agent import sync

with sync.Agent() as agent:
    subprocess.run([sys.argv[1], "-P", sys.argv[2], agent.url], check=True)
"""
LIMIT_S = 600.0
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "VIRTUAL_ENV"))}
"""Commands see nothing of this checkout."""


def fetch(command: Sequence[str | Path], cwd: Path) -> None:
    done = run_download(command, cwd=cwd, env=ENVIRONMENT, timeout=LIMIT_S)
    assert done.returncode == 0, (done.stdout + done.stderr)[-6000:]


def run_checked(command: Sequence[str | Path], cwd: Path) -> None:
    done = subprocess.run(command, cwd=cwd, env=ENVIRONMENT, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, (done.stdout + done.stderr)[-6000:]


def read_examples(page: Path) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```$", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def create_venv(folder: Path, *pip_args: str) -> Path:
    """The interpreter of a fresh environment."""
    run_checked([sys.executable, "-m", "venv", folder], folder.parent)
    python = folder / "bin" / "python"
    fetch([python, *PIP, "install", "--no-compile", *pip_args], folder)
    return python


def wheel_checksums(wheel: Path) -> dict[str, int]:
    with zipfile.ZipFile(wheel) as archive:
        return {file.filename: file.CRC for file in archive.infolist()}


def build_wheel(folder: Path, clone: Path) -> Path:
    """The wheel, made from the sdist. The git URL must give the same files."""
    python = create_venv(folder / "builder", "build", "hatchling")
    run_checked([python, "-m", "build", "--no-isolation", "--outdir", folder / "dist", clone], folder)
    fetch([python, *PIP, "wheel", "--no-deps", "--wheel-dir", folder / "from-git", f"git+{clone.as_uri()}"], folder)
    (wheel,) = (folder / "dist").glob("*.whl")
    assert wheel_checksums(wheel) == wheel_checksums(folder / "from-git" / wheel.name)
    return wheel


def oldest(clone: Path) -> list[str]:
    metadata = tomllib.loads((clone / "pyproject.toml").read_text())["project"]
    extras = [line for extra in EXTRAS for line in metadata["optional-dependencies"][extra]]
    return [line.replace(">=", "==") for line in metadata["dependencies"] + extras]


def project(folder: Path, python: Path, clone: Path, applications: Sequence[str], *extra_args: str) -> None:
    """Make a project, and run its tests."""
    (folder / "programs").mkdir(parents=True)
    for page in PROGRAMS:
        for number, code in enumerate(read_examples(clone / "docs" / page), 1):
            (folder / "programs" / f"{Path(page).stem}_{number}.py").write_text(code)
    (folder / "pytest.ini").write_text(SETTINGS)
    (folder / "test_programs.py").write_text(RUNNER)
    examples = read_examples(clone / "docs/guides/pytest.md")
    without_extras = [code for code in examples if "fastapi" not in code]
    (folder / "test_pytest_page.py").write_text("\n".join(without_extras))
    for name in applications:
        shutil.copytree(clone / "examples" / name, folder / name)
    run_checked([python.with_name("consul"), "version"], folder)
    tests = ["test_programs.py", "test_pytest_page.py", *applications, *extra_args]
    run_checked([python, "-m", "pytest", "--tb=short", *tests], folder)


def assert_starts(command: Sequence[str | Path], ready: str, log: Path) -> None:
    """Start a program, and end it when it says that it is ready."""
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_for(lambda: ready in log.read_text(), ready, detail=log.read_text)
        finally:
            process.terminate()


@pytest.fixture
def clone(tmp_path):
    run_checked(["git", "clone", "-q", ROOT, tmp_path / "clone"], tmp_path)
    return tmp_path / "clone"


def test_wheel_works_with_either_client_and_without_dependencies(clone, tmp_path):
    wheel = build_wheel(tmp_path, clone)
    frameworks = [word for name in WEB for word in (clone / "examples" / name / "requirements.txt").read_text().split()]
    for client, packages, applications in (("python-consul", [], []), ("py-consul", frameworks, WEB)):
        python = create_venv(tmp_path / f"env-{client}", f"{wheel}[pytest]", client, *packages)
        project(tmp_path / client, python, clone, ["discovery", "py_consul", *applications])
    bare_python = create_venv(tmp_path / "env-alone", "--no-deps", str(wheel))
    run_checked([python, "-c", WITH_AN_AGENT, bare_python, clone / "tests" / "support" / "client_alone.py"], tmp_path)


@pytest.mark.parametrize("variant", ["newest", *(in_full(name, id=name) for name in ("floors", "not-linux"))])
def test_package_with_all_extras_runs_agent_cluster_and_examples(variant, clone, tmp_path):
    """With the newest libraries, from wheels alone; with the oldest versions that pyproject.toml allows; without the
    calls that only Linux has, with 127.0.0.1 alone and 256 descriptors.
    """
    extra_args = {"floors": oldest(clone), "newest": ["--only-binary", ":all:"]}.get(variant, [])
    python = create_venv(tmp_path / "env", f"{clone}[{','.join(EXTRAS)}]", "python-consul", *extra_args)
    (tmp_path / "project" / "extras").mkdir(parents=True)
    shutil.copy(clone / EXTRAS_TESTS, tmp_path / "project" / "extras")
    (tmp_path / "project" / "extras" / "test_fixtures.py").write_text(FIXTURES_TEST)
    if variant == "not-linux":
        (packages,) = (tmp_path / "env" / "lib").glob("*/site-packages")
        shutil.copy(clone / "tests" / "support" / "not_linux" / "sitecustomize.py", packages / "not_linux.py")
        (packages / "not_linux.pth").write_text("import not_linux\n")  # the system may have a sitecustomize
        run_checked([python, "-c", "import os; assert not hasattr(os, 'O_PATH')"], tmp_path)
        dev = [python.with_name("consul"), "agent", "-dev", "-grpc-port=-1", "-grpc-tls-port=-1"]
        assert_starts(dev, "Synced node info", tmp_path / "dev.log")
        assert_starts([python, clone / "scripts" / "cluster", "--python", python], "ready: ", tmp_path / "cluster.log")
    project(tmp_path / "project", python, clone, ["discovery", "py_consul"], "extras")
