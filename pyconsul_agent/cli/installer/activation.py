"""Moves the service to another release: validates, waits for a safe moment, restarts, and undoes a failed start."""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.app.preflight import check_options
from pyconsul_agent.capabilities import OLDEST_RELEASE, parse_version
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import agent
from pyconsul_agent.cli.commands.troubleshoot import Outcome
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import UsageError, parse
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.installer import (
    agent_process,
    consul_unit,
    in_unit,
    launcher,
    releases,
    service,
    systemd,
    turns,
)
from pyconsul_agent.cli.installer.final_report import operator_client, report
from pyconsul_agent.config.options import Options
from pyconsul_agent.errors import ConfigError

POLL_INTERVAL_S = 1.0
NEW_REPORTS_S = 5.0
"""The time in which a leader gets new reports from all servers that respond. It asks every two seconds."""
REDUNDANT_VOTERS_MIN = 3
"""The minimum number of voters that can survive a restart.

Smaller clusters always lose quorum, so waiting would not help.
"""


def switch_release(context: Context, program: Sequence[str], environ: Mapping[str, str]) -> int:
    """Make `program` the service's release, and return the exit code. Raises Failure and OSError."""
    with ExitStack() as turn:
        if unit := systemd.managed_unit(releases.COMMAND_PATH):
            return _switch_unit(context, unit, program, environ, turn)
        if machine := switched.read():
            return _switch_launcher(context, machine, program, environ, turn)
    raise Failure("Error: this machine has no pyconsul service: run `pyconsul install` to create one")


def _switch_unit(
    context: Context, old_unit: systemd.Unit, program: Sequence[str], environ: Mapping[str, str], turn: ExitStack
) -> int:
    options = _load_options(context, old_unit.flags)
    service.require_runnable(program)
    unit = dataclasses.replace(old_unit, program=tuple(program))
    _require_compatible_releases(old_unit.program, program, environ, systemd.UNIT)
    if options.server and systemd.state().is_running:
        _take_turn(context, options, turn)

    # Save the rollback target first, because once the unit is written, a reboot would complete the switch.
    old_rollback_program = releases.previous_program()
    if not context.on("rollback"):
        _save_previous_program(context, releases.rollback_target(old_unit.program, program))
    try:
        with service.interruptible():
            outcome = service.replace_unit(context, options, unit)
    except Failure as failure:
        raise Failure(f"{failure}\nThe service stays on {releases.version_of(old_unit.program)}.") from None
    finally:
        if systemd.installed_unit() == unit:
            releases.link_commands(
                releases.environment_directory(program), releases.environment_directory(old_unit.program)
            )
        else:
            _save_previous_program(context, old_rollback_program)

    return _report_switch(
        context, old_unit.program, program, systemd.UNIT, None if outcome is None else (options, outcome)
    )


def _switch_launcher(
    context: Context, machine: switched.Machine, program: Sequence[str], environ: Mapping[str, str], turn: ExitStack
) -> int:
    """Do the same for an agent in Consul's unit, where the launcher names the release."""
    unit = machine.unit
    old_release = launcher.launched_release()
    if old_release is None or machine.step != "switched":
        command = "-from-consul" if machine.step == "switched" else "-remove"
        raise Failure(
            f"Error: nothing was changed, because `pyconsul install {command}` has not finished: run it again"
        )
    old_program = releases.release_program(old_release)
    release = releases.environment_directory(program)
    _require_compatible_releases(old_program, program, environ, unit)
    releases.make_readable(release)
    process = agent_process.find_in(unit)
    # After `-as-consul`, a role may have installed Consul elsewhere, or the name may be an alias of an operator's unit.
    is_ours = machine.had_consul or (process.is_ours if process else not systemd.UNIT_FILE.exists())
    is_managed = is_ours and systemd.SYSTEMD_RUN_DIR.is_dir()  # there is no systemd while an image is built
    if process and is_managed:
        with fail_on_error(in_unit.UNCHANGED, Failure):
            options = in_unit.read_options(context, process)
        if options.server:
            _take_turn(context, options, turn)
    is_wanted = is_managed and (systemd.state(unit).is_wanted or consul_unit.is_held(unit))  # held by a killed upgrade

    def move_to(target: Path) -> None:
        if is_wanted:
            consul_unit.hold(unit)
            consul_unit.end(unit, for_restart=True)
        # A Consul that was installed after `-as-consul` may run in another unit, and nothing has kept its program.
        launcher.write_launchers(machine, target, spares_consul=not machine.had_consul)
        consul_unit.hide_from_needrestart(unit)

    old_rollback_program = releases.previous_program()
    if not context.on("rollback"):
        _save_previous_program(context, releases.rollback_target(old_program, program))
    try:
        with service.interruptible():
            move_to(release)
            result = in_unit.start_agent(context, unit) if is_wanted else None
    except (Failure, OSError) as failure:
        move_to(old_release)
        raise Failure(f"{failure}\nThe service stays on {releases.version_of(old_program)}.") from None
    finally:
        if consul_unit.is_held(unit):
            consul_unit.start(unit)
        if launcher.launched_release() != release:
            _save_previous_program(context, old_rollback_program)
        else:
            releases.link_commands(release, old_release)
    return _report_switch(context, old_program, program, unit, result)


def _report_switch(
    context: Context,
    old_program: Sequence[str],
    program: Sequence[str],
    unit: str,
    result: tuple[Options, Outcome] | None,
) -> int:
    context.print_line(f"Switched from {releases.version_of(old_program)} to {releases.version_of(program)}.")
    if result is None:
        name = unit.removesuffix(".service")
        if not agent_process.find_all():  # otherwise that would be a second agent
            context.print_line(f"The service was not running. Start it with `systemctl start {name}`.")
        return 0
    options, outcome = result
    exit_code = report(context, options, outcome, has_created_cluster=False)
    if exit_code and not context.on("rollback"):
        context.print_error(f"To return to the previous release: sudo {systemd.NAME} upgrade -rollback")
    return exit_code


def _load_options(context: Context, flags: Sequence[str]) -> Options:
    """Return the service's options as this release reads them. Raises Failure."""
    with fail_on_error("Error: nothing was changed, because the configuration is not valid", ConfigError, UsageError):
        flag_values, _ = parse(agent.FLAGS, flags)
        options = service.service_options(context, agent.sources_from_flags(flag_values, {}))
        check_options(options, {})
    return options


def _require_compatible_releases(
    old_program: Sequence[str], program: Sequence[str], environ: Mapping[str, str], unit: str
) -> None:
    """Raise Failure if the switch would make two releases share a cluster that cannot."""
    oldest = ".".join(map(str, OLDEST_RELEASE))
    problem = f"Error: nothing was changed, because releases before {oldest} cannot share a cluster with this one"
    if releases.release_of(program, environ) < OLDEST_RELEASE:
        raise Failure(f"{problem}. Take every machine back to {oldest} first, and then use that release's `upgrade`")
    old_release = parse_version(releases.version_number(old_program) or "")
    if old_release and old_release < OLDEST_RELEASE and systemd.state(unit).is_running:
        raise Failure(f"{problem}. Upgrade every machine to {oldest} first, or stop all agents and then upgrade each")


def _save_previous_program(context: Context, program: Sequence[str]) -> None:
    path = str(releases.RELEASES_DIR / releases.PREVIOUS_FILE)
    context.make_env().files.write_atomic(path, json.dumps(list(program)).encode(), mode=0o644)


def _take_turn(context: Context, options: Options, turn: ExitStack) -> None:
    """Wait until this server may restart, and keep the others from restarting until `turn` ends. Raises Failure."""
    if not context.on("force"):
        voters = [row["Name"] for row in wait_for_spare_quorum(context, options, replaces_consul=False) if row["Voter"]]
        if len(voters) >= REDUNDANT_VOTERS_MIN and options.node_name in voters:
            connect = partial(operator_client, context, options)
            turn.enter_context(turns.own_turn(context, connect, options.node_name, service.wait_s(context)))
    prepare_server(context, options)


def prepare_server(context: Context, options: Options, *, replaces_consul: bool = False) -> None:
    """Wait until the cluster has a quorum without this server, then transfer leadership. Raises Failure."""
    servers = wait_for_spare_quorum(context, options, replaces_consul=replaces_consul)
    voters = [server for server in servers if server["Voter"]]
    if 0 < len(voters) < REDUNDANT_VOTERS_MIN and any(server["Name"] == options.node_name for server in voters):
        context.err.write("The cluster has fewer than three servers, so it is unavailable until this one is back.\n")
    healthy_voters = [server for server in voters if server["Healthy"]]
    if len(healthy_voters) > 1 and any(server["Leader"] and server["Name"] == options.node_name for server in voters):
        try:
            _transfer_leadership(operator_client(context, options), waits=replaces_consul)
        except APIError as error:
            context.err.write(f"Leadership was not transferred, so the restart will cause an election: {error}\n")


def _transfer_leadership(api: API, *, waits: bool) -> None:
    """Hand over. `waits` for the successor, because Consul responds before the election ends. Raises APIError."""
    old_leader = api.json(call(Operator.leader)) if waits else ""
    api.json(call(Operator.transfer_leadership))
    deadline = time.monotonic() + NEW_REPORTS_S
    while waits and api.json(call(Operator.leader)) in ("", old_leader) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S / 10)


def wait_for_spare_quorum(context: Context, options: Options, *, replaces_consul: bool) -> Sequence[Mapping[str, Any]]:
    """Wait until the cluster has a quorum without this server, and return autopilot's servers. Raises Failure.

    If it `replaces_consul`, -force has no effect here, and the leader may run Consul. Consul repeats the last report
    of a silent server as healthy, until gossip marks it as failed about ten seconds later. So a follower then only
    counts after its report has changed.
    """
    api = operator_client(context, options)
    patient_until = time.monotonic() + (NEW_REPORTS_S if replaces_consul else 0.0)
    deadline = max(time.monotonic() + service.wait_s(context), patient_until)
    first_reports: dict[str, tuple[str, int]] = {}
    has_printed_notice = False
    while True:
        try:
            servers = json.loads(_autopilot_health(api))["Servers"] or []
            for server in servers if replaces_consul else ():
                news = (server["LastContact"], server["LastIndex"])
                server["Healthy"] &= server["Leader"] or first_reports.setdefault(server["ID"], news) != news
            obstacle = quorum_obstacle(servers, options.node_name)
            if replaces_consul and not obstacle:
                obstacle = missing_voters_obstacle(servers, options.bootstrap_expect)
        except APIError as error:
            servers = []
            obstacle = f"the health of the servers is unknown: {error}"
            if error.status == HTTPStatus.FORBIDDEN:
                obstacle += "; set CONSUL_HTTP_TOKEN_FILE to a token with operator:write"
                deadline = 0.0
        if not obstacle or (context.on("force") and not replaces_consul):
            return list(servers)
        if time.monotonic() >= deadline:
            advice = "" if replaces_consul else ". -force restarts this server anyway"
            raise Failure(f"Error: nothing was changed, because {obstacle}{advice}")
        if not has_printed_notice and time.monotonic() >= patient_until:
            context.err.write(f"Waiting up to {context.text('wait')}: {obstacle}\n")
            has_printed_notice = True
        time.sleep(POLL_INTERVAL_S)


def _autopilot_health(api: API) -> bytes:
    """Return autopilot's report, which has the status 429 while any server is unhealthy. Raises APIError."""
    reply = api.reply(call(Operator.health))
    if reply.status not in (HTTPStatus.OK, HTTPStatus.TOO_MANY_REQUESTS) or not reply.body.startswith(b"{"):
        raise APIError(reply.body.decode(errors="replace").strip(), reply.status)
    return reply.body


def missing_voters_obstacle(servers: Sequence[Mapping[str, Any]], expected_count: int) -> str | None:
    """Return why a cluster only looks too small for a spare quorum: autopilot removes a failed server in seconds."""
    count = sum(server["Voter"] for server in servers)
    if not count < REDUNDANT_VOTERS_MIN <= expected_count:
        return None
    return (
        f"the cluster would lose quorum without this server, since it has only {count} of {expected_count} voters: "
        "bring the missing servers back, or lower bootstrap_expect"
    )


def quorum_obstacle(servers: Sequence[Mapping[str, Any]] | None, name: str) -> str | None:
    """Return why the server `name` must not be stopped now, or None if it may be."""
    if not servers:
        return "the leader has not checked the servers' health yet"
    voters = [server for server in servers if server["Voter"]]
    other_voters = [server for server in voters if server["Name"] != name]
    if len(voters) < REDUNDANT_VOTERS_MIN or len(other_voters) == len(voters):
        return None
    unhealthy_names = sorted(server["Name"] for server in other_voters if not server["Healthy"])
    if len(other_voters) - len(unhealthy_names) > len(voters) // 2:
        return None
    return (
        "the cluster would lose quorum without this server while these servers are unhealthy: "
        f"{', '.join(unhealthy_names)}"
    )
