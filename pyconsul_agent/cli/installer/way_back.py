"""`install -remove` on a switched machine: gives Consul its program and the data back, and starts the same unit.

The unit is blocked before the agent stops, so not even a boot lets it accept a write after its files were read. What to
do with a server's data then follows from those files alone. Once the new Raft directory is ready, the record says
`returning`, and every later step can be repeated (docs/internals/switch.md).
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.capabilities import parse_version
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import migrate
from pyconsul_agent.cli.commands.recover import become_directory_owner, warnings_log
from pyconsul_agent.cli.commands.troubleshoot import ALIVE
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import SetupError
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.installer import (
    agent_process,
    consul_package,
    consul_unit,
    in_unit,
    quorum,
    service,
    systemd,
)
from pyconsul_agent.cli.installer.agent_process import AgentProcess
from pyconsul_agent.cli.installer.final_report import PAUSE_S, operator_client
from pyconsul_agent.cli.installer.in_unit import UNCHANGED
from pyconsul_agent.config.options import Options
from pyconsul_agent.errors import ConsulError, DecodeError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.ops.cluster.recovery.recoverable_data import inspect_stopped_server
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.raft.consul_conversion import Conversion
from pyconsul_agent.runtime.raft.consul_return import Return
from pyconsul_agent.runtime.raft.log_copy import LogCopy
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.state.store import Store

INTERRUPTED = "Error: the way back is not finished; fix this, and run the command again"
LEAVE_TIMEOUT_S = 60.0


def run(context: Context, machine: switched.Machine) -> int:
    """Take this machine back to Consul, or finish an earlier attempt. Raises Failure."""
    conversion = Conversion(machine.data_dir)
    if conversion.is_unfinished:
        raise Failure(f"{UNCHANGED}, because the data is half converted: run `pyconsul install -from-consul` first")
    agent = agent_process.find_in(machine.unit)
    if agent and machine.step == "leaving" and consul_unit.wait_for_exit(agent):  # an earlier run has told it to leave
        agent = None
    has_consuls_data = machine.step == "returning" or conversion.has_only_consul_log or (agent and not agent.is_ours)
    if not has_consuls_data:
        try:
            machine = _check(context, machine, agent)
        except Failure as refusal:
            if agent and not context.on("dry-run"):
                consul_unit.release(machine.unit)
            context.print_error(str(refusal))
            return migrate.EXIT_INCOMPATIBLE
    if context.on("dry-run"):
        context.print_line(
            f"Would give Consul {machine.program} and {machine.data_dir} back, and start {machine.unit}."
        )
        return 0
    with fail_on_error(INTERRUPTED, OSError), service.interruptible():
        if not has_consuls_data:
            machine = _stop_and_prepare(context, machine, agent)
        _start_consul(context, machine)
        return _wait_for_consul(context, machine)


# --- checks --------------------------------------------------------------------------------------------------------


def _check(context: Context, machine: switched.Machine, agent: AgentProcess | None) -> switched.Machine:
    """Return the record with which the way back starts. Raises Failure if it must not go on."""
    with fail_on_error(UNCHANGED, Failure, ConsulError, OSError):
        Return(machine.data_dir).require_movable()
        program = consul_package.find_program(machine)
        if program is None:
            raise Failure(f"Consul's program is gone: put it at {machine.kept_program}")
        if agent is None:
            return machine
        options = in_unit.read_options(context, agent)
        _require_valid_for_consul(program, agent)
    machine = dataclasses.replace(machine, node_id=options.node_id, step="switched", servers=())
    if not options.server:
        return machine
    try:
        api = operator_client(context, options)
        peers = api.json(call(Operator.servers))["Servers"]
        members = api.json(call(LocalAgent.members))
        store = migrate.download_state(api)
    except (APIError, SetupError, DecodeError, OSError) as error:
        advice = in_unit.access_advice(options)
        raise Failure(f"{UNCHANGED}, because the cluster cannot be checked ({error}). {advice}") from None
    _require_storable(context, program, store)
    other_names = {peer["Node"] for peer in peers} - {options.node_name}
    if not other_names:
        return machine
    if options.bootstrap or options.bootstrap_expect == 1:
        raise Failure(
            f"{UNCHANGED}, because Consul would found an empty cluster here: remove `bootstrap` or "
            "`bootstrap_expect = 1` from this server's configuration and flags, restart it, and try again"
        )
    _require_cluster_without(context, options)
    servers = [
        f"{member['Name']} {endpoint(member['Addr'], member['Port'])}"
        for member in members
        if member["Name"] in other_names and member["Status"] == ALIVE
    ]
    return dataclasses.replace(machine, step="leaving", servers=tuple(servers))


def _require_cluster_without(context: Context, options: Options) -> None:
    """Raise Failure unless the other voters have all data, and a quorum among themselves."""
    servers = quorum.wait_for_spare_quorum(context, options, replaces_consul=True)
    other_voters = [server for server in servers if server["Voter"] and server["Name"] != options.node_name]
    if sum(server["Healthy"] for server in other_voters) <= len(other_voters) // 2:
        raise Failure(f"{UNCHANGED}, because too few other servers are healthy voters: see `operator autopilot state`")


def _run_consul(program: Path, *arguments: str, like: AgentProcess | None = None) -> subprocess.CompletedProcess[str]:
    """Run Consul's program as the agent's user, or else as its owner. An installer may let either replace it."""
    status = program.stat()
    return subprocess.run(  # noqa: S603 - the program that the unit has run
        [program, *arguments],
        user=like.uid if like else status.st_uid,
        group=like.gid if like else status.st_gid,
        extra_groups=like.groups if like else (),
        env=like.environ if like else {},
        cwd=like.working_dir if like else "/",
        input="",
        capture_output=True,
        errors="replace",
    )


def _require_valid_for_consul(program: Path, agent: AgentProcess) -> None:
    """Raise Failure unless Consul accepts the configuration. Its `validate` takes no flags, so they become files."""
    sources = in_unit.sources_of(agent)
    texts = {"lists.json": json.dumps(sources.list_flags), "flags.json": json.dumps(sources.flags)}
    texts |= {f"fragment{number}.hcl": text for number, text in enumerate(sources.fragments)}
    with tempfile.TemporaryDirectory() as folder:
        for name, text in texts.items():
            switched.write_file(Path(folder, name), text)
        os.chown(folder, agent.uid, agent.gid)
        result = _run_consul(
            program, "validate", f"-config-format={sources.config_format}", *sources.paths, folder, like=agent
        )
    if result.returncode:
        cause = " ".join((result.stderr or result.stdout).split())
        raise Failure(f"Consul would not start. Change the files, and run this again, without a restart. {cause}")


def _require_storable(context: Context, program: Path, store: Store) -> None:
    """Raise Failure if this Consul would lose a part of the state, unless that is forced."""
    version = parse_version(_run_consul(program, "version").stdout)
    if version is None:
        raise Failure(f"{UNCHANGED}, because {program} does not report a version of Consul")
    if losses := migrate.lost_on_consul(version, store):
        migrate.print_report(context, losses, [], [])
        if not context.on("force"):
            raise Failure(f"{UNCHANGED}, because of the list above. -force goes back anyway")


# --- changes -------------------------------------------------------------------------------------------------------


def _stop_and_prepare(context: Context, machine: switched.Machine, agent: AgentProcess | None) -> switched.Machine:
    """Stop the agent, and write the Raft directory for Consul. If that fails, the agent starts again."""
    was_wanted = systemd.state(machine.unit).is_wanted or consul_unit.is_held(machine.unit)
    # A client may have a Raft directory from its time as a server.
    is_client = agent is not None and not in_unit.read_options(context, agent).server
    try:
        consul_package.release_package()  # it needs the lock of dpkg, which another program may have
        consul_unit.block(machine.unit)
        switched.save(machine)
        if agent and machine.step == "leaving":
            _leave(context, agent)
        consul_unit.end(machine.unit)
        if Path(machine.data_dir, "raft").exists() and not is_client:
            with fail_on_error(UNCHANGED, ConsulError):
                _prepare_data(context, machine, is_checked=agent is not None)
    except Failure, OSError, KeyboardInterrupt:
        switched.save(dataclasses.replace(machine, step="switched", servers=()))
        (consul_unit.start if was_wanted else consul_unit.release)(machine.unit)
        consul_package.keep_program(machine)
        raise
    machine = dataclasses.replace(machine, step="returning")
    switched.save(machine)
    return machine


def _leave(context: Context, agent: AgentProcess) -> None:
    """Take a server out of its cluster. It will forget its log and its votes, so it must not stay a voter."""
    options = in_unit.read_options(context, agent)
    quorum.prepare_server(context, options, replaces_consul=True)
    api = dataclasses.replace(operator_client(context, options), timeout_s=LEAVE_TIMEOUT_S)
    with fail_on_error(f"{UNCHANGED}, because the server cannot leave", APIError):
        api.body(call(LocalAgent.leave))
    consul_unit.wait_for_exit(agent)


def _prepare_data(context: Context, machine: switched.Machine, *, is_checked: bool) -> None:
    """Write Consul's Raft directory: empty for a server that has left, and with all data for a single one."""
    raft = os.path.join(machine.data_dir, "raft")
    with become_directory_owner(raft):
        log, is_complete = _read_log(context, raft)
    servers = log.configuration.servers or ()
    node_id = (machine.node_id or Path(machine.data_dir, "node-id").read_text()).strip().lower()
    is_member = any(server.id == node_id for server in servers)
    if is_member and len(servers) == 1 and is_complete:
        store = Store()
        state_machine = _replay(store, log)
        if not is_checked and (program := consul_package.find_program(machine)):
            _require_storable(context, program, store)
        with become_directory_owner(raft):
            Return(machine.data_dir).prepare_single(log, state_machine.snapshot()(), time.time_ns())
        return
    if is_member and len(servers) == 1:
        raise Failure(f"{UNCHANGED}, because this single server's log is damaged: see the manual's page on recovery")
    if (is_member or machine.step != "leaving") and (is_checked or not context.on("force")):
        raise Failure(
            f"{UNCHANGED}, because one of several servers must leave its cluster through this command. Run it again "
            f"while {machine.unit} runs. If the agent cannot run, remove it at another server with `operator raft "
            "remove-peer`, make sure that neither `bootstrap` nor `bootstrap_expect = 1` is set here, and pass -force"
        )
    with become_directory_owner(raft):
        Return(machine.data_dir).prepare_empty(machine.servers)


def _read_log(context: Context, raft: str) -> tuple[LogCopy, bool]:
    """Return a stopped server's snapshot and entries, and whether they are complete. Raises StorageError."""
    env = context.make_env()

    async def read() -> tuple[LogCopy, bool]:
        worker = env.blocking.worker("raft log")
        storage = SqliteRaftStorage(raft, blocking=worker, wall_ns=env.clock.wall_ns, log=warnings_log(context, env))
        try:
            data = await inspect_stopped_server(storage)
        finally:
            await env.blocking.close()
        return data.best, data.is_complete

    return asyncio.run(read())


def _replay(store: Store, log: LogCopy) -> StateMachine:
    """Build the state with every entry, because a single server commits all that it has stored."""
    state_machine = StateMachine(store, time.monotonic)
    if log.state is not None:
        state_machine.restore(log.state(), drops_unknown=True)()
    for entry in log.entries():
        state_machine.apply(entry)
    return state_machine


def _start_consul(context: Context, machine: switched.Machine) -> None:
    if machine.step == "returning" and (set_aside := Return(machine.data_dir).finish()):
        context.print_line(f"pyconsul's files, with the cluster's secrets, are kept in {set_aside}.")
    in_unit.restore_program(machine)
    if service.DATA_DIR.is_symlink() and service.DATA_DIR.resolve() == Path(machine.data_dir):
        service.DATA_DIR.unlink()  # a later `install` must not use Consul's data
    consul_unit.start(machine.unit)
    switched.RECORD_FILE.unlink()


def _wait_for_consul(context: Context, machine: switched.Machine) -> int:
    """Wait until Consul has a leader, and a server that has left is a voter again. Raises Failure."""
    deadline = time.monotonic() + service.wait_s(context)
    consul = consul_unit.wait_for_agent(machine.unit, service.wait_s(context))
    options = in_unit.read_options(context, consul)
    api = operator_client(context, options)
    while problem := _find_problem(api, options):
        if time.monotonic() >= deadline or systemd.state(machine.unit).has_ended:
            raise Failure(f"Error: Consul is back, but {problem}: see `journalctl -u {machine.unit}`")
        time.sleep(PAUSE_S)
    context.print_line(f"{options.node_name} runs Consul again, in {machine.unit}.")
    return 0


def _find_problem(api: API, options: Options) -> str:
    try:
        if not api.json(call(Operator.leader)):
            return "it knows no leader"
        peers = api.json(call(Operator.servers))["Servers"] if options.server else None
    except APIError as error:
        return f"it cannot be checked ({error})"
    if peers is not None and not any(peer["Node"] == options.node_name and peer["Voter"] for peer in peers):
        return "it is no voter yet"
    return ""
