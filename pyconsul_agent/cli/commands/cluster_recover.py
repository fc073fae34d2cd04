"""`cluster recover`: brings back a cluster that cannot elect a leader."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.commands.recover import (
    UNDONE_REMOVALS_NOTICE,
    ask_confirmation,
    become_directory_owner,
    describe_extent,
    warnings_log,
)
from pyconsul_agent.cli.failures import Failure, check_max_arguments, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.recovery_token import DEFAULT_DATA_DIRS
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.config.known_address import stored_address
from pyconsul_agent.config.options import IDENTITY_FILE, Ports
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.ops.cluster.recovery import stopped_server
from pyconsul_agent.ops.cluster.recovery.operation import RESTORE_ADVICE, RecoveryOperation
from pyconsul_agent.ops.cluster.recovery.plan import Plan
from pyconsul_agent.ops.cluster.recovery.states import ClusterState
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.enrollment import CLIENT, MachineProgress
from pyconsul_agent.structs.recovery import ServerReport
from pyconsul_agent.wire.go.gotypes import parse_duration


def run(context: Context, arguments: Sequence[str]) -> int:
    """Show the plan, ask for confirmation, and carry it out. Return 0 once a write has committed."""
    check_max_arguments(arguments, 0)
    data_dir = _data_dir(context)
    env = context.make_env()
    assert isinstance(env, Env)

    async def recover() -> None:
        try:
            await _recover(context, env, data_dir)
        finally:
            await env.blocking.close()

    with fail_on_error("Error", ConsulError, OSError), become_directory_owner(data_dir):
        asyncio.run(recover())
    return 0


def _data_dir(context: Context) -> str:
    """Return the data directory of this machine's server. Raises Failure."""
    flag_dir = context.text("data-dir")
    candidates = (flag_dir,) if flag_dir else DEFAULT_DATA_DIRS
    for directory in candidates:
        if os.path.exists(os.path.join(directory, IDENTITY_FILE)):
            return directory.rstrip("/") or "/"
    raise Failure(
        f"Error: cannot read an enrolled server's data in {', '.join(candidates)}. Run this as root on a server, or "
        f"use -data-dir. For a cluster that was not created with -init, use `operator recover`. {RESTORE_ADVICE}"
    )


def _own_address(env: Env, data_dir: str) -> str:
    address = stored_address(env.files, data_dir)
    return endpoint(address.ip if address else "127.0.0.1", Ports().server)


async def _recover(context: Context, env: Env, data_dir: str) -> None:
    operation = RecoveryOperation(env, data_dir, context.text("server-addr") or _own_address(env, data_dir))
    server_report = await stopped_server.report(env, data_dir, operation.identity, warnings_log(context, env))
    plan = await operation.survey(server_report)
    if plan.state is ClusterState.HAS_LEADER:
        raise Failure(
            f"The cluster has a leader according to {plan.server.name}, so nothing was changed. "
            "Run `troubleshoot` for other problems"
        )
    _show_servers(context, plan)
    _show_plan(context, plan)
    if context.on("dry-run"):
        context.print_line("This was a dry run. Nothing was changed.")
        return
    if not context.on("yes") and not ask_confirmation(context):
        raise Failure("Nothing was changed")
    if plan.state is ClusterState.RECOVERABLE:
        # The operator may have taken minutes to answer, and a server with more data may have returned since.
        new_plan = await operation.survey(server_report)
        if (new_plan.state, new_plan.server.id, new_plan.source) != (plan.state, plan.server.id, plan.source):
            raise Failure("The servers have changed since the plan was made, so nothing was changed. Run this again")
        if plan.server.is_stopped:
            stopped_server.request_recovery(env, data_dir, {plan.server.id: plan.server.address})
            context.print_line(f"Start the agent on {plan.server.name} now. This command waits for it.")
        else:
            await operation.begin(plan)
            context.print_line(f"Restarting {plan.server.name} as the only voter.")
        context.out.flush()
    await operation.confirm(plan)
    context.print_line(f"{plan.server.name} is the leader, and has committed a write. Waiting for the other machines.")
    context.out.flush()
    absent_machines = await operation.wait_for_machines(plan, seconds(parse_duration(context.text("wait"))))
    _show_absent(context, plan, absent_machines)


def _show_servers(context: Context, plan: Plan) -> None:
    rows = [["Server", "Address", "State", "Log up to", "Newest backup"]]
    rows += [
        [
            report.name,
            report.address or "-",
            _describe_state(report),
            describe_extent(report.log),
            describe_extent(report.backup),
        ]
        for report in plan.reports
    ]
    rows += [["-", address, "not reached", "-", "-"] for address in plan.missing]
    context.print_line(columnize(rows) + "\n")
    for address, reason in plan.missing.items():
        context.print_line(f"{address} was not reached: {reason}")
        context.print_line(_retirement_hint(plan, address))
    for report in plan.reports:
        if report.backup_problem:
            context.print_line(f"A backup on {report.name} was not compared: {report.backup_problem}")
        if report.is_stopped:
            context.print_line(f"The backups on {report.name} were not compared, because its agent is not running.")


def _retirement_hint(plan: Plan, address: str) -> str:
    """Say what is known about a missing server. Even a voter may have been retired by one of the lost writes."""
    hint = "It may be a server that you have retired"
    copies = [copy for report in plan.reports for copy in (report.log, report.backup)]
    if copies_with_voter := [copy for copy in copies if any(voter.address == address for voter in copy.voters)]:
        newest_copy = max(copies_with_voter, key=lambda copy: copy.position)
        return f"It was a voter at {describe_extent(newest_copy)}. {hint} since then."
    if any(report.log.voters for report in plan.reports):
        return f"No readable log has that address as a voter. {hint}."
    return f"{hint}."


def _describe_state(report: ServerReport) -> str:
    if report.has_leader:
        return "has a leader"
    log = "intact log" if report.is_complete else "damaged log" if report.reached else "no log"
    return f"stopped, {log}" if report.is_stopped else log


def _show_plan(context: Context, plan: Plan) -> None:
    """Print what will happen and what will be lost. Raises Failure if a recovery is needless or impossible."""
    name = plan.server.name
    if plan.state is ClusterState.NO_DATA:
        raise Failure(f"No reachable server has a usable log or backup, so nothing was changed. {RESTORE_ADVICE}")
    if plan.state is ClusterState.CAN_ELECT:
        raise Failure(
            "Enough servers have intact logs to elect a leader without any loss, so nothing was changed. Start those "
            "that are stopped. If there is still no leader, `troubleshoot` shows why"
        )
    if plan.state is ClusterState.UNCONFIRMED:
        context.print_line(f"Plan: {name} was restored or recovered. Declare the earlier servers lost.")
        context.print_line("Lost: all writes that only the earlier servers have.")
    else:
        context.print_line(f"Plan: continue from {plan.source.path} on {name}, which becomes the only voter.")
        context.print_line(f"Kept: all writes up to {describe_extent(plan.source)}.")
        context.print_line(_describe_loss(plan))
    if plan.source.is_backup:
        context.print_line(
            "Any -before-restore backups were not compared, because they hold data that a restore replaced. They may "
            "be newer: look for them on each server, and check them with `backup verify FILE`."
        )
    if plan.may_lose_writes:
        context.print_line(UNDONE_REMOVALS_NOTICE)
    context.print_line(f"The other servers set their data aside and join {name}, and so do the clients.")
    context.print_line("The cluster gets a new CA. Join tokens and the files from `cluster credentials` stop working.")
    if plan.missing:
        context.print_line(
            "Servers that were not reached may have later writes. Continue only if they are permanently lost, and "
            "not just stopped or cut off."
        )


def _describe_loss(plan: Plan) -> str:
    if plan.is_latest:
        return "Lost: no write that a reachable server is known to have had."
    if not plan.lost_entries:
        return f"Lost: all writes after {describe_extent(plan.source)}. Their number is unknown."
    entries = "entry" if plan.lost_entries == 1 else "entries"
    return f"Lost: all later writes, at least {plan.lost_entries} log {entries}."


def _show_absent(context: Context, plan: Plan, absent_machines: Sequence[MachineProgress] | None) -> None:
    if absent_machines is None:
        context.print_line("The leader did not list the machines. Run `cluster machines` to see which have returned.")
        return
    if clients := [machine.name for machine in absent_machines if machine.role == CLIENT]:
        context.print_line(
            f"Clients that have not returned yet: {', '.join(clients)}. `troubleshoot` shows what to do."
        )
    if servers := [machine.name for machine in absent_machines if machine.role != CLIENT]:
        context.print_line(
            f"Servers that have not returned: {', '.join(servers)}. Run `cluster retire` for those whose disks are "
            "gone and `cluster remove` for the others, then add new servers."
        )
    if not absent_machines:
        context.print_line("All machines have returned.")
    if plan.may_lose_writes:
        context.print_line("Machines whose enrollment is among the lost writes are not counted: check them yourself.")


RECOVER = Command(
    "consul cluster recover [options]",
    "Recovers a cluster that cannot elect a leader. Run it on any server, and leave the agents running. It compares "
    "the logs and backups of all reachable servers, shows what would be lost, and asks for confirmation. It then "
    "continues from the best copy and brings the other machines back. It refuses a cluster that has a leader, and is "
    "safe to repeat.",
    run,
    (
        Flag(
            "data-dir",
            "string",
            f"This server's data directory. By default, the command tries {', '.join(DEFAULT_DATA_DIRS)}.",
            shown="path",
        ),
        Flag("dry-run", "bool", "Show the plan without changing anything."),
        Flag("server-addr", "string", "This server's IP:port, if its server port is not 8300.", shown="address"),
        Flag("wait", "duration", "How long to wait for the other machines to rejoin.", "1m"),
        Flag("yes", "bool", "Do not ask for confirmation."),
    ),
)
