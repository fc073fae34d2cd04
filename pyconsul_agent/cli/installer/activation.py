"""Activates a release for the service: validates, waits for a safe moment, restarts, and undoes a failed start."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from pyconsul_agent.app.preflight import check_options
from pyconsul_agent.capabilities import OLDEST_RELEASE, parse_version
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import agent
from pyconsul_agent.cli.commands.troubleshoot import Outcome
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import UsageError, parse
from pyconsul_agent.cli.installer import (
    agent_process,
    consul_unit,
    in_unit,
    launcher,
    quorum,
    releases,
    service,
    systemd,
    turns,
)
from pyconsul_agent.cli.installer.final_report import operator_client, report
from pyconsul_agent.config.options import Options
from pyconsul_agent.errors import ConfigError


def activate(context: Context, program: Sequence[str], environ: Mapping[str, str]) -> int:
    """Make `program` the service's release, and return the exit code. Raises Failure and OSError."""
    with ExitStack() as turn:
        if unit := systemd.managed_unit(releases.COMMAND_PATH):
            return _activate_in_own_unit(context, unit, program, environ, turn)
        if machine := switched.read():
            return _activate_in_consuls_unit(context, machine, program, environ, turn)
    raise Failure("Error: this machine has no pyconsul service: run `pyconsul install` to create one")


def _activate_in_own_unit(
    context: Context, old_unit: systemd.Unit, program: Sequence[str], environ: Mapping[str, str], turn: ExitStack
) -> int:
    options = _load_options(context, old_unit.flags)
    service.require_runnable(program)
    unit = dataclasses.replace(old_unit, program=tuple(program))
    _require_compatible_releases(old_unit.program, program, environ, systemd.UNIT)
    if options.server and systemd.state().is_running:
        _take_turn(context, options, turn)

    # Save the rollback target first, because once the unit is written, a reboot would complete the activation.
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

    return _report_activation(
        context, old_unit.program, program, systemd.UNIT, None if outcome is None else (options, outcome)
    )


def _activate_in_consuls_unit(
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
    return _report_activation(context, old_program, program, unit, result)


def _report_activation(
    context: Context,
    old_program: Sequence[str],
    program: Sequence[str],
    unit: str,
    result: tuple[Options, Outcome] | None,
) -> int:
    context.print_line(f"Activated {releases.version_of(program)}, in place of {releases.version_of(old_program)}.")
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
    """Raise Failure if the activation would make two releases share a cluster that cannot."""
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
        servers = quorum.wait_for_spare_quorum(context, options, replaces_consul=False)
        voters = [row["Name"] for row in servers if row["Voter"]]
        if len(voters) >= quorum.REDUNDANT_VOTERS_MIN and options.node_name in voters:
            connect = partial(operator_client, context, options)
            turn.enter_context(turns.own_turn(context, connect, options.node_name, service.wait_s(context)))
    quorum.prepare_server(context, options)
