"""Keeps the compressed source of modules in memory, so that they can be imported after their files are replaced."""

from __future__ import annotations

import importlib.util
import sys
import zlib
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType


class _StoredLoader(SourceFileLoader):
    """A loader that reads its module's source when it is created."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._compressed_source = zlib.compress(self.get_data(path))

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the bytecode on disk if the file is unchanged, or else compile the stored source, which is slower."""
        source = zlib.decompress(self._compressed_source)
        with suppress(OSError, EOFError, SyntaxError, ValueError):  # the files are missing or partly written
            code = super().get_code(fullname)
            # Compare last: an installer could replace the file between an earlier comparison and the load.
            if self.get_data(self.path) == source:
                return code
        return self.source_to_code(source, self.path)


class _StoredFinder:
    """An entry of `sys.meta_path` that finds the stored modules."""

    def __init__(self) -> None:
        self.specs: dict[str, ModuleSpec] = {}

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return self.specs.get(name)


_FINDER = _StoredFinder()


def store_module(name: str) -> None:
    """Read a module's source now, and run it at its first import. Raises ImportError or OSError.

    Its parent packages are imported at once, and so is a module that has no source file.
    """
    if name in sys.modules or name in _FINDER.specs:
        return
    spec = importlib.util.find_spec(name)
    if spec is None or not isinstance(spec.loader, SourceFileLoader):
        importlib.import_module(name)
        return
    spec.loader = _StoredLoader(name, spec.loader.path)
    _FINDER.specs[name] = spec
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
