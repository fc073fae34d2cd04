"""Windows Python runs the steps of `smoke.py` under Wine.

Wine is an imitation: it does not show how Windows treats open files, Ctrl-C or closed ports.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from conformance.windows.smoke import STEPS
from tests.support.processes import ROOT
from tests.support.programs import call, ensure_installed, program

pytestmark = [pytest.mark.long, pytest.mark.process]

PYTHON = "3.15"
TIMEOUT_S = 300
PRNG_FORWARDER = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
"""Defines a DLL that Wine 8 lacks, and that extensions written in Rust need."""


def install(folder: Path) -> None:
    """Install Windows Python and the locked packages, from wheels alone."""
    call(program("micromamba"), "create", "-y", "-p", folder / "python", "--platform", "win-64",
         "-c", "conda-forge", f"python={PYTHON}")  # fmt: skip
    call(sys.executable, "-m", "pip", "install", "--target", folder / "uv", "uv")
    call(folder / "uv/bin/uv", "pip", "install", "--python", sys.executable, "--python-platform", "windows",
         "--python-version", PYTHON, "--only-binary", ":all:", "--target", folder / "packages",
         "-c", ROOT / "requirements/test.txt", "-r", ROOT / "pyproject.toml", "--extra", "pytest")  # fmt: skip
    (folder / "prng.def").write_text(PRNG_FORWARDER)
    call(program("ld"), "-m", "i386pep", "--shared", "-e", "0", folder / "prng.def",
         "-o", folder / "python/bcryptprimitives.dll")  # fmt: skip


def windows_path(path: Path) -> str:
    """Return the name under which Wine's programs see a file."""
    return "Z:" + str(path).replace("/", "\\")


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """Runs Windows Python with the given arguments in a directory, and returns its output."""
    wine = program("wine")
    folder = ensure_installed("windows", (ROOT / "requirements/test.txt",), install)
    prefix = tmp_path_factory.mktemp("wine")
    import_paths = (Path(__file__).with_name("wine"), folder / "packages", ROOT)
    environ = {
        "PATH": os.environ["PATH"],
        "HOME": str(prefix),
        "WINEPREFIX": str(prefix),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml=",  # Wine would offer to download them
        "WINEPATH": windows_path(folder / "python/Library/bin"),
        "PYTHONPATH": ";".join(map(windows_path, import_paths)),
        "PYTHONPYCACHEPREFIX": windows_path(folder / "bytecode"),
        "PYTEST_PLUGINS": "pyconsul_agent.pytest_plugin",
    }

    def run(directory, *arguments):
        done = subprocess.run(
            [wine, folder / "python/python.exe", *arguments], cwd=directory, env=environ, input="",
            capture_output=True, errors="replace", timeout=TIMEOUT_S,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    try:
        # Start Wine's services first and keep them running. They would otherwise inherit a test's pipes.
        for command in ([program("wineserver"), "-p"], [wine, "winecfg", "-v", "win10"]):
            subprocess.run(
                command,
                env=environ,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=TIMEOUT_S,
                check=True,
            )
        yield run
    finally:
        subprocess.run([program("wineserver"), "-k"], env=environ)  # ends only the programs of this prefix
        shutil.rmtree(prefix, ignore_errors=True)


@pytest.mark.parametrize("step", STEPS)
def test_smoke_step_passes(python, tmp_path, step):
    assert f"{step}: passed" in python(tmp_path, windows_path(Path(__file__).with_name("smoke.py")), step)
