"""The modules of `conformance` import each other in one direction only."""

import ast
import graphlib
from pathlib import Path

import pytest

from tests.support.processes import ROOT


def imported_names(path: Path, root: Path) -> set[str]:
    """Return every name in a file's imports that may be a module, also inside functions and `if TYPE_CHECKING`."""
    package = path.relative_to(root).parent.parts
    names = set()
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join(filter(None, [*parents, node.module]))
            names.add(module)
            names.update(f"{module}.{alias.name}" for alias in node.names)
    return names


def import_cycle(package: Path) -> list[str]:
    """Return the modules of one import cycle in a package, or an empty list if it has none."""
    graph = {}
    for path in package.rglob("*.py"):
        module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        graph[module] = imported_names(path, package.parent) - {module}
    assert graph, f"{package} has no modules"
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return []


@pytest.mark.gate
def test_conformance_has_no_import_cycle():
    assert import_cycle(ROOT / "conformance") == []


@pytest.mark.parametrize(
    "statement",
    ["import suite.a", "from suite import a", "from .a import A", "if TYPE_CHECKING:\n    from suite.a import A"],
)
def test_cycle_is_detected_for_each_import_form(statement, tmp_path):
    package = tmp_path / "suite"
    package.mkdir()
    (package / "a.py").write_text("from suite.b import B")
    (package / "b.py").write_text(statement)
    assert set(import_cycle(package)) == {"suite.a", "suite.b"}
