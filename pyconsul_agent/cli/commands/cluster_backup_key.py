"""`cluster rotate backup`: replaces the backup key with a new key pair whose private key only the operator has."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence

from pyconsul_agent.cli.archives import BACKUP_KEY_FILE_FLAG, read_backup_keys
from pyconsul_agent.cli.command import CONNECTION, Command, Context
from pyconsul_agent.cli.commands.cluster import DATA_DIR_FLAG, enrollment_request
from pyconsul_agent.cli.failures import Failure, check_max_arguments, fail_on_error, fail_on_os_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError
from pyconsul_agent.env.durable import create_file
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire import backup


def run_rotate_backup(context: Context, arguments: Sequence[str]) -> int:
    """Write a new key file, and only then send its public key to the servers."""
    check_max_arguments(arguments, 0)
    path = context.text("out")
    if not path:
        return context.usage_error("-out is required: specify a new file")
    if os.path.lexists(path):
        raise Failure(f"{path} already exists: specify a new file, and pass the old one with -backup-key-file")
    with (
        fail_on_os_error("Error reading -backup-key-file: "),
        fail_on_error("Error reading -backup-key-file", DecodeError),
    ):
        local_keys = read_backup_keys(context)
    with fail_on_error("Error", APIError):
        current = enrollment_request(context, "GET", "backup-key")
    new_key = secrets.token_bytes(backup.KEY_BYTES)
    keys = backup.merged_keys([new_key], map(bytes.fromhex, current["PrivateKeys"] or ()), local_keys)
    with fail_on_os_error("Error writing the new key, so nothing was changed: "):
        create_file(path, backup.encode_keys(keys))
    try:
        enrollment_request(context, "PUT", "backup-key", {"Subject": backup.public_key_of(new_key).hex()})
    except APIError as error:
        raise Failure(
            f"Error: {error}. The servers may already use the key in {path}: "
            f"run the command again with -backup-key-file {path} and another -out"
        ) from None
    context.print_line(
        f"Wrote {path}. The servers do not have this key, and new backups cannot be decrypted without it"
    )
    if current["PublicKey"] not in (backup.public_key_of(key).hex() for key in keys):
        context.print_line("Keep the previous key file too: earlier backups need it")
    return 0


ROTATE_BACKUP = Command(
    "consul cluster rotate backup [options]",
    "Replaces the backup key. The new private key is written only to the -out file, together with the earlier keys "
    "that the servers or -backup-key-file have. The servers receive only the public key.",
    run_rotate_backup,
    (
        BACKUP_KEY_FILE_FLAG,
        DATA_DIR_FLAG,
        Flag("out", "string", "Path of the new key file. The file must not already exist.", shown="path"),
    ),
    shared_flags=(CONNECTION,),
)
