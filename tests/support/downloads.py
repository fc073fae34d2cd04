"""Commands that download: a registry that fails once is asked again."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.network import online

NO_DOWNLOAD = re.compile(
    r"Could not find a version|No matching distribution|Read timed out|(?:Failed|Unable) to fetch|Couldn't download"
    r"|Temporary failure (?:in name resolution|resolving)|npm (?:ERR!|error) (?:network|code E(?:[45]\d\d|[A-Z_]+))"
    r"|Could not transfer artifact|go: download go[\d.]+.*:|: (?:reading|Get|read) .*/@v/"
    r"|HTTP error 5\d\d|Max retries exceeded|Connection broken|Download error|Failed to download"
)
"""What pip, apt, debootstrap, npm, Maven, micromamba and Go say when a registry did not answer."""
PAUSES_S = (3.0, 15.0)
"""Before the second and the third attempt."""


def run_download(command: Sequence[str | Path], **options: Any) -> subprocess.CompletedProcess[str]:
    """`subprocess.run` with the output kept as text. Only a failed download is repeated, no other failure."""
    pauses = list(PAUSES_S)
    while True:
        with online():
            done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, **options)
        if not (done.returncode and pauses and NO_DOWNLOAD.search(done.stdout + done.stderr)):
            return done
        print(f"{Path(command[0]).name} could not download, and tries again", file=sys.stderr, flush=True)
        time.sleep(pauses.pop(0))
