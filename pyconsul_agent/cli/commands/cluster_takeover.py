"""`cluster takeover`: lets a restored or recovered cluster take over the machines of the earlier one."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from pyconsul_agent.cli.command import CONNECTION, Command, Context
from pyconsul_agent.cli.commands.cluster import DATA_DIR_FLAG, enrollment_request
from pyconsul_agent.cli.failures import check_max_arguments, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.wire.go.gotypes import parse_duration

POLL_S = 0.5
PROPAGATION_WAIT_S = 2.0
"""How long to wait for already connected machines to report the new generation of the cluster's trust record."""


def run(context: Context, arguments: Sequence[str]) -> int:
    """Declare the earlier servers lost, wait for the clients, and list the machines that have not returned."""
    check_max_arguments(arguments, 0)
    with fail_on_error("Error", APIError):
        enrollment_request(context, "POST", "takeover")
        context.print_line("The previous servers are now considered lost. Waiting for the surviving machines to join.")
        context.out.flush()
        time.sleep(PROPAGATION_WAIT_S)
        progress = enrollment_request(context, "GET", "machines")
        deadline = time.monotonic() + seconds(parse_duration(context.text("wait")))
        while _absent_machines(progress, "client") and time.monotonic() < deadline:
            time.sleep(POLL_S)
            progress = enrollment_request(context, "GET", "machines")
    if clients := _absent_machines(progress, "client"):
        context.print_line(f"Clients that have not returned yet: {', '.join(clients)}")
        context.print_line(
            "Start them, or read their logs. A client that followed a CA rotation, restore or recovery after the "
            "backup cannot return: stop it, run `cluster retire` for it, and enroll it again with an empty data "
            "directory. Alternatively, start over with `-init -restore` and a later backup."
        )
    else:
        context.print_line("No client is known to be missing. Run `troubleshoot` to confirm.")
    if servers := _absent_machines(progress, "server"):
        context.print_line(
            f"Servers that have not returned: {', '.join(servers)}. "
            "Run `cluster retire` for those whose disks are gone, and `cluster remove` for the others."
        )
    return 0


def _absent_machines(progress: Any, role: str) -> list[str]:
    """Return the machines with this role that have not reported the cluster's current trust record."""
    machines = [machine for machine in progress["Machines"] if machine["Role"] == role]
    return [machine["Name"] for machine in machines if not machine["Current"]]


TAKEOVER = Command(
    "consul cluster takeover [options]",
    "Declares the servers from before `-restore` or `operator recover` lost, so that the surviving machines join this "
    "cluster. Run it only when you know that those servers are down, and not just unreachable. A machine that still "
    "has a leader stays in its current cluster.",
    run,
    (DATA_DIR_FLAG, Flag("wait", "duration", "How long to wait for the clients to rejoin.", "1m")),
    shared_flags=(CONNECTION,),
)
