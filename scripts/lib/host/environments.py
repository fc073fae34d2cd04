"""Builds virtual environments from lock files, and rebuilds them when a lock file changes."""

from __future__ import annotations

import fcntl
import hashlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from scripts.lib.host.downloads import run_download

STAMP = "pyconsul-stamp"
"""The file in an environment that records what it was built from and lists its files."""


class NoEnvironment(Exception):
    """The environment cannot be created. The message gives the reason."""


def environment(folder: Path, lock: Path, *, stamp: str = STAMP, quiet: bool = False) -> str:
    """Ensure that the environment in `folder` has exactly the packages in `lock`, and return its interpreter.

    A symlink to another checkout's environment is used unchanged, because it is shared. Raises NoEnvironment.
    """
    interpreter, done = folder / "bin" / "python", folder / stamp
    if folder.is_symlink():
        if not interpreter.exists():
            raise NoEnvironment(f"{folder} is a link to no virtual environment; remove it")
        return str(interpreter)
    expected_fingerprint = fingerprint(lock)
    if _is_complete(done, expected_fingerprint):
        return str(interpreter)
    if not quiet:
        print(f"making {folder} from {lock.parent.name}/{lock.name}", flush=True)
    try:
        with folder.with_name(f"{folder.name}.lock").open("w") as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)  # another run may be building the environment
            if not _is_complete(done, expected_fingerprint):
                if folder.exists() and not ((folder / "pyvenv.cfg").exists() or done.exists()):
                    raise NoEnvironment(f"{folder} exists but is no virtual environment; remove it")
                done.unlink(missing_ok=True)
                _run([sys.executable, "-m", "venv", "--clear", str(folder)])
                _run([str(interpreter), "-m", "pip", "install", *PIP, "-r", str(lock)])
                files = [path for path in folder.rglob("*") if "__pycache__" not in path.parts]
                done.write_text("\n".join([expected_fingerprint, *(str(path.relative_to(folder)) for path in files)]))
    except OSError as error:
        raise NoEnvironment(f"cannot make {folder}: {error}") from error
    return str(interpreter)


RETRIES = "10" if os.environ.get("CI") == "true" else "4"
"""pip's retry count.

With exponential backoff, ten retries take four minutes, too long for a developer who is offline.
"""
PIP = ("-q", "--disable-pip-version-check", "--retries", RETRIES, "--require-hashes")


def _is_complete(stamp: Path, wanted: str) -> bool:
    """Return whether the stamp's environment was built from `wanted` and still has all its files."""
    if not (stamp.exists() and (stamp.parent / "bin" / "python").exists()):
        return False
    made_of, *files = stamp.read_text().split("\n")
    return made_of == wanted and all(os.path.exists(f"{stamp.parent}/{file}") for file in files)


def fingerprint(*files: Path) -> str:
    """Return a fingerprint of the interpreter's version and the given files."""
    version = f"{sys.version_info[:2]}"
    return hashlib.sha256(version.encode() + b"".join(file.read_bytes() for file in files)).hexdigest()


def _run(command: Sequence[str]) -> None:
    done = run_download(command)
    if done.returncode:
        raise NoEnvironment(f"{' '.join(command[:5])}: {(done.stderr or done.stdout).strip()[-600:]}")
