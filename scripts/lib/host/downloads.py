"""Runs commands that download from a registry, and retries them if the download fails."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from scripts.lib.host.network import online

NO_DOWNLOAD = re.compile(
    r"Could not find a version|No matching distribution|Read timed out|(?:Failed|Unable) to fetch|Couldn't download"
    r"|Temporary failure (?:in name resolution|resolving)|npm (?:ERR!|error) (?:network|code E(?:[45]\d\d|[A-Z_]+))"
    r"|Could not transfer artifact|go: download go[\d.]+.*:|: (?:reading|Get|read) .*/@v/"
    r"|HTTP error 5\d\d|Max retries exceeded|Connection broken|Download error|Failed to download"
)
"""Matches the errors that pip, apt, debootstrap, npm, Maven, micromamba and Go print for an unreachable registry."""
PAUSES_S = (3.0, 15.0)
"""The pauses before the second and third attempts."""


def cache() -> Path:
    """Return the download cache directory, which can be deleted at any time."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyconsul"


def run_download(command: Sequence[str | Path], **options: Any) -> subprocess.CompletedProcess[str]:
    """Call `subprocess.run` and capture the output as text. Retry only if a download failed."""
    pauses = list(PAUSES_S)
    while True:
        with online():
            done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, **options)
        if not (done.returncode and pauses and NO_DOWNLOAD.search(done.stdout + done.stderr)):
            return done
        print(f"{Path(command[0]).name} could not download, and tries again", file=sys.stderr, flush=True)
        time.sleep(pauses.pop(0))
