"""`cluster machines` and `cluster retire`: list the enrolled machines, and decommission one."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, Command, Context
from pyconsul_agent.cli.commands.cluster import (
    DATA_DIR_FLAG,
    enrollment_request,
    format_short_duration,
    format_utc,
    note_lost_journal,
)
from pyconsul_agent.cli.failures import check_max_arguments, fail_on_error
from pyconsul_agent.cli.http_api import APIError
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.structs.enrollment import HTTPS

RETRY_S = 0.5
FAILURE_DETECTION_WAIT_S = 60.0
"""How long `retire` waits for gossip to notice that a machine has crashed."""


def run_machines(context: Context, arguments: Sequence[str]) -> int:
    """List every enrolled machine."""
    check_max_arguments(arguments, 0)
    as_json = context.wants_json()
    with fail_on_error("Error", APIError):
        machines = [_machine_json(row) for row in enrollment_request(context, "GET", "machines")["Machines"]]
    if as_json:
        context.print_json(machines)
    else:
        context.print_line(_table(machines))
    return 0


def _machine_json(machine: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a machine to its `-format=json` representation. Unknown or inapplicable fields are None."""
    status = "alive" if machine["Alive"] else "absent"
    return {
        "Name": machine["Name"],
        "Role": machine["Role"],
        "Status": None if machine["Role"] == HTTPS else status,
        "Release": machine.get("Release"),
        "LastContact": format_utc(machine["LastContact"]) if machine.get("LastContact") else None,
        "JoinToken": machine.get("JoinToken"),
        "Ephemeral": bool(machine.get("RetireAfter")),
        "RetireAfter": format_short_duration(machine["RetireAfter"]) if machine.get("RetireAfter") else None,
    }


def _table(machines: Sequence[Mapping[str, Any]]) -> str:
    rows = [["Name", "Role", "Status", "Release", "Last contact", "Join token"]]
    for machine in machines:
        last_contact = "now" if machine["Status"] == "alive" else machine["LastContact"]
        if machine["Ephemeral"]:
            token = f"{machine['JoinToken']} (ephemeral, {machine['RetireAfter']})"
        else:
            token = machine["JoinToken"]
        cells = (machine["Name"], machine["Role"], machine["Status"], machine["Release"], last_contact, token)
        rows.append([cell or "-" for cell in cells])
    return columnize(rows)


def run_retire(context: Context, arguments: Sequence[str]) -> int:
    """Retire each named machine, continuing with the rest if one cannot be retired."""
    if not arguments:
        return context.usage_error("Specify at least one machine name")
    exit_code = 0
    for name in dict.fromkeys(arguments):
        try:
            machine = _retire(context, name)
        except APIError as error:
            exit_code = context.print_error(f"Error: cannot retire {name}: {error}")
        else:
            context.print_line(f"Retired {machine['Name']}" if machine["Role"] else f"{name} is already retired")
            if machine["Role"] == "server":
                note_lost_journal(context, machine["Name"])
    return exit_code


def _retire(context: Context, name: str) -> Any:
    """Ask the leader to retire a machine, retrying until it knows whether the machine is down. Raises APIError."""
    deadline = time.monotonic() + FAILURE_DETECTION_WAIT_S
    has_printed_notice = False
    while True:
        try:
            return enrollment_request(context, "POST", "retirement", {"Subject": name})
        except APIError as error:
            if not has_code(error, ErrorCode.LIVENESS_UNKNOWN) or time.monotonic() > deadline:
                raise
        if not has_printed_notice:
            context.err.write(f"{name} is not responding. Waiting until gossip reports it as failed.\n")
            has_printed_notice = True
        time.sleep(RETRY_S)


MACHINES = Command(
    "consul cluster machines [options]",
    "Lists every enrolled machine, including offline machines and holders of credentials issued by `cluster "
    "credentials`.",
    run_machines,
    (DATA_DIR_FLAG, FORMAT_FLAG),
    shared_flags=(CONNECTION,),
)
RETIRE = Command(
    "consul cluster retire [options] NAME...",
    "Retires machines that are permanently gone and whose disks are known to be gone too. Their keys and tokens stop "
    "working, and their names can be reused. Join tokens, the CA and admin.token are not affected. A running machine "
    "cannot be retired. For a stolen machine, use `cluster remove`.",
    run_retire,
    (DATA_DIR_FLAG,),
    shared_flags=(CONNECTION,),
    flags_follow=True,
)
