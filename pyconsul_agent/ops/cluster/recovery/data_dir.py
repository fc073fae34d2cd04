"""Resets a data directory after an unfinished restore, or before a surviving server joins a restored cluster."""

from __future__ import annotations

from pyconsul_agent.config.enrolled import RESTORE_FILE, stored_identity
from pyconsul_agent.config.options import IDENTITY_FILE, PRE_RESTORE_DIR_PREFIX
from pyconsul_agent.env.base import Files
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import KEY_FILE
from pyconsul_agent.structs.enrollment import Identity

NEXT_IDENTITY_FILE = "enrollment.next"
"""The file that contains the identity for a surviving server's next start."""


def clear_unfinished(files: Files, data_dir: str) -> None:
    """Remove the leftovers of an unfinished restore. Raises OSError."""
    if files.exists(f"{data_dir}/{RESTORE_FILE}"):
        if files.exists(f"{data_dir}/raft"):
            files.remove_tree(f"{data_dir}/raft")
        if files.exists(f"{data_dir}/node-id"):
            files.remove(f"{data_dir}/node-id")
        files.sync_dir(data_dir)
        files.remove(f"{data_dir}/{RESTORE_FILE}")


def set_aside(files: Files, data_dir: str) -> str:
    """Reset a surviving server to the identity in NEXT_IDENTITY_FILE. Return its old data directory. Raises OSError."""
    identity = stored_identity(files, data_dir) or Identity()
    directory = f"{data_dir}/{PRE_RESTORE_DIR_PREFIX}{identity.grant.trust.generation}"
    files.make_dirs(directory)
    for name in (IDENTITY_FILE, KEY_FILE, "node-id"):
        if files.exists(f"{data_dir}/{name}"):
            files.write_atomic(f"{directory}/{name}", files.read(f"{data_dir}/{name}"))
    files.sync_dir(data_dir)
    if files.exists(f"{data_dir}/raft"):
        files.rename(f"{data_dir}/raft", f"{directory}/raft")
    # This server was itself restored, and must stop contacting other machines.
    if files.exists(f"{data_dir}/{RESTORE_FILE}"):
        files.remove(f"{data_dir}/{RESTORE_FILE}")
    files.sync_dir(directory)
    files.sync_dir(data_dir)
    files.rename(f"{data_dir}/{NEXT_IDENTITY_FILE}", f"{data_dir}/{IDENTITY_FILE}")
    files.sync_dir(data_dir)
    return directory
