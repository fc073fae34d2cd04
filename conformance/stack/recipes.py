"""Runs a page of the manual verbatim on test machines."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from conformance.stack.machines import Machine
from conformance.tutorials import BLOCK
from tests.support.processes import ROOT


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
        self._terminal = f"/run/terminal-{Path(name).name}"
        self._scripts = [block["text"] for block in blocks if block["kind"] == "sh"]
        self._files = {block["file"]: block["text"] for block in blocks if block["file"] and block["kind"] != "sh"}
        self.left = [*self._scripts, *self._files]
        """The commands that have not run yet, and the files that are not written."""

    def write(self, name: str, *machines: Machine) -> None:
        """Write one of the page's files to the given machines."""
        for machine in machines:
            machine.write(name, self._files[name])
        self._note(name)

    def run(self, words: str, machine: Machine, fill: Mapping[str, str] | None = None) -> str:
        """Run the block that contains `words` and return its output.

        `fill` replaces its placeholders. Raises ValueError.
        """
        matches = [script for script in self._scripts if words in script]
        assert len(matches) == 1, f"{len(matches)} blocks have `{words}`"
        script = matches[0]
        for placeholder, value in (fill or {}).items():
            assert placeholder in script, f"no {placeholder} in {script}"
            script = script.replace(placeholder, value)
        state_file = self._terminal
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
