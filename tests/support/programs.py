"""Where the real programs are that we are tested against."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests.support.downloads import run_download

CONSULS = {"1.10.11": "CONSUL_110", "1.16.4": "CONSUL_116"}
"""The variables that name the binaries of the long tier."""
DOWNLOAD_TIMEOUT_S = 900


class Missing(Exception):
    """There is no such program here; the text says why."""


def cache() -> Path:
    """Where downloads are kept. It can be removed at any time."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyconsul"


def call(*command: str | Path, cwd: Path | None = None) -> str:
    """What a step of an installation prints. Raises Missing with its last words."""
    try:
        done = run_download(command, cwd=cwd, timeout=DOWNLOAD_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Missing(str(error)) from error
    if done.returncode:
        raise Missing(f"{' '.join(map(str, command[:4]))}: {(done.stderr or done.stdout).strip()[-600:]}")
    return done.stdout.strip()


def installed(name: str, pins: tuple[Path, ...], install: Callable[[Path], None]) -> Path:
    """The folder with what `pins` ask for, made by `install` when it is not there. Raises Missing."""
    text = f"{sys.version_info[:2]}".encode() + b"".join(path.read_bytes() for path in pins)
    folder = cache() / "installed" / f"{name}-{hashlib.sha256(text).hexdigest()[:16]}"
    stamp = folder / "complete"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with (folder.parent / f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # scenarios run side by side, and some share a client
        if not stamp.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            install(folder)
            stamp.touch()
    return folder


def debian11(package: str, path: str) -> str:
    """A program of a package of Debian 11, which is unpacked but not installed. Raises Missing."""
    return call(Path(__file__).with_name("debian11"), package, path, cache() / f"debian11-{package}")


def real_consul() -> str:
    """The path of a real Consul: $CONSUL, or else Debian 11's 1.8.7. Raises Missing."""
    return program(os.environ["CONSUL"]) if os.environ.get("CONSUL") else debian11("consul", "usr/bin/consul")


def program(name: str) -> str:
    """The path of an installed program. Raises Missing."""
    path = shutil.which(name)
    if path is None:
        raise Missing(f"no `{name}` on this machine")
    return path
