"""Moves damaged or diverged raft files out of the way, so that their server can get the log again from its peers.

Nothing is deleted: `salvage` can still read the good part of a damaged log. The steps are ordered so that a crash
cannot make a server mistake a partial log for a complete one:

1. A marker file is made durable. It names the target directory and the last term that the server is known to have had.
2. The log and the snapshots move into that directory.
3. The storage creates an empty log that records the loss, and then removes the marker.

Every start that finds the marker continues with step 2. All functions block, and raise OSError.
"""

from __future__ import annotations

import os

from pyconsul_agent.env.durable import fsync, sync_directory
from pyconsul_agent.errors import StorageError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.raft import DAMAGED_PREFIX, DIVERGED_PREFIX

MARKER_FILE = "setting-aside"
DIRECTORIES_MAX = 3
"""The maximum number of damaged logs to set aside.

A disk that corrupts this many logs needs an operator's attention, and the copies must not fill it up.
"""


class Move(Record):
    """The contents of the marker file."""

    directory: str
    term: int


def begin_move(raft_directory: str, term: int, prefix: str = DAMAGED_PREFIX) -> Move:
    """Choose the target directory and write the marker. Raises StorageError if there are too many already."""
    names = (f"{prefix}{number}" for number in range(1, DIRECTORIES_MAX + 1))
    unused_name = next((name for name in names if not os.path.exists(os.path.join(raft_directory, name))), None)
    if unused_name is None:
        raise StorageError(
            f"raft storage: the log is {prefix.rstrip('-')} again, after {DIRECTORIES_MAX} were set aside: check the "
            "disk, then "
            f"remove {os.path.join(raft_directory, prefix)}* and restart the agent"
        )
    marker_path = os.path.join(raft_directory, MARKER_FILE)
    with open(f"{marker_path}.tmp", "w") as file:
        file.write(f"{unused_name} {term}\n")
        file.flush()
        fsync(file.fileno())
    os.rename(f"{marker_path}.tmp", marker_path)
    sync_directory(raft_directory)
    return Move(unused_name, term)


def unfinished_move(raft_directory: str) -> Move | None:
    """Return the move that the marker describes, or None without a marker."""
    marker_path = os.path.join(raft_directory, MARKER_FILE)
    if not os.path.exists(marker_path):
        return None
    with open(marker_path, errors="replace") as file:
        directory, _, term = file.read().strip().partition(" ")
    number = directory.removeprefix(DAMAGED_PREFIX).removeprefix(DIVERGED_PREFIX)
    if not (number.isdecimal() and term.isdecimal()):
        raise StorageError(
            f"raft storage: {marker_path} is unreadable: move {raft_directory} away and restart the agent"
        )
    return Move(directory, int(term))


def move_files(raft_directory: str, move: Move, names: tuple[str, ...]) -> None:
    """Move the named files and directories into the target directory.

    If a crash interrupted the creation of the new log, its files are deleted instead.
    """
    target = os.path.join(raft_directory, move.directory)
    complete_marker_path = os.path.join(target, "complete")
    os.makedirs(target, mode=0o700, exist_ok=True)
    for name in names:
        path = os.path.join(raft_directory, name)
        if os.path.exists(path) and not os.path.exists(complete_marker_path):
            os.rename(path, os.path.join(target, name))
        elif os.path.isfile(path):
            os.remove(path)
    sync_directory(target)
    sync_directory(raft_directory)
    os.close(os.open(complete_marker_path, os.O_CREAT | os.O_WRONLY, 0o600))
    sync_directory(target)


def finish_move(raft_directory: str) -> None:
    """Remove the marker."""
    os.remove(os.path.join(raft_directory, MARKER_FILE))
    sync_directory(raft_directory)
