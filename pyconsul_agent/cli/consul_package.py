"""Keeps dpkg from deleting the files of HashiCorp's package, which a switched machine still uses.

They are the configuration, the `consul` command that scripts call, and the unit for the way back. A diversion makes
dpkg install and remove each of them under another name, and leave the file itself alone.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from pyconsul_agent.cli import systemd
from pyconsul_agent.cli.failures import Failure

PACKAGE = "consul"
USER = "consul"
DIVERTED_SUFFIX = ".dpkg-pyconsul"


def protect_files() -> None:
    """Divert the package's files, if dpkg has installed it. It can be repeated. Raises Failure."""
    diverted_paths = _diverted_paths()
    for path in _package_files():
        if path not in diverted_paths:
            _divert("--add", path)


def release_files() -> None:
    """Undo `protect_files`. Raises Failure and OSError."""
    for path in _diverted_paths():
        _divert("--remove", path)
        Path(path + DIVERTED_SUFFIX).unlink(missing_ok=True)


def _package_files() -> list[str]:
    if not shutil.which("dpkg-query"):
        return []
    try:
        lines = systemd.run_program("dpkg-query", "--listfiles", PACKAGE).splitlines()
    except Failure:  # the package is not installed
        return []
    return [line for line in lines if os.path.isfile(line) and not line.startswith("/usr/share/")]


def _diverted_paths() -> list[str]:
    if not shutil.which("dpkg-divert"):
        return []
    words = systemd.run_program("dpkg-divert", "--list", f"*{DIVERTED_SUFFIX}").split()
    return [word.removesuffix(DIVERTED_SUFFIX) for word in words if word.endswith(DIVERTED_SUFFIX)]


def _divert(action: str, path: str) -> None:
    systemd.run_program("dpkg-divert", "--local", "--no-rename", "--divert", path + DIVERTED_SUFFIX, action, path)
