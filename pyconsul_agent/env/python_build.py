"""Finds the modules that this build of Python lacks.

Python's build leaves out a module if the headers of its library are missing, and still succeeds.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence

LIBRARY_BY_MODULE = {"_ctypes": "libffi", "_sqlite3": "SQLite", "_ssl": "OpenSSL", "zlib": "zlib"}
"""The optional modules that an agent uses, and the library that each is built with."""
SERVER_MODULE = "_sqlite3"
"""The module of the Raft log, which a client does not need."""


def incomplete_python_problem(*, is_server: bool) -> str | None:
    """Return why this Python cannot run a server, or a client, or None if it can."""
    missing = [name for name in LIBRARY_BY_MODULE if (is_server or name != SERVER_MODULE) and not can_import(name)]
    return incomplete_python_message(missing) if missing else None


def incomplete_python_message(modules: Sequence[str]) -> str:
    """Return the sentence that names these keys of `LIBRARY_BY_MODULE`, and says what to do."""
    names = ", ".join(name.removeprefix("_") for name in modules)
    libraries = ", ".join(LIBRARY_BY_MODULE[name] for name in modules)
    return (
        f"the Python at {sys.executable} is incomplete, because it cannot import {names}: use a complete Python "
        f"(docs/learn/install.md), or build it again with the development files of {libraries}"
    )


def can_import(name: str) -> bool:
    """Return whether a module loads. Its file may exist although its shared library has been removed."""
    try:
        importlib.import_module(name)
    except ImportError:
        return False
    return True
