"""Puts CONSUL_LOCAL_CONFIG into the configuration directory, for agents that the entry point does not start itself.

The official image overwrites `local.json`. Here, that name is a link to a hidden file, so that the entry point can tell
its own copy from the user's files, which it never replaces.
"""

from __future__ import annotations

import os
import shutil

HIDDEN_DIR = ".pyconsul-local"
HIDDEN_FILE = f"{HIDDEN_DIR}/config"
"""The agent ignores a subdirectory, but would warn of a file without an extension."""
LINK_NAMES = ("local.json", "local_env.json", "local.hcl", "local_env.hcl")
"""The second name of each format is used if the user has a file with the first name. The agent reads it afterwards."""


def extension_for(text: str) -> str:
    """Return the file name extension for a configuration's format."""
    return "json" if text.lstrip().startswith("{") else "hcl"


def is_copy(path: str) -> bool:
    """Return whether `write_copy` created this file."""
    return os.path.islink(path) and os.readlink(path) == HIDDEN_FILE


def has_copy(directory: str) -> bool:
    """Return whether a directory has the files of `write_copy`."""
    return os.path.exists(os.path.join(directory, HIDDEN_FILE))


def write_copy(directory: str, text: str) -> None:
    """Add the configuration to a directory, in place of an earlier copy. Raises OSError."""
    remove_copy(directory)
    hidden_dir = os.path.join(directory, HIDDEN_DIR)
    os.mkdir(hidden_dir)
    os.chmod(hidden_dir, 0o755)  # noqa: S103 - the container's script may start the agent as any user
    with open(os.path.join(directory, HIDDEN_FILE), "x", encoding="utf-8") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(text)
    extension = extension_for(text)
    link = os.path.join(directory, f"local.{extension}")
    if os.path.lexists(link):
        link = os.path.join(directory, f"local_env.{extension}")
    os.symlink(HIDDEN_FILE, link)


def remove_copy(directory: str) -> None:
    """Remove the files of `write_copy`, if there are any. Raises OSError."""
    for name in LINK_NAMES:
        link = os.path.join(directory, name)
        if is_copy(link):
            os.unlink(link)
    hidden_dir = os.path.join(directory, HIDDEN_DIR)
    if os.path.lexists(hidden_dir):  # on a read-only mount, even removing a missing file fails
        shutil.rmtree(hidden_dir)
