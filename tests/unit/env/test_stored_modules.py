"""A stored module is imported as it was when it was stored."""

import importlib
import py_compile
import sys

import pytest

from pyconsul_agent.env.daemon import stored_modules
from pyconsul_agent.env.daemon.stored_modules import store_module

NAME = "stored_example"


@pytest.fixture
def source_path(tmp_path, monkeypatch):
    """The file of a module that has been compiled and stored."""
    path = tmp_path / f"{NAME}.py"
    path.write_text("RELEASE = 'old'")
    py_compile.compile(str(path))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(stored_modules._FINDER, "specs", {})
    store_module(NAME)
    yield path
    sys.modules.pop(NAME, None)


def test_storing_a_module_does_not_run_it(source_path):
    assert NAME not in sys.modules


def test_an_unchanged_module_is_not_compiled_again(source_path, monkeypatch):
    monkeypatch.setattr(stored_modules._StoredLoader, "source_to_code", None)
    assert importlib.import_module(NAME).RELEASE == "old"


def test_a_removed_module_is_imported(source_path):
    source_path.unlink()
    assert importlib.import_module(NAME).RELEASE == "old"


@pytest.mark.parametrize("new_source", ["RELEASE = 'newer'", "RELEASE = 'ne", "", "\0\0"])
def test_a_replaced_module_keeps_its_code_even_if_it_is_stored_again(source_path, new_source):
    source_path.write_text(new_source)
    store_module(NAME)
    assert importlib.import_module(NAME).RELEASE == "old"


def test_a_missing_module_cannot_be_stored():
    with pytest.raises(ModuleNotFoundError):
        store_module("pyconsul_agent.missing")
