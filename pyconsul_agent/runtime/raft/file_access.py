"""Gives new files to those who may write an existing one. Everything here blocks, and raises OSError."""

from __future__ import annotations

import os
import stat

from pyconsul_agent.env.durable import set_mode
from pyconsul_agent.errors import StorageError, os_operation
from pyconsul_agent.primitives.record import Record

ROOT_UID = 0


def close_to_readers(directory: str) -> bool:
    """Shut out the other users who can only read a directory, and return whether there were any.

    Consul lets everyone read its snapshots, which hold the tokens and the CA's key. Its group keeps its access.
    """
    mode = stat.S_IMODE(os.stat(directory).st_mode)
    if not mode & stat.S_IRWXO or mode & stat.S_IWOTH:
        return False
    os.chmod(directory, mode & ~stat.S_IRWXO)
    return True


class FileAccess(Record):
    """The owner, group and mode for new files. Those who could only read the existing file get no access."""

    uid: int
    gid: int
    mode: int

    @staticmethod
    def like(path: str) -> FileAccess:
        """Return the access that `path` has. Raises StorageError if this user would shut that file's owner out."""
        status = os.stat(path)
        uid = status.st_uid if os.geteuid() == ROOT_UID else os.geteuid()
        if status.st_uid not in (uid, ROOT_UID):
            raise StorageError(f"{path} belongs to uid {status.st_uid}: run this as that user, or as root")
        mode = 0o600
        if status.st_mode & stat.S_IWGRP:
            mode |= 0o060
        if status.st_mode & stat.S_IWOTH:
            mode |= 0o006
        # Only root can give a file to any group. A group without access does not matter.
        keeps_group = os.geteuid() == ROOT_UID or mode & 0o066 == 0o060
        return FileAccess(uid, status.st_gid if keeps_group else -1, mode)

    def grant(self, path: str) -> None:
        """Apply this access to a new file or directory. A symbolic link in its place is an error."""
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
        try:
            with os_operation("chown", path):
                os.fchown(descriptor, self.uid, self.gid)
            search_bits = (self.mode & 0o444) >> 2 if stat.S_ISDIR(os.fstat(descriptor).st_mode) else 0
            set_mode(path, self.mode | search_bits, descriptor=descriptor, is_required=True)
        finally:
            os.close(descriptor)
