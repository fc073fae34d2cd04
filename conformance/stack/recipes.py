"""Runs a page of the manual verbatim on test machines."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from conformance.tutorials import BLOCK
from tests.support.processes import ROOT


class Terminal(Protocol):
    """A place where a reader writes files and runs commands."""

    run_dir: str
    """A directory for the state of the reader's shell."""

    def run(self, script: str) -> str: ...
    def write(self, name: str, text: str) -> None: ...


def _filled(text: str, fill: Mapping[str, str] | None) -> str:
    for placeholder, value in (fill or {}).items():
        assert placeholder in text, f"no {placeholder} in {text}"
        text = text.replace(placeholder, value)
    return text


class Recipe:
    """The steps in docs/guides/NAME.md.

    An `sh` block contains commands, and a block that follows "`FILE`:" contains that file. As in an open terminal, a
    machine keeps its variables, functions and umask between blocks. `sections` restricts the recipe to the parts under
    those second-level headings.
    """

    def __init__(self, name: str, *sections: str) -> None:
        text = (ROOT / "docs" / "guides" / f"{name}.md").read_text()
        if sections:
            parts = {part.partition("\n")[0]: part for part in text.split("\n## ")}
            text = "\n".join(parts[section] for section in sections)
        blocks = list(BLOCK.finditer(text))
        self._terminal = f"terminal-{Path(name).name}"
        self._scripts = [block["text"] for block in blocks if block["kind"] == "sh"]
        self._files = {block["file"]: block["text"] for block in blocks if block["file"] and block["kind"] != "sh"}
        self.left = [*self._scripts, *self._files]
        """The commands that have not run yet, and the files that are not written."""

    def write(self, name: str, *machines: Terminal, fill: Mapping[str, str] | None = None) -> None:
        """Write one of the page's files to the given machines. `fill` replaces its placeholders."""
        for machine in machines:
            machine.write(name, _filled(self._files[name], fill))
        self._note(name)

    def run(self, words: str, machine: Terminal, fill: Mapping[str, str] | None = None) -> str:
        """Run the block that contains `words` and return its output.

        `fill` replaces its placeholders. Raises ValueError.
        """
        matches = [script for script in self._scripts if words in script]
        assert len(matches) == 1, f"{len(matches)} blocks have `{words}`"
        script = _filled(matches[0], fill)
        state_file = f"{machine.run_dir}/{self._terminal}"
        output = machine.run(
            f"[ ! -e {state_file} ] || . {state_file}\n{script}{{ export -p; declare -f; umask -p; }} > {state_file}"
        )
        self._note(matches[0])
        return output

    def _note(self, done: str) -> None:
        self.left = [part for part in self.left if part != done]


@contextmanager
def complete_recipe(name: str, *sections: str) -> Iterator[Recipe]:
    """Yield a recipe, and assert on exit that all its commands were run and all its files were written."""
    recipe = Recipe(name, *sections)
    yield recipe
    assert recipe.left == [], f"the test leaves out a part of {name}.md"
