"""A page of docs/recipes, followed word for word: its files are written and its commands run, in the page's order."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.support.processes import ROOT

BLOCK = re.compile(r"(?:`(?P<file>[\w.-]+)`:\n\n)?^```(?P<kind>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL)
COMMANDS_TIMEOUT_S = 120


class Recipe:
    """A block after "`NAME`:" is that file; one of the kind `sh` has commands."""

    def __init__(self, name: str, folder: Path, environ: Mapping[str, str]) -> None:
        self._folder, self._environ = folder, environ
        self.scripts = []
        """The blocks of commands that have not run yet."""
        for block in BLOCK.finditer((ROOT / "docs" / "recipes" / f"{name}.md").read_text()):
            if block["kind"] == "sh":
                self.scripts.append(block["text"])
            else:
                (folder / block["file"]).write_text(block["text"])

    def run_next(self) -> str:
        """What the next commands print. Raises ValueError if one fails; they are then still the next."""
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", self.scripts[0]],
            cwd=self._folder, env=self._environ, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=COMMANDS_TIMEOUT_S,
        )  # fmt: skip
        if done.returncode:
            raise ValueError(f"{self.scripts[0].splitlines()[0]} ...: {(done.stdout + done.stderr)[-600:]}")
        del self.scripts[0]
        return done.stdout
