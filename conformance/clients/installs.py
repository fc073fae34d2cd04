"""Client libraries from their registries, pinned by version and hash, in folders of a cache.

A folder is named after the fingerprint of what is asked for, so a change of the pins makes a new one. The cache can be
removed at any time.
"""

from __future__ import annotations

import os
import re
import shutil
import threading
from pathlib import Path

from tests.support.downloads import run_download
from tests.support.environments import NoEnvironment, environment
from tests.support.programs import Missing, call, installed, program

HERE = Path(__file__).resolve().parent
INSTALL_TIMEOUT_S = 900
SHORT_LIVED_JVM = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
_GO_BUILD = threading.Lock()
"""Builds at the same time would each compile the standard library."""


def python_client(name: str) -> str:
    """The interpreter of a virtual environment with what requirements-NAME.txt pins. Raises Missing."""
    pins = HERE / f"requirements-{name}.txt"

    def install(folder: Path) -> None:
        environment(folder / "venv", pins, quiet=True)

    try:
        return str(installed(name, (pins,), install) / "venv" / "bin" / "python")
    except NoEnvironment as error:
        raise Missing(str(error)) from error


def node_client() -> Path:
    """A folder with `node_modules` as package-lock.json pins them. Raises Missing."""
    program("node")
    npm = program("npm")
    pins = (HERE / "package.json", HERE / "package-lock.json")

    def install(folder: Path) -> None:
        for path in pins:
            shutil.copy(path, folder)
        call(npm, "ci", "--ignore-scripts", "--no-audit", "--no-fund", cwd=folder)

    return installed("npm-consul", pins, install)


def conda_programs(name: str) -> Path:
    """A prefix with the packages of conda-forge that conda-NAME.txt pins by version. Raises Missing."""
    pins = HERE / f"conda-{name}.txt"

    def install(folder: Path) -> None:
        where = ("--override-channels", "-c", "conda-forge", "-p", str(folder / "prefix"))
        call(program("micromamba"), "create", "-qy", *where, *pins.read_text().split())

    return installed(name, (pins,), install) / "prefix"


def _files(source: Path) -> tuple[Path, ...]:
    return tuple(sorted(path for path in source.rglob("*") if path.is_file()))


def _build(folder: Path, variables: dict[str, str], *command: str) -> None:
    """Raises RuntimeError, not Missing: a program of ours that does not compile is no reason to skip."""
    done = run_download(command, cwd=folder, env=os.environ | variables, timeout=INSTALL_TIMEOUT_S)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {(done.stdout + done.stderr).strip()[-1200:]}")


def go_program(name: str, package: str = ".") -> str:
    """The program in the folder NAME, or a tool that its go.mod pins. Raises Missing.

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

    return str(installed(name, _files(source), install) / "program")


def java_class_path(name: str) -> str:
    """The class path of the Maven project in the folder NAME. Raises Missing."""

    def install(folder: Path) -> None:
        program("javac")
        shutil.copytree(HERE / name, folder, dirs_exist_ok=True)
        variables = {"MAVEN_OPTS": " ".join((*SHORT_LIVED_JVM, os.environ.get("MAVEN_OPTS", "")))}
        _build(folder, variables, program("mvn"), "-B", "-q", "-U", "compile", "dependency:copy-dependencies")

    target = installed(name, _files(HERE / name), install) / "target"
    return f"{target}/classes:{target}/dependency/*"
