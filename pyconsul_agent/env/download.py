"""Recognizes the download: a directory with pyconsul and its own Python (docs/internals/download.md)."""

from __future__ import annotations

import os

BUILD_FILE = "lib/build"
"""The file in a download that has its version and package revision."""
REFUSED_PACKAGE_FILE = "refused-package"
"""The package's script creates this file in each installed release if it could not move the agent to its own."""


def is_download(directory: str | os.PathLike[str]) -> bool:
    """Return whether a directory is a download, or a release that was copied from one."""
    return os.path.exists(os.path.join(directory, BUILD_FILE))


def python_option(directory: str | os.PathLike[str]) -> str:
    """Return the option with which the Python in this directory runs our programs.

    `-P` keeps the working directory out of the search path. A download also ignores PYTHONHOME and PYTHONPATH, which
    were set for another Python. It is one word, because the first line of a script can have only one.
    """
    return "-EP" if is_download(directory) else "-P"
