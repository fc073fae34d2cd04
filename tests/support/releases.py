"""The releases that clusters are upgraded from, and what has changed since the last one."""

from __future__ import annotations

import functools
import subprocess
import tarfile
from pathlib import Path

from tests.support import programs
from tests.support.processes import ROOT

RELEASES = {"0.13.0": "253b54b6e"}
"""The commit of each release that may share a cluster with this one. Add a release when the next one's work starts."""
PREVIOUS_RELEASE = list(RELEASES)[-1]


def unpack_release(version: str, folder: Path) -> Path:
    """Return a new directory with the released package. Raises Missing in a clone without that commit."""
    programs.call("git", "archive", "-o", folder / "released.tar", RELEASES[version], "pyconsul_agent", cwd=ROOT)
    with tarfile.open(folder / "released.tar") as tar:
        tar.extractall(folder / "released", filter="data")
    return folder / "released"


def has_changed(path: str) -> bool:
    """Return whether a file differs from the previous release. Without that commit, every file counts as changed."""
    changed_paths = _changed_paths()
    return changed_paths is None or path in changed_paths


@functools.cache
def _changed_paths() -> frozenset[str] | None:
    command = ["git", "diff", "--name-only", RELEASES[PREVIOUS_RELEASE], "--"]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    except FileNotFoundError, subprocess.CalledProcessError:  # no git, an unpacked archive, or a shallow clone
        return None
    return frozenset(done.stdout.splitlines())
