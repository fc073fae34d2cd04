"""Locates or installs the third-party programs that pyconsul is tested against."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from scripts.lib.host.downloads import cache, run_download

CONSULS = {"1.10.11": "CONSUL_110", "1.16.4": "CONSUL_116"}
"""The environment variables that point to the Consul binaries for the long test tier."""
DOWNLOAD_TIMEOUT_S = 900
BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The first takes half the processor time of the others."""


class Missing(Exception):
    """A required program is not available. The message gives the reason."""


def call(*command: str | Path, cwd: Path | None = None) -> str:
    """Run an installation step and return its output. On failure, raise Missing with the end of the output."""
    try:
        done = run_download(command, cwd=cwd, timeout=DOWNLOAD_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Missing(str(error)) from error
    if done.returncode:
        raise Missing(f"{' '.join(map(str, command[:4]))}: {(done.stderr or done.stdout).strip()[-600:]}")
    return done.stdout.strip()


def ensure_installed(name: str, pins: tuple[Path, ...], install: Callable[[Path], None]) -> Path:
    """Return the cache directory for `pins`, running `install` first if necessary. Raises Missing."""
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
    """Unpack a Debian 11 package without installing it, and return the path of a program in it. Raises Missing."""
    return call(Path(__file__).with_name("debian11"), package, path, cache() / f"debian11-{package}")


def real_consul() -> str:
    """Return the path of a Consul binary: $CONSUL, or else Debian 11's 1.8.7. Raises Missing."""
    return program(os.environ["CONSUL"]) if os.environ.get("CONSUL") else debian11("consul", "usr/bin/consul")


def program(name: str) -> str:
    """Return the path of an installed program. Raises Missing."""
    path = shutil.which(name)
    if path is None:
        raise Missing(f"no `{name}` on this machine")
    return path


def find_chromium() -> str:
    """Return the path of the browser that $CHROMIUM names, or of any Chromium. Raises Missing."""
    for name in [os.environ["CHROMIUM"]] if "CHROMIUM" in os.environ else BROWSERS:
        if path := shutil.which(name):
            return path
    raise Missing("no Chromium on this machine")
