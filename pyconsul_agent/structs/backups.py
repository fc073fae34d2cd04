"""The encryption key for an enrolled cluster's backups, and the RPCs that read and replace it."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.enrollment import OperatorRequest
from pyconsul_agent.structs.methods import Method


class BackupKey(GoStruct):
    """The key that servers use to encrypt backups.

    Keys are hex-encoded. The record with the highest `version` is current.
    """

    cluster: str = wire("Cluster", default="")
    version: int = wire("Version", default=0)
    public_key: str = wire("PublicKey", default="")
    private_keys: tuple[str, ...] = wire("PrivateKeys", default=(), secret=True)
    """The lines of `backup.key`. Empty once the operator has taken the private key off the servers."""


BACKUP_KEY = Method("Enrollment.BackupKey", OperatorRequest, BackupKey)
SET_BACKUP_KEY = Method("Enrollment.SetBackupKey", OperatorRequest, BackupKey, write=True)
