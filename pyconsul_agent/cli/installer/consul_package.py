"""Keeps Consul's program for the way back, and keeps its package from harming a switched machine.

Removing HashiCorp's package stops and disables the unit, and a purge deletes its user. With dpkg, an empty package that
depends on it makes that fail, and a diversion makes an upgrade write the program under another name. dnf and yum have
a list of protected packages. An RPM upgrade replaces the launcher, but not the one that the unit mounts.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import launcher, systemd

DIVERTED_SUFFIX = ".dpkg-pyconsul"
GUARD = "pyconsul-keeps-consul"
GUARD_CONTROL = """\
Package: {guard}
Version: 1
Architecture: all
Maintainer: pyconsul
Depends: {package}
Important: yes
Protected: yes
Description: pyconsul runs in the unit of the package {package}
 Removing that package would stop the agent. See "Moving from Consul" in pyconsul's manual.
"""
PROTECTED_DIRS = (Path("/etc/dnf/protected.d"), Path("/etc/yum/protected.d"))


def keep_program(machine: switched.Machine) -> None:
    """Give Consul's program a second name, and guard its package. It can be repeated. Raises Failure and OSError."""
    if not os.path.lexists(machine.kept_program) and not launcher.LAUNCHER.exists():
        os.link(machine.program, machine.kept_program, follow_symlinks=False)
    _guard_package(machine.program)


def _guard_package(program: str) -> None:
    """Guard the package that owns this program, if there is one. It can be repeated. Raises Failure and OSError."""
    if package := _debian_package(program):
        if program not in _diverted_paths():
            _divert("--add", program)
        _install_guard(package)
    elif package := _query("rpm", "--query", "--file", "--queryformat=%{NAME}", program):
        for directory in filter(Path.is_dir, PROTECTED_DIRS):
            switched.write_file(directory / f"{GUARD}.conf", f"{package}\n")


def find_program(machine: switched.Machine) -> Path | None:
    """Return the program for the way back: that of the package's latest upgrade, or else the kept one."""
    return next(filter(Path.exists, (Path(machine.program + DIVERTED_SUFFIX), machine.kept_program)), None)


def release_package() -> None:
    """Let the package be removed again. Raises Failure and OSError."""
    if _guard_status():
        # Only newer versions of dpkg know the specific option, --force-remove-protected.
        systemd.run_program("dpkg", "--force-all", "--purge", GUARD)
    for directory in PROTECTED_DIRS:
        (directory / f"{GUARD}.conf").unlink(missing_ok=True)


def put_program_back(machine: switched.Machine) -> None:
    """Give Consul's program its path back. It can be repeated. Raises Failure and OSError."""
    if program := find_program(machine):
        if program != machine.kept_program:
            machine.kept_program.unlink(missing_ok=True)
        program.replace(machine.program)
        program.unlink(missing_ok=True)  # renaming does nothing if both names are one file
        switched.sync_directories(program.parent)
    if machine.program in _diverted_paths():
        _end_diversion(machine.program)


def _diverted_paths() -> list[str]:
    """Return the paths that a switch has diverted."""
    words = _query("dpkg-divert", "--list", f"*{DIVERTED_SUFFIX}").split()
    return [word.removesuffix(DIVERTED_SUFFIX) for word in words if word.endswith(DIVERTED_SUFFIX)]


def _end_diversion(path: str) -> None:
    """Let dpkg manage a path again, and keep the file that is there. Raises Failure and OSError."""
    _divert("--remove", path)
    Path(path + DIVERTED_SUFFIX).unlink(missing_ok=True)


def _debian_package(path: str) -> str:
    lines = _query("dpkg-query", "--search", path).splitlines()
    owners = (line.removesuffix(f": {path}") for line in lines)
    return next((owner.partition(":")[0] for owner in owners if " " not in owner), "")  # others describe diversions


def _guard_status() -> str:
    return _query("dpkg-query", "--show", "--showformat=${db:Status-Status}", GUARD).replace("not-installed", "")


def _install_guard(package: str) -> None:
    if _guard_status() == "installed":
        return
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "guard").mkdir()
        Path(folder, "guard").chmod(0o755)  # it becomes the package's entry for /
        switched.write_file(Path(folder, "guard/DEBIAN/control"), GUARD_CONTROL.format(guard=GUARD, package=package))
        systemd.run_program("dpkg-deb", "--build", f"{folder}/guard", f"{folder}/guard.deb")
        systemd.run_program("dpkg", "--install", f"{folder}/guard.deb")


def _query(*command: str) -> str:
    """Return the output of a package manager's query, or "" if there is no such manager or no match."""
    if not shutil.which(command[0]):
        return ""
    try:
        return systemd.run_program(*command)
    except Failure:
        return ""


def _divert(action: str, path: str) -> None:
    systemd.run_program("dpkg-divert", "--local", "--no-rename", "--divert", path + DIVERTED_SUFFIX, action, path)
