"""`upgrade`: installs a release next to the running one, and lets `activation` move the service to it.

Until the activation it needs only the standard library, because `scripts/install` runs it from a bare checkout.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from pyconsul_agent.capabilities import (
    is_older_release,
)
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.installer import agent_process, launcher, releases, systemd
from pyconsul_agent.cli.installer.lock_file import read_lock
from pyconsul_agent.env.download import REFUSED_PACKAGE_FILE, is_download
from pyconsul_agent.env.python_build import incomplete_python_problem
lazy from pyconsul_agent.cli.installer.activation import activate

STRIPPED_ENV_VARS = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV")
"""The variables that would make a new release run code other than its own."""
NO_LOCK_NOTICE = (
    "This source has no lock file, as is the case for every wheel, so pip chooses the versions of its dependencies."
)


def run(context: Context, arguments: Sequence[str]) -> int:
    """Upgrade this machine, or roll it back."""
    if os.geteuid() != 0:
        raise Failure("Error: upgrade needs root: run it again with sudo")
    systemd.require_current_layout()  # also with -switch-to, because 0.13.0's `upgrade` accepts the earlier layout
    with fail_on_error("Error", OSError):
        if context.text("switch-to"):  # the caller holds the lock
            return _activate_here(context, releases.release_program(Path(context.text("switch-to"))))
        if context.on("rollback"):
            if arguments or context.flag_values("with"):
                raise Failure("Error: -rollback cannot be combined with a source or -with")
            with releases.upgrade_lock():
                return _roll_back(context)
        if len(arguments) > 1 or not (arguments or releases.own_download()):
            return context.usage_error("Specify exactly one source, or -rollback")
        if context.on("unpinned") and not arguments:
            raise Failure("Error: -unpinned needs a source. To update one package of a download, name it with -with")
        source = _absolute_source(arguments[0]) if arguments else None
        if systemd.UNIT_FILE.exists() and not systemd.SYSTEMD_RUN_DIR.is_dir():
            raise Failure(f"Error: nothing was changed, because only a running systemd can move {systemd.UNIT}")
        # A machine without a service may become a server. Otherwise, validation finds what only a server needs.
        if problem := incomplete_python_problem(is_server=not _has_service()):
            raise Failure(f"Error: nothing was changed: {problem}")
        with releases.upgrade_lock():
            return _upgrade(context, source)


def _absolute_source(source: str) -> str:
    """Return the source as an absolute path, which pip cannot mistake for a name in its index. Raises Failure."""
    path, bracket, extras = source.partition("[")
    if is_download(source) or re.search(r"(_linux_\w+\.tar\.gz|\.deb|\.rpm)$", source):
        raise Failure(
            "Error: a download installs itself: install the package, or unpack the archive and run its "
            "`bin/pyconsul upgrade`"
        )
    if os.path.exists(source):
        return os.path.abspath(source)
    if not os.path.exists(path):
        raise Failure(f"Error: {path} does not exist: specify a checkout, a wheel or a source archive")
    return f"{os.path.abspath(path)}{bracket}{extras}"


def _active_environment() -> Path | None:
    """Return the environment used by the service, or else by the `pyconsul` command. Raises Failure."""
    if unit := systemd.managed_unit(releases.COMMAND_PATH):
        return releases.environment_directory(unit.program)
    return launcher.launched_release() or releases.linked_environment()


def _has_service() -> bool:
    """Return whether `install` has set up the agent's unit, or has switched Consul's. Raises Failure."""
    return systemd.managed_unit(releases.COMMAND_PATH) is not None or switched.read() is not None


def _clean_environ(context: Context) -> Mapping[str, str]:
    return {name: value for name, value in context.environ.items() if name not in STRIPPED_ENV_VARS}


def _upgrade(context: Context, source: str | None) -> int:
    active_environment = _active_environment()
    context.err.write(f"Installing {source or releases.own_download()}\n")
    lock = None
    if source and not context.on("unpinned") and (lock := read_lock(source)) is None:
        context.err.write(f"{NO_LOCK_NOTICE}\n")
    release = releases.build(
        source,
        context.flag_values("with"),
        active_environment,
        _clean_environ(context),
        lock=lock,
        notify=lambda line: print(line, file=context.err),
    )
    try:
        exit_code = _activate_release(context, release, active_environment)
        _require_no_outdated_agent()
        return exit_code
    finally:
        if _active_environment() == release:
            releases.prune(release)
        else:
            releases.discard(release)


def _require_no_outdated_agent() -> None:
    """Raise Failure if an agent that `install` did not set up still runs another release."""
    machine = switched.read()
    if _has_service() and (machine is None or machine.had_consul):
        return
    for pid, environment in releases.running_agents().items():
        if environment != releases.linked_environment():
            raise Failure(
                f"Error: the command is installed, but the agent with process ID {pid} still runs {environment}, "
                "because `install` did not create its service. Restart it yourself. If it is a unit of Consul's, "
                "`sudo pyconsul install -from-consul` lets later upgrades do that"
            )


def _activate_release(context: Context, release: Path, active_environment: Path | None) -> int:
    program = releases.release_program(release)
    if active_environment is not None and releases.is_same(release, active_environment):
        releases.link_commands(active_environment, active_environment)
        if not (release / REFUSED_PACKAGE_FILE).exists():  # a copy of the installed release has it too
            (active_environment / REFUSED_PACKAGE_FILE).unlink(missing_ok=True)
        context.print_line(
            f"Nothing to do: {releases.version_of(releases.release_program(active_environment))} is already installed."
        )
        return 0
    if not _has_service():
        releases.link_commands(release, active_environment)
        if releases.linked_environment() != release:
            raise Failure(
                f"Error: {releases.COMMAND_PATH} belongs to another installation: remove that "
                "installation and try again"
            )
        if systemd.UNIT_FILE.exists():
            advice = f"{systemd.UNIT} runs it from its next start."
        elif any(not agent.is_ours for agent in agent_process.find_all()):
            advice = "Run `sudo pyconsul install -from-consul` to put it in the place of the running Consul."
        else:
            advice = "Run `sudo pyconsul install` to set it up as a service."
        context.print_line(f"Installed {releases.version_of(program)}. {advice}")
        return 0
    if is_older_release(releases.release_of(program, _clean_environ(context))):  # it cannot judge this release
        return _activate_here(context, program)
    # The new release validates the configuration by its own rules, and writes its own unit.
    flags = [f"-switch-to={release}", f"-wait={context.text('wait')}", f"-force={context.on('force')}"]
    flags += ["-unattended"] if context.on("unattended") else []
    with subprocess.Popen([*program, "upgrade", *flags], env=_clean_environ(context)) as child:  # noqa: S603 - just built
        try:
            return 1 if child.wait() else 0
        except KeyboardInterrupt:
            child.wait()  # the child was interrupted too, and may be restoring the previous release
            raise


def _roll_back(context: Context) -> int:
    program = releases.previous_program()
    if not program or releases.environment_directory(program) == _active_environment():
        raise Failure("Error: there is no upgrade to roll back. To install an older release, specify it as the source")
    (releases.environment_directory(program) / REFUSED_PACKAGE_FILE).unlink(missing_ok=True)  # the operator's choice
    exit_code = _activate_here(context, program)
    _require_no_outdated_agent()
    return exit_code


def _activate_here(context: Context, program: Sequence[str]) -> int:
    """Activate a release with the code of this one."""
    return activate(context, program, _clean_environ(context))
