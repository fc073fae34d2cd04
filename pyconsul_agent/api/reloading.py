"""`ReloadingValue`: a token or a TLS context that is loaded again when its files change."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence

from pyconsul_agent.errors import ConfigError
lazy from pyconsul_agent.api.log import LOG

FILE_BYTES_MAX = 4 * 1024 * 1024
"""The maximum number of bytes of a file that are compared to detect a change."""


class ReloadingValue[T]:
    """The last valid value loaded from files whose paths come from environment variables.

    Threads share this object without a lock. At worst, two of them load the same files.
    """

    def __init__(self, load: Callable[[Mapping[str, str]], T], variables: Mapping[str, str], value: T) -> None:
        """Start with `value`, the files' current content. Paths must be absolute, as a daemon may change directory."""
        self._load = load
        self._variables = variables
        self.first = self._value = value
        self._files_fingerprint: object = None
        self.paths = tuple(path for path in variables.values() if os.path.isabs(path))

    def current(self) -> T:
        """Return the value, reloading the files first if they have changed.

        If a file is missing or invalid, log a warning and keep the previous value. This can happen partway through a
        rotation, when the certificate is new but the key is still old.
        """
        version = _files_fingerprint(self.paths)
        if version != self._files_fingerprint:
            try:
                self._value = self._load(self._variables)
            except ConfigError as error:
                LOG.warning("cannot reload the credentials for Consul, so the previous ones stay in use: %s", error)
            self._files_fingerprint = version
        return self._value


def can_reload(path: str) -> bool:
    """Return whether the path can be read more than once, which a pipe cannot."""
    return os.path.isfile(path) or os.path.isdir(path)


def _files_fingerprint(paths: Sequence[str]) -> list[object]:
    """Return a value that changes whenever the files do. Timestamps are too coarse to detect a quick rewrite."""
    fingerprint: list[object] = []
    for path in paths:
        try:
            if os.path.isdir(path):
                fingerprint.append(_list_directory(path))
            else:
                with open(path, "rb", buffering=0) as file:
                    fingerprint.append(file.read(min(os.fstat(file.fileno()).st_size, FILE_BYTES_MAX)))
        except OSError as error:
            fingerprint.append(error.errno)
    return fingerprint


def _list_directory(directory: str) -> dict[str, tuple[int, int, int]]:
    stats_by_path = {}
    for subdirectory, _, names in os.walk(directory):
        for path in (os.path.join(subdirectory, name) for name in names):
            if os.path.exists(path):
                status = os.stat(path)
                stats_by_path[path] = (status.st_ino, status.st_size, status.st_ctime_ns)
    return stats_by_path
