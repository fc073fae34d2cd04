"""Runs the indented commands of a guide verbatim, and compares their output with what the guide shows."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from conformance.stack.machines import Machine
from conformance.tutorials import has_lines
from tests.support.processes import ROOT

FENCED_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
PROMPTED_COMMAND = re.compile(r"^    \$ (.*)\n((?:    (?!\$ ).*\n|\n(?=    [^$]))*)", re.MULTILINE)
LISTED_COMMAND = re.compile(r"^    (pyconsul .*?)(?:   +.*)?$", re.MULTILINE)
"""Matches a command without a prompt or output, which an explanation may follow."""
VARYING = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|\d+(?:[.:-]\d+)*")


class Transcript:
    """The commands in docs/guides/NAME.md, run on `machine` with `token`. Numbers and IDs in the output may differ."""

    def __init__(self, name: str, machine: Machine, token: str) -> None:
        self.text = (ROOT / "docs" / "guides" / f"{name}.md").read_text()
        prose = FENCED_BLOCK.sub("", self.text)
        self._machine, self._token = machine, token
        self._outputs = dict.fromkeys(LISTED_COMMAND.findall(prose), "") | dict(PROMPTED_COMMAND.findall(prose))
        self.left = set(self._outputs)
        """The commands that have not run yet."""

    def run(self, end: str, fill: Mapping[str, str] | None = None, *, code: int = 0, stop_after_s: float = 0) -> str:
        """Run the command that ends with `end`, and return its output. `fill` replaces the guide's example values."""
        (command,) = (command for command in self._outputs if command.endswith(end))
        self.left.discard(command)
        expected = self._outputs[command]
        for example, value in (fill or {}).items():
            command, expected = command.replace(example, value), expected.replace(example, value)
        if stop_after_s:
            command, code = f"timeout {stop_after_s} {command}", 124
        script = f"CONSUL_HTTP_TOKEN={self._token} bash -c {shlex.quote(command)} 2>&1 && echo 0 || echo $?"
        output, _, status = self._machine.run(script).rstrip("\n").rpartition("\n")
        assert status == str(code), (command, status, output)
        assert has_lines(output, VARYING.sub("...", expected).strip()), (command, output)
        return output


@contextmanager
def complete_transcript(name: str, machine: Machine, token: str) -> Iterator[Transcript]:
    """Yield a transcript, and assert on exit that all its commands were run."""
    transcript = Transcript(name, machine, token)
    yield transcript
    assert not transcript.left, f"the test leaves out a part of {name}.md"
