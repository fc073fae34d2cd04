"""`install`: checks the machine, and then sets the service up, switches from Consul, or removes it."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import Value
from pyconsul_agent.cli.installer import agent_process, releases, service, systemd
lazy from pyconsul_agent.cli.installer import as_consul, from_consul, way_back


def run(context: Context, agent_flags: Mapping[str, Value]) -> int:
    """Install the service, or remove it. Raises Failure."""
    systemd.require_current_layout()
    if (download := releases.own_download()) and download.parent != releases.RELEASES_DIR:
        raise Failure(f"Error: first run `sudo {sys.argv[0]} upgrade`, and then use the installed `pyconsul`")
    machine = switched.read()
    is_provided = machine is not None and not machine.had_consul
    if context.on("as-consul") and context.on("remove") and not is_provided:
        raise Failure("Error: -as-consul has provided nothing on this machine")
    if context.on("as-consul") or (is_provided and _is_for_provided_unit(context)):
        return _run_as_consul(context, machine)
    if is_provided:  # for a new service or a switch, it is a machine without ours
        machine = None
    is_in_consuls_unit = context.on("from-consul") or machine is not None
    if context.on("force") and not is_in_consuls_unit:
        raise Failure("Error: -force needs -from-consul")
    if is_in_consuls_unit and os.geteuid() != 0:
        raise Failure("Error: the switch from Consul and back needs root, also with -dry-run: run it again with sudo")
    if not context.on("dry-run") and os.geteuid() != 0:
        raise Failure("Error: install needs root: run it again with sudo, or preview the changes with -dry-run")
    if not systemd.SYSTEMD_RUN_DIR.is_dir():
        if context.is_in_container:
            raise Failure(
                "Error: a container needs no `install`: pass the agent's flags as the container's command. To restore "
                'a backup with Compose, see "Restore" on the manual\'s page "Docker Compose"'
            )
        raise Failure(
            "Error: this machine does not use systemd: configure its init system to start `pyconsul agent` instead"
        )
    if not is_in_consuls_unit:
        return _run_own_unit(context, agent_flags, is_provided=is_provided)
    if machine and agent_flags:
        raise Failure(f"Error: the agent runs in {machine.unit}: change its flags there, or its configuration files")
    with fail_on_error("Error", OSError), releases.upgrade_lock():
        return _run_in_consuls_unit(context, machine)


def _run_own_unit(context: Context, agent_flags: Mapping[str, Value], *, is_provided: bool) -> int:
    if context.on("remove"):
        return service.uninstall(context)
    if is_provided and not systemd.UNIT_FILE.exists():
        as_consul.require_unused()
    return service.run(context, agent_flags, as_consul.make_way if is_provided else lambda: None)


def _is_for_provided_unit(context: Context) -> bool:
    """Return whether the command concerns what `-as-consul` has provided. Without a Consul, a switch restores that."""
    if context.on("from-consul"):
        return all(process.is_ours for process in agent_process.find_all())
    return context.on("remove") and not systemd.UNIT_FILE.exists()  # an operator may have copied our unit by hand


def _run_as_consul(context: Context, machine: switched.Machine | None) -> int:
    """Provide consul.service, or remove it. Both also work while an image is built, without a running systemd."""
    if os.geteuid() != 0:
        raise Failure("Error: this needs root, also with -dry-run: run it again with sudo")
    with fail_on_error("Error", OSError), releases.upgrade_lock():
        return as_consul.remove(context) if context.on("remove") else as_consul.run(context, machine)


def _run_in_consuls_unit(context: Context, machine: switched.Machine | None) -> int:
    if machine and context.on("remove"):
        return way_back.run(context, machine)
    return from_consul.run(context, machine)
