"""What `inspect` and editors show of an operation is what it takes and returns."""

import ast
import inspect
import typing
from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import pytest

from pyconsul_agent import Consul, Entry, LiveSettings, sync
from pyconsul_agent.api.operations import Group
from scripts.lib.reference import signatures

ROOT = Path(__file__).resolve().parents[3]
FORMS = {"Awaited": Consul, "Blocking": sync.Consul}


def operations_of(form):
    """Each bound operation of a client, by the name of its class in the stub and its own."""
    client = FORMS[form]("http://127.0.0.1:1")
    groups = [group for group in vars(client).values() if isinstance(group, Group)]
    classes = {type(group).__name__.removeprefix("Blocking"): group for group in groups} | {"Calls": client}
    return {
        (form + title, name): method
        for title, group in classes.items()
        for name, method in inspect.getmembers(group, inspect.ismethod)
        if any(hasattr(vars(kind).get(name), "_blocking") for kind in type(group).__mro__)
    }


def test_stubs_are_current():
    assert {path: (ROOT / path).read_text() for path in signatures.files()} == signatures.files()


@pytest.mark.parametrize("form", FORMS)
def test_stubs_match_runtime_signatures(form):
    classes = [node for node in ast.parse(signatures.stub(form)).body if isinstance(node, ast.ClassDef)]
    declared = {
        (kind.name, definition.name): definition
        for kind in classes
        for definition in kind.body
        if hasattr(definition, "returns")
    }
    operations = operations_of(form)
    assert declared.keys() == operations.keys() and len(operations) > 100
    for name, method in operations.items():
        result = eval(ast.unparse(declared[name].returns), {**globals(), **vars(inspect.getmodule(method))})
        assert typing.get_type_hints(method)["return"] == (type(None) if result is None else result), name
        assert inspect.iscoroutinefunction(method) == isinstance(declared[name], ast.AsyncFunctionDef), name
        assert "Call[" not in str(inspect.signature(method)), name


@pytest.mark.parametrize(("kind", "series"), [(Consul, AsyncGenerator), (sync.Consul, Generator)])
def test_read_returns_value_and_watch_returns_generator(kind, series):
    kv = kind("http://127.0.0.1:1").kv
    assert str(inspect.signature(kv.entry)) == "(key: 'str', **options: 'Unpack[ReadOptions]') -> 'Entry | None'"
    assert typing.get_origin(inspect.signature(kv.watch).return_annotation) is series
    assert typing.get_args(typing.get_type_hints(kv.watch)["return"])[0] == Entry | None


@pytest.mark.parametrize(
    ("method", "parameter"),
    [(LiveSettings.__init__, "model"), (sync.LiveSettings.wait_until, "condition"), (sync.Service.__init__, "wrapped")],
)
def test_hints_of_generic_classes_resolve_at_run_time(method, parameter):
    assert parameter in typing.get_type_hints(method)
