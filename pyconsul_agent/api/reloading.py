"""`Reloaded`: a token or a TLS context that is loaded again when its files change."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, TypeVar

from pyconsul_agent.errors import ConfigError

T = TypeVar("T")

FILE_BYTES_MAX = 4 * 1024 * 1024
"""Only this much of a file is compared."""


class Reloaded(Generic[T]):
    """The last good value that `load` has made of the files that some environment variables name.

    Threads share it without a lock: at worst two of them load the same files.
    """

    def __init__(self, load: Callable[[Mapping[str, str]], T], variables: Mapping[str, str], value: T) -> None:
        """`value` is what the files contain now. Their paths are absolute, because a daemon may change directory."""
        self._load = load
        self._variables = variables
        self.first = self._value = value
        self._version: object = None
        self.paths = tuple(path for path in variables.values() if os.path.isabs(path))

    def current(self) -> T:
        """Return the value, after loading the files if they have changed.

        A file that is missing or unusable is logged, and the previous value stays: a rotation may be half done, with
        a new certificate next to the old key.
        """
        version = _version(self.paths)
        if version != self._version:
            try:
                self._value = self._load(self._variables)
            except ConfigError as error:
                from pyconsul_agent.api.log import LOG  # commands do without `logging`

                LOG.warning("cannot reload the credentials for Consul, so the previous ones stay in use: %s", error)
            self._version = version
        return self._value


def can_reload(path: str) -> bool:
    """Return whether the path can be read more than once, which a pipe cannot."""
    return os.path.isfile(path) or os.path.isdir(path)


def _version(paths: Sequence[str]) -> list[object]:
    """Return something that changes with the files. Timestamps are too coarse for a file that is rewritten at once."""
    found: list[object] = []
    for path in paths:
        try:
            if os.path.isdir(path):
                found.append(_listing(path))
            else:
                with open(path, "rb", buffering=0) as file:
                    found.append(file.read(min(os.fstat(file.fileno()).st_size, FILE_BYTES_MAX)))
        except OSError as error:
            found.append(error.errno)
    return found


def _listing(directory: str) -> dict[str, tuple[int, int, int]]:
    found = {}
    for inside, _, names in os.walk(directory):
        for path in (os.path.join(inside, name) for name in names):
            if os.path.exists(path):
                status = os.stat(path)
                found[path] = (status.st_ino, status.st_size, status.st_ctime_ns)
    return found
