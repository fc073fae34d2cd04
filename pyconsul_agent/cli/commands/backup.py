"""`backup verify`: checks that a cluster can be restored from a backup, without starting or contacting anything."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from pyconsul_agent.cli.archives import BACKUP_KEY_FILE_FLAG, read_backup_keys
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.failures import Failure, check_max_arguments, fail_on_error, fail_on_os_error
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.ops.cluster.recovery.saved_cluster import SavedState
from pyconsul_agent.structs.enrollment import SERVER
from pyconsul_agent.structs.snapshot import SHARED_KEY_NAME


def run_verify(context: Context, arguments: Sequence[str]) -> int:
    """Decrypt a backup and load its state as `-init -restore` does, then summarize it."""
    check_max_arguments(arguments, 1)
    if not arguments:
        raise Failure("Missing FILE argument")
    path = arguments[0]
    env = context.make_env()
    assert isinstance(env, Env)
    with (
        fail_on_os_error("Error reading -backup-key-file: "),
        fail_on_error("Error reading -backup-key-file", DecodeError),
    ):
        keys = read_backup_keys(context)
    with fail_on_os_error(f"Error reading {path}: "), fail_on_error(f"Error: {path} cannot be restored", DecodeError):
        saved = SavedState(env.files, path, keys)
    saved_time = "unknown"
    if saved.saved_ms:
        saved_time = f"{datetime.fromtimestamp(saved.saved_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    rows = [["Saved", saved_time], ["Index", str(saved.meta.index)]]
    if (trust := saved.trust_if_enrolled) is not None:
        servers = sum(machine.role == SERVER for machine in saved.machines.values())
        rows += [
            ["Datacenter", trust.datacenter],
            ["Servers", str(servers)],
            ["Other machines", str(len(saved.machines) - servers)],
        ]
    rows += [[name, str(count)] for name, count in saved.counts.items()]
    context.print_line(columnize(rows))
    if saved.lacks_connect_ca:
        return context.print_error(
            f"Error: {path} cannot be restored completely: its Connect CA is encrypted, and {SHARED_KEY_NAME} is not "
            "next to the file"
        )
    method = " with `snapshot restore`. Its cluster is not enrolled" if trust is None else ""
    context.print_line(f"\n{path} can be restored{method}.")
    return 0


VERIFY = Command(
    "consul backup verify [options] FILE",
    "Checks that a cluster can be restored from a backup or snapshot. It decrypts the file and loads its "
    "whole state into memory, as a restore does. It contacts no agent and writes nothing, so it is safe anywhere.",
    run_verify,
    (BACKUP_KEY_FILE_FLAG,),
)
