"""`install -from-consul`: puts pyconsul in the place of Consul's program, and starts the same unit.

The record is written before the first change, and every later step can be repeated. So a run that finds the record, and
no running Consul, only has to repeat those steps (docs/internals/switch.md).
"""

from __future__ import annotations

import os
from pathlib import Path

from pyconsul_agent.agent.checks.saved_statuses import inherited_key
from pyconsul_agent.agent.services.persist import STATUSES_FILE, encode_statuses, read_boot_id
from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.app.unsupported import ignored_option_warnings
from pyconsul_agent.capabilities import parse_version
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import migrate, migrate_data_dir
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import SetupError
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.installer import (
    agent_process,
    as_consul,
    consul_package,
    consul_unit,
    in_unit,
    launcher,
    quorum,
    releases,
    service,
    systemd,
    unit_owner,
)
from pyconsul_agent.cli.installer.agent_process import AgentProcess
from pyconsul_agent.cli.installer.final_report import operator_client, report
from pyconsul_agent.cli.installer.in_unit import UNCHANGED
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.sources import SKIPPED_FILE_MESSAGE
from pyconsul_agent.env.durable import atomic_file
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.raft import consul_marker
from pyconsul_agent.runtime.raft.consul_conversion import Conversion
from pyconsul_agent.state.migration import uncertain_features
from pyconsul_agent.version import TESTED_CONSUL_VERSIONS, consul_release

INTERRUPTED = "Error: the switch is not finished"
WAY_BACK_ADVICE = "To bring Consul back: sudo pyconsul install -remove"
VERSION_REASON = (
    "Servers that report a later version turn virtual IPs on for good, and Consul 1.10 and earlier could not come back."
)
LIMITS_OF_1_8 = (
    "Consul 1.8 can come back only if the servers also set `connect { enabled = false }` before one of them leads, "
    "because it cannot read intentions in config entries. `migrate check -to-consul=1.8.7` lists the rest."
)


class Switch(Record, kw_only=True):
    """What a switch has found out before it changes anything."""

    consul: AgentProcess
    options: Options
    machine: switched.Machine


def run(context: Context, machine: switched.Machine | None) -> int:
    """Switch this machine, or finish an earlier attempt. Raises Failure."""
    if machine is not None and machine.step == "returning":
        raise Failure("Error: this machine is on its way back to Consul: finish that with `pyconsul install -remove`")
    running_agent = _find_working_agent(machine) if machine else None
    if machine and (running_agent is None or (running_agent.is_ours and launcher.launched_release())):
        if context.on("dry-run"):
            context.print_line("This machine has been switched. Without -dry-run, any unfinished step is completed.")
            return 0
        return _replace_consul(context, machine, is_running=running_agent is not None)
    try:
        switch = _check(context, running_agent)
    except Failure as refusal:
        context.print_error(str(refusal))
        return migrate.EXIT_INCOMPATIBLE
    machine = switch.machine
    if context.on("dry-run"):
        context.print_line(
            f"Would put pyconsul in the place of {machine.program}, and restart {machine.unit} with this."
        )
        context.out.write(f"\n# {consul_unit.drop_in_path(machine.unit)}\n{consul_unit.drop_in_text(machine)}")
        return 0
    try:
        with fail_on_error("Error: Consul keeps running, because the switch cannot be prepared", OSError):
            if (record := switched.read()) and not record.had_consul:  # Consul was installed after our package
                as_consul.delete_files()
            switched.save(machine)
            consul_package.keep_program(machine)
        if switch.options.server:  # as late as possible, so that the evidence is fresh
            quorum.prepare_server(context, switch.options, replaces_consul=True)
    except Failure, KeyboardInterrupt:
        _undo(machine)
        raise
    _save_check_statuses(context, switch)
    return _replace_consul(context, machine, is_running=False)


# --- checks --------------------------------------------------------------------------------------------------------


def _check(context: Context, consul: AgentProcess | None) -> Switch:
    """Print what would stop working. Raises Failure if the switch must not go on."""
    with fail_on_error(UNCHANGED, Failure, OSError):
        if systemd.installed_unit():
            raise Failure(f"this machine already has {systemd.UNIT_FILE}: run `pyconsul install -remove` first")
        release = in_unit.own_release()
        consul = consul or _find_consul()
        is_main_process = systemd.state(consul.unit).pid == consul.pid
        if not is_main_process:
            unit_owner.require_own_unit(consul)
        program = _find_program(consul)
        options = in_unit.read_options(context, consul)
        _require_usable_data_dir(consul, options)
        settings, restart_problem = consul_unit.plan_restarts(consul.unit, is_main_process=is_main_process)
        socket_problem = in_unit.try_unit(consul, release)
        if options.server and Conversion(options.data_dir).close_to_readers():  # the check causes a snapshot
            context.print_line(f"Other users can no longer read {options.data_dir}/raft, which has the secrets.")
    in_unit.print_restart_notice(context, consul.unit, restart_problem or socket_problem)
    if consul.has_file_capability:
        settings.append(in_unit.CAPABILITY_SETTING)
    try:
        api = operator_client(context, options)
        if not consul.is_ours and _is_old_consul(context, api, consul.unit):
            settings.append(in_unit.OLD_VERSION_SETTING)
        problem = _list_incompatibilities(context, api, options)
    except (APIError, SetupError, DecodeError, OSError) as error:
        problem = f"nothing can be checked ({error}). {in_unit.access_advice(options)}"
    if problem and not context.on("force"):
        raise Failure(f"{UNCHANGED}, because {problem}. -force switches this machine anyway")
    if options.server:
        quorum.wait_for_spare_quorum(context, options, replaces_consul=True)
    machine = switched.Machine(
        unit=consul.unit, program=program, data_dir=options.data_dir, settings=tuple(settings), node_id=options.node_id
    )
    return Switch(consul=consul, options=options, machine=machine)


def _find_working_agent(machine: switched.Machine) -> AgentProcess | None:
    """Return the unit's agent. After a boot, systemd may keep starting a Consul that cannot open the converted data."""
    agent = agent_process.find_in(machine.unit)
    is_converted = consul_marker.has_marker(os.path.join(machine.data_dir, "raft"))
    return None if agent and is_converted and not agent.is_ours else agent


def _find_consul() -> AgentProcess:
    """Return the agent to replace. Raises Failure unless it is clear which that is."""
    agents = agent_process.find_all()
    if not agents:
        raise Failure("no unit of systemd runs a Consul agent: start it, so that its flags and its cluster can be read")
    consul = next((agent for agent in agents if agent.unit == systemd.ALIAS), agents[0])
    others = [agent for agent in agents if agent is not consul]
    if others and (consul.unit != systemd.ALIAS or any(agent.program == consul.program for agent in others)):
        units = ", ".join(agent.unit for agent in agents)
        raise Failure(f"a machine can switch only one agent, and this one has several, in {units}")
    if consul_unit.show(consul.unit, "Transient")["Transient"] == "yes":
        raise Failure(f"{consul.unit} is transient, so it would vanish with Consul: give it a unit file")
    return consul


def _find_program(consul: AgentProcess) -> str:
    """Return the path of Consul's program. Raises Failure.

    An operator may have made the unit run pyconsul. Once that is undone, the unit's next command names the program.
    """
    program = in_unit.next_program(consul.unit) if consul.is_ours else consul.program
    real_path = Path(program).resolve()
    if not real_path.is_file() or real_path.name == systemd.NAME or real_path.is_relative_to(releases.INSTALL_DIR):
        raise Failure(
            f"{consul.unit} starts {program}, which is not Consul's program. If a drop-in or a link makes it run "
            "pyconsul, undo that and run `systemctl daemon-reload`, without restarting the agent"
        )
    return program


def _require_usable_data_dir(consul: AgentProcess, options: Options) -> None:
    """Raise Failure or OSError if something is in the way of the conversion."""
    if options.dev_mode or options.enrolled:
        raise Failure(f"{consul.unit} runs with -dev or with enrollment: use `pyconsul install` instead")
    seen_path = consul.root / options.data_dir.lstrip("/")
    if not (seen_path.exists() and seen_path.samefile(options.data_dir)):
        raise Failure(f"{consul.unit} has a {options.data_dir} of its own, which this command cannot reach")
    conversion = Conversion(options.data_dir)
    if conversion.has_consul_log and os.path.lexists(conversion.original):
        raise Failure(f"{conversion.original} is left from an earlier conversion: delete it, or move it away")


def _is_old_consul(context: Context, api: API, unit: str) -> bool:
    """Return whether the running agent needs the cluster to stay without virtual IPs, and say so. Raises APIError."""
    version = api.json(call(LocalAgent.info))["Config"]["Version"]
    if version not in TESTED_CONSUL_VERSIONS:
        context.print_line(
            f"The switch has not been tested with Consul {version}, only with {', '.join(TESTED_CONSUL_VERSIONS)}. "
            "Save a snapshot, and switch a client first."
        )
    consul = consul_release(parse_version(version) or ())
    if consul.virtual_ips:
        return False
    path = consul_unit.drop_in_path(unit)
    context.print_line(f"The agent will report version 1.10.11, until you delete that from {path}. {VERSION_REASON}")
    if not consul.metadata_table:
        context.print_line(LIMITS_OF_1_8)
    return True


def _list_incompatibilities(context: Context, api: API, options: Options) -> str:
    """Print what would stop working, and return why that stops the switch, or "". Raises APIError, DecodeError."""
    store = migrate.download_state(api)
    blockers = migrate.list_blockers(store, options)
    notes = [warning for warning in options.warnings if not warning.startswith(SKIPPED_FILE_MESSAGE)]
    migrate.print_report(context, blockers, uncertain_features(store), notes + ignored_option_warnings(options))
    return "of the list above" if blockers else ""


# --- changes -------------------------------------------------------------------------------------------------------


def _save_check_statuses(context: Context, switch: Switch) -> None:
    """Let the agent start with the statuses of Consul's checks. A critical one would end the sessions that name it."""
    env = context.make_env()
    try:
        checks = operator_client(context, switch.options).json(call(LocalAgent.checks))
        if statuses := {inherited_key(check_id): check["Status"] for check_id, check in checks.items()}:
            with atomic_file(os.path.join(switch.machine.data_dir, STATUSES_FILE)) as file:
                os.fchown(file.fileno(), switch.consul.uid, switch.consul.gid)
                file.write(encode_statuses(env.clock.wall_ns(), read_boot_id(env.files), statuses))
    except (APIError, SetupError, OSError) as error:
        context.print_error(f"Warning: this node's checks will be critical until their next result: {error}")


def _replace_consul(context: Context, machine: switched.Machine, *, is_running: bool) -> int:
    """Stop Consul, convert its data, and start the agent, unless that `is_running` already. Raises Failure."""
    try:
        with fail_on_error(INTERRUPTED, OSError), service.interruptible():
            consul_package.keep_program(machine)
            if not is_running:
                _stop_and_convert(context, machine)
            in_unit.replace_program(machine, launcher.launched_release() or in_unit.own_release())
            if not is_running:
                consul_unit.end(machine.unit)  # a unit that wants Consul may have started it again
            options, outcome = in_unit.start_agent(context, machine.unit)
    except Failure as failure:
        if switched.read() is None:  # Consul is starting again
            raise
        raise Failure(f"{failure}\n{_advice_after_failure(machine)}") from None
    if is_running:
        context.print_line("Nothing to do: this machine has been switched.")
    if exit_code := report(context, options, outcome, has_created_cluster=False):
        context.print_error(WAY_BACK_ADVICE)
    return exit_code


def _advice_after_failure(machine: switched.Machine) -> str:
    advice = f"Fix this, and run the command again. {WAY_BACK_ADVICE}"
    if Path(machine.data_dir, "raft").exists():
        advice += "\nFor one of several servers whose agent cannot run, that command prints one step to do first."
    return advice


def _stop_and_convert(context: Context, machine: switched.Machine) -> None:
    """End Consul and convert its data. If that fails before the data has changed, start Consul again."""
    conversion = Conversion(machine.data_dir)
    was_consuls = not launcher.LAUNCHER.exists()
    try:
        consul_unit.hold(machine.unit)
        consul_unit.end(machine.unit)
        if conversion.has_consul_log or conversion.is_unfinished:
            migrate_data_dir.convert(context, machine.data_dir)
    except Failure, OSError, KeyboardInterrupt:
        if was_consuls and (conversion.has_consul_log or not Path(machine.data_dir, "raft").exists()):
            _undo(machine)
            consul_unit.start(machine.unit)
            context.print_error("Consul is starting again.")
        raise


def _undo(machine: switched.Machine) -> None:
    with fail_on_error("Error: the switch cannot be undone; fix this, and run `pyconsul install -remove`", OSError):
        in_unit.restore_program(machine)
        switched.RECORD_FILE.unlink(missing_ok=True)
