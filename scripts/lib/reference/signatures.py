"""Generates type stubs that declare each client operation in both its async and its blocking form.

mypy and pyright could derive both from `api/operations.py`. jedi, which many editors and IPython use, cannot.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import sys
import textwrap
from collections.abc import Iterator

from pyconsul_agent.api import client, operations

FOLDER = "pyconsul_agent/api/signatures"
HEAD = '''# Made by scripts/reference; do not edit.
# fmt: off
# ruff: noqa: D204, D209, E501, I001, UP043
"""The operations of the client in their {form} form, for editors."""

'''
GROUPS = {"kv": client.KV, **client._OPERATION_GROUPS}
WATCHES = ("watching", "following")


def stub(form: str) -> str:
    """Return the stub for `Awaited` or `Blocking`. Raises KeyError if two imported names collide."""
    homes = {form: operations.__name__, "AsyncGenerator" if form == "Awaited" else "Generator": "collections.abc"}
    lines = []
    for kind in (*GROUPS.values(), client.Calls):
        homes[kind.__name__] = kind.__module__
        docstring = textwrap.indent(f'"""{inspect.getdoc(kind)}"""', "    ")
        lines += ["", f"class {form}{kind.__name__}({kind.__name__}[{form}]):", docstring]
        if kind is client.Calls:
            lines += [f"    {name}: {form}{group.__name__}" for name, group in GROUPS.items()]
        for method in declared(kind):
            for name, home in names_in(method, kind.__module__):
                if homes.setdefault(name, home) != home:
                    raise KeyError(f"{name} is defined in both {home} and {homes[name]}")
            lines.append(textwrap.indent(spelled(method, form), "    "))
    imports = [
        f"from {home} import {', '.join(sorted(name for name in homes if homes[name] == home))}"
        for home in sorted(set(homes.values()))
    ]
    return HEAD.format(form=form.lower()) + "\n".join([*imports, *lines]) + "\n"


def declared(kind: type) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Collect a group's operations, with unwrapped return types and only their docstrings as bodies."""
    for method in ast.parse(inspect.getsource(kind)).body[0].body:
        if hasattr(getattr(kind, getattr(method, "name", ""), None), "_blocking"):
            method.body = method.body[:1]
            # Unwrap `Call[T]` or `Series[T]`; a procedure declares its result directly.
            if isinstance(method, ast.FunctionDef):
                method.returns = method.returns.slice
            yield method


def spelled(method: ast.FunctionDef | ast.AsyncFunctionDef, form: str) -> str:
    """Render one operation as a plain method."""
    keyword, result = "async def" if form == "Awaited" else "def", ast.unparse(method.returns)
    if ast.unparse(method.decorator_list[0]) in WATCHES:
        keyword = "def"
        result = f"AsyncGenerator[{result}, None]" if form == "Awaited" else f"Generator[{result}, None, None]"
    docstring = textwrap.indent(f'"""{ast.get_docstring(method)}"""', "    ")
    return f"{keyword} {method.name}({ast.unparse(method.args)}) -> {result}:\n{docstring}"


def names_in(method: ast.FunctionDef | ast.AsyncFunctionDef, module: str) -> Iterator[tuple[str, str]]:
    """Find the names used in a signature, and the module that each is imported from."""
    body = ast.parse(inspect.getsource(sys.modules[module])).body
    module_by_name = {
        alias.name: line.module for line in body if isinstance(line, ast.ImportFrom) for alias in line.names
    }
    for node in (*ast.walk(method.args), *ast.walk(method.returns)):
        if isinstance(node, ast.Name) and not hasattr(builtins, node.id):
            yield node.id, module_by_name.get(node.id, module)


def files() -> dict[str, str]:
    """Return the stubs, keyed by their path in the repository."""
    return {f"{FOLDER}/{form.lower()}.pyi": stub(form) for form in ("Awaited", "Blocking")}
