"""Installs client libraries from their registries into a cache, pinned by version and hash.

Each directory is named after a fingerprint of its requirements, so changing the pins creates a new one. The cache can
be deleted at any time.
"""

from __future__ import annotations

import os
import re
import shutil
import threading
from pathlib import Path

from scripts.lib.host.downloads import run_download
from scripts.lib.host.environments import NoEnvironment, environment
from tests.support.programs import Missing, call, ensure_installed, program

HERE = Path(__file__).resolve().parent
INSTALL_TIMEOUT_S = 900
SHORT_LIVED_JVM = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
_GO_BUILD = threading.Lock()
"""Serializes Go builds. Concurrent builds would each compile the standard library."""


def python_client(name: str) -> str:
    """Install requirements-NAME.txt in a virtual environment and return its interpreter. Raises Missing."""
    pins = HERE / f"requirements-{name}.txt"

    def install(folder: Path) -> None:
        environment(folder / "venv", pins, quiet=True)

    try:
        return str(ensure_installed(name, (pins,), install) / "venv" / "bin" / "python")
    except NoEnvironment as error:
        raise Missing(str(error)) from error


def node_client() -> Path:
    """Return a directory with the `node_modules` that package-lock.json pins. Raises Missing."""
    program("node")
    npm = program("npm")
    pins = (HERE / "package.json", HERE / "package-lock.json")

    def install(folder: Path) -> None:
        for path in pins:
            shutil.copy(path, folder)
        call(npm, "ci", "--ignore-scripts", "--no-audit", "--no-fund", cwd=folder)

    return ensure_installed("npm-consul", pins, install)


def conda_programs(name: str) -> Path:
    """Return a prefix with the conda-forge package versions listed in conda-NAME.txt. Raises Missing."""
    pins = HERE / f"conda-{name}.txt"

    def install(folder: Path) -> None:
        conda_options = ("--override-channels", "-c", "conda-forge", "-p", str(folder / "prefix"))
        call(program("micromamba"), "create", "-qy", *conda_options, *pins.read_text().split())

    return ensure_installed(name, (pins,), install) / "prefix"


def _list_files(source: Path) -> tuple[Path, ...]:
    return tuple(sorted(path for path in source.rglob("*") if path.is_file()))


def _build(folder: Path, variables: dict[str, str], *command: str) -> None:
    """Run a build. Raises RuntimeError instead of Missing, as a compile error in our code must not skip the test."""
    done = run_download(command, cwd=folder, env=os.environ | variables, timeout=INSTALL_TIMEOUT_S)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {(done.stdout + done.stderr).strip()[-1200:]}")


def go_program(name: str, package: str = ".") -> str:
    """Build the Go program in directory NAME, or a tool that its go.mod pins. Raises Missing.

    Go 1.21 or later fetches the toolchain that go.mod names.
    """
    source = HERE / name

    def install(folder: Path) -> None:
        go = program("go")
        if not call(go, "env", "GOTOOLCHAIN"):
            raise Missing(f"{go} is older than Go 1.21")
        (version,) = re.findall(r"^go (\S+)", (source / "go.mod").read_text(), re.MULTILINE)
        variables = {"GOTOOLCHAIN": f"go{version}", "CGO_ENABLED": "0"}
        with _GO_BUILD:
            _build(
                source, variables, go, "build", "-buildvcs=false", "-ldflags=-s", "-o", str(folder / "program"), package
            )

    return str(ensure_installed(name, _list_files(source), install) / "program")


def java_class_path(name: str) -> str:
    """Build the Maven project in directory NAME and return its class path. Raises Missing."""

    def install(folder: Path) -> None:
        program("javac")
        shutil.copytree(HERE / name, folder, dirs_exist_ok=True)
        variables = {"MAVEN_OPTS": " ".join((*SHORT_LIVED_JVM, os.environ.get("MAVEN_OPTS", "")))}
        _build(folder, variables, program("mvn"), "-B", "-q", "-U", "compile", "dependency:copy-dependencies")

    target = ensure_installed(name, _list_files(HERE / name), install) / "target"
    return f"{target}/classes:{target}/dependency/*"
