"""What the switch, the way back and `upgrade` share, where the agent runs in the unit that ran Consul."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import chdir, suppress
from pathlib import Path

from pyconsul_agent.app.preflight import check_options
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import agent
from pyconsul_agent.cli.commands.troubleshoot import Outcome
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import UsageError, parse
from pyconsul_agent.cli.installer import agent_process, consul_package, consul_unit, launcher, releases, service, trial
from pyconsul_agent.cli.installer.agent_process import AgentProcess
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.download import python_option
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives import record
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE

UNCHANGED = "Error: nothing was changed"
OLD_VERSION_SETTING = f"Environment={PRESENT_VERSION_VARIABLE}=1.10.11"
CAPABILITY_SETTING = "AmbientCapabilities=CAP_NET_BIND_SERVICE"


def sources_of(process: AgentProcess) -> Sources:
    """Return where an agent's configuration comes from. Raises ConfigError and UsageError."""
    values, arguments = parse(agent.FLAGS, process.flags)
    if arguments:
        raise ConfigError("the agent's command has arguments that are not flags")
    return agent.sources_from_flags(values, process.environ)


def read_options(context: Context, process: AgentProcess) -> Options:
    """Return the options that this release would have in the place of an agent. Raises Failure and OSError."""
    with (
        fail_on_error("the agent would not start with this configuration", ConfigError, UsageError),
        chdir(process.working_dir),
    ):
        options = service.service_options(context, sources_of(process))
        check_options(options, process.environ)
        return record.replace(options, data_dir=options.data_dir and os.path.realpath(options.data_dir))


def access_advice(options: Options) -> str:
    """Return what the operator may have to set so that the agent answers."""
    if options.ports.http <= 0:
        return (
            "The agent serves only HTTPS: set CONSUL_HTTP_ADDR, CONSUL_CACERT and whatever else the `consul` command "
            "needs, after `sudo`"
        )
    return "With ACLs, set CONSUL_HTTP_TOKEN_FILE to a management token"


def own_release() -> Path:
    """Return the release that runs this command. Raises Failure if `upgrade` could not manage it."""
    release = Path(sys.prefix)
    if not release.is_relative_to(releases.INSTALL_DIR):
        raise Failure(
            f"this pyconsul is not in {releases.INSTALL_DIR}: install the download, or run `sudo scripts/install`"
        )
    return release


def next_program(unit: str) -> str:
    """Return the program that the unit's next start runs. Raises Failure."""
    path = consul_unit.show(unit, "ExecStart")["ExecStart"].partition("path=")[2].partition(" ;")[0]
    return agent_process.real_parent(shutil.which(path) or path)


def try_unit(process: AgentProcess, release: Path) -> str:
    """Prove that a release can run in an agent's unit, and return why its restarts are not planned ones, or "".

    Raises Failure and OSError.
    """
    unit = process.unit
    if (state := consul_unit.show(unit, "ActiveState")["ActiveState"]) != "active":
        raise Failure(f"{unit} is {state}, and its settings can be tried only while it is active")
    releases.make_readable(release)
    identity = map(str, (process.pid, process.working_dir, process.uid, process.gid, *process.groups))
    command = [str(release / "bin/python"), python_option(release), "-m", trial.__name__, *identity]
    exit_code, cause = consul_unit.run_inside(unit, command, release / "pyvenv.cfg")
    if exit_code == trial.EXIT_NO_UNIX_SOCKETS:
        return "its RestrictAddressFamilies lacks AF_UNIX"
    if exit_code:
        raise Failure(f"the agent cannot run with the settings of {unit}: {cause}. See `systemctl cat {unit}`")
    return ""


def print_restart_notice(context: Context, unit: str, reason: str) -> None:
    """Say that a restart of the unit disturbs applications, if there is a reason for that."""
    if reason:
        context.print_line(
            f"`systemctl restart {unit}` will not be a planned restart, because {reason}. Applications will notice "
            "it, as under Consul."
        )


def replace_program(machine: switched.Machine, release: Path) -> None:
    """Let the unit's next start run this release. Raises OSError."""
    launcher.write_launchers(machine, release)
    consul_unit.hide_from_needrestart(machine.unit)
    if not consul_unit.installed_lines(machine.unit):  # the operator may have deleted a line
        switched.write_file(consul_unit.drop_in_path(machine.unit), consul_unit.drop_in_text(machine))


def restore_program(machine: switched.Machine) -> None:
    """Let the unit's next start run Consul. It can be repeated. Raises Failure and OSError."""
    consul_package.release_package()
    consul_package.put_program_back(machine)
    remove_additions(machine)


def remove_additions(machine: switched.Machine) -> None:
    """Delete what `replace_program` has added, apart from the launcher at Consul's path. Raises OSError."""
    consul_unit.remove_drop_in(consul_unit.drop_in_path(machine.unit))
    consul_unit.remove_drop_in(consul_unit.NEEDRESTART_FILE)
    with suppress(OSError):  # needrestart is installed
        consul_unit.NEEDRESTART_FILE.parents[1].rmdir()
    launcher.LAUNCHER.unlink(missing_ok=True)


def start_agent(context: Context, unit: str) -> tuple[Options, Outcome]:
    """Start the unit unless its agent runs, and wait until that is healthy. Raises Failure and OSError."""
    consul_unit.start(unit)
    process = consul_unit.wait_for_agent(unit, service.wait_s(context))
    if not process.is_ours:
        raise Failure(f"Error: {unit} has started {process.program}, which is not pyconsul: see `systemctl cat {unit}`")
    with fail_on_error("Error", Failure):
        options = read_options(context, process)
    return options, service.wait_until_healthy(context, options, None, unit)
