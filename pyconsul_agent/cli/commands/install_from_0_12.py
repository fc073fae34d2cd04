"""`install -from-consul` on a machine that 0.12.0 has switched: moves its agent back into Consul's unit.

That release ran the agent in `pyconsul.service`, with Consul's flags and settings, as a user with Consul's IDs. A
placeholder had the name `consul.service`. The move is a planned restart. Each step can be repeated, and the drop-in
that marks the earlier form is deleted last.
"""

from __future__ import annotations

import grp
import os
import pwd
import re
import shutil
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from pyconsul_agent.cli import agent_process, consul_package, consul_unit, switched, systemd
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import install, install_from_consul, install_in_unit, install_switch, migrate
from pyconsul_agent.cli.commands.install_outcome import report
from pyconsul_agent.cli.failures import Failure, fail_on_error

UNIT = systemd.ALIAS
USER = "consul"
PLACEHOLDER_MARK = (
    "# Written by `pyconsul install -from-consul`. `pyconsul install -remove` gives Consul this name back."
)
UNFINISHED = "Error: the move is not finished; fix this, and run the command again"
VERSION_FILE = "reported-version.hcl"
MOVED_PREFIX = "zz-pyconsul-"
"""Makes the moved files come last, so that they still override Consul's."""
MOVE_DROP_IN_NAME = "zzz-pyconsul-move.conf"


def run(context: Context) -> int:
    """Move this machine to today's form, or finish that. Raises Failure."""
    if switched.read() is None and agent_process.find_in(UNIT):
        return _start_over(context)
    try:
        with fail_on_error(install_in_unit.UNCHANGED, Failure, OSError):
            release = install_in_unit.own_release()
            if _has_placeholder():
                _check(context, release)
    except Failure as refusal:
        context.print_error(str(refusal))
        return migrate.EXIT_INCOMPATIBLE
    if context.on("dry-run"):
        context.print_line(f"Would move the agent from {systemd.UNIT} to {UNIT}, in a planned restart.")
        return 0
    with fail_on_error(UNFINISHED, OSError):
        if (agent := agent_process.find_in(systemd.UNIT)) and (
            old := install_in_unit.read_options(context, agent)
        ).server:
            install_switch.prepare_server(context, old)
        with install.interruptible():
            if systemd.UNIT_FILE.exists():
                with fail_on_error(UNFINISHED, Failure):
                    _move_agent(context, release)
            _remove_remains()
            options, outcome = install_in_unit.start_agent(context, UNIT)
    context.print_line(f"The agent now runs in {UNIT}. {systemd.UNIT} and the user {systemd.NAME} are gone.")
    return report(context, options, outcome, has_created_cluster=False)


def _start_over(context: Context) -> int:
    """Delete what 0.12.0 has prepared for a switch that left Consul running, and switch in today's way."""
    if context.on("dry-run"):
        context.print_line(f"Would delete {systemd.UNIT}, which has not replaced Consul, and then check the switch.")
        return 0
    for path in consul_package.diverted_paths():
        consul_package.end_diversion(path)
    systemd.UNIT_FILE.unlink(missing_ok=True)
    _remove_remains()
    return install_from_consul.run(context, None)


def _check(context: Context, release: Path) -> None:
    """Raise Failure if the agent would not run in Consul's unit, or would lose a setting there."""
    agent = agent_process.find_in(systemd.UNIT)
    if agent is None:
        raise Failure(f"{systemd.UNIT} is not running: start it, so that its settings can be tried")
    install_in_unit.try_unit(agent, release)  # it has inherited the sandbox of Consul's unit
    if not os.path.isfile(program := _consuls_program()):
        raise Failure(f"Consul's {program or 'unit'} is gone: put it back, without starting it")
    if _own_files() and _consuls_config_dir() is None:
        raise Failure(f"Consul has no -config-dir for the files in {install.CONFIG_DIR}: merge them into its own")
    drop_ins = [str(path) for path in systemd.CONSUL_DROP_IN.parent.glob("*.conf") if path != systemd.CONSUL_DROP_IN]
    later_flags = [flag.partition("=")[0] for flag in _flags()[len(_consuls_flags()) + len(install.standard_flags()) :]]
    if (losses := drop_ins + later_flags) and not context.on("force"):
        raise Failure(
            f"Consul's unit lacks {', '.join(losses)}. Put such flags into a configuration file, and such drop-ins "
            f"into {_kept(_drop_in_dir())}, and then pass -force"
        )


def _move_agent(context: Context, release: Path) -> None:
    if _has_placeholder():  # dpkg fails while an update holds its lock, so it runs while the units are unchanged
        consul_package.guard_package(agent_process.real_parent(_consuls_program()))
    _restore_user()
    _skip_consuls_unit()
    _restore_unit()
    machine = switched.read() or _describe(context)
    switched.save(machine)
    for path in consul_package.diverted_paths():
        if path != machine.program:
            consul_package.end_diversion(path)
    consul_package.keep_program(machine)
    install_in_unit.replace_program(machine, release)
    if directory := _consuls_config_dir():
        for file in _own_files():
            _move(file, directory / f"{MOVED_PREFIX}{file.name}")
    if consul_unit.show(systemd.UNIT, "UnitFileState")["UnitFileState"] == "enabled":
        systemd.run_program("systemctl", "enable", UNIT)
    consul_unit.hold(systemd.UNIT)
    consul_unit.end(systemd.UNIT, for_restart=True)
    systemd.UNIT_FILE.unlink()  # from here on, a boot starts Consul's unit instead
    switched.sync_directories(systemd.UNIT_FILE.parent)
    consul_unit.start(UNIT)


def _skip_consuls_unit() -> None:
    """Let systemd skip Consul's unit for as long as `pyconsul.service` exists. Units that require it still start.

    That service wants Consul's unit. If the move stops after it has restored the unit, a boot would otherwise start
    both, and Consul could take the agent's ports. Unlike the placeholder, the drop-in must not want the service:
    a dependent unit that starts just after the old agent has ended would start that again.
    """
    lines = (
        "# `pyconsul install -from-consul` is running, or was interrupted. Run it again.",
        "[Unit]",
        f"After={systemd.UNIT}",
        f"ConditionPathExists=!{systemd.UNIT_FILE}",
    )
    switched.write_file(_drop_in_dir() / MOVE_DROP_IN_NAME, "".join(f"{line}\n" for line in lines))


def _describe(context: Context) -> switched.Machine:
    """Return the record for today's form. 0.12.0 has only switched units that start Consul without a wrapper."""
    settings, restart_problem = consul_unit.plan_restarts(UNIT, is_main_process=True)
    install_in_unit.print_restart_notice(context, UNIT, restart_problem)
    settings.append(install_in_unit.CAPABILITY_SETTING)  # the agent has had it, and its configuration may rely on it
    if (unit := systemd.installed_unit()) and unit.docker_group:
        settings.append(f"SupplementaryGroups={unit.docker_group}")
    if (install.CONFIG_DIR / VERSION_FILE).exists():
        settings.append(install_in_unit.OLD_VERSION_SETTING)
    program = install_in_unit.next_program(UNIT)
    if not os.path.isfile(program):
        raise Failure(f"the agent keeps running, but {UNIT} or its program is gone: install Consul")
    data_dir = str(install.DATA_DIR.resolve())
    node_id = install_switch.load_options(context, _flags()).node_id
    return switched.Machine(unit=UNIT, program=program, data_dir=data_dir, settings=tuple(settings), node_id=node_id)


def _restore_user() -> None:
    """Create Consul's user again, if a purge of its package has deleted it."""
    twin = _find_account(systemd.NAME)
    if twin is None or _find_account(USER) or pwd.getpwuid(twin.pw_uid).pw_name != systemd.NAME:
        return
    if "User=root" in systemd.CONSUL_DROP_IN.read_text(errors="replace").splitlines():
        return
    if USER not in (group.gr_name for group in grp.getgrall()):
        systemd.run_program("groupadd", "--system", "--non-unique", f"--gid={twin.pw_gid}", USER)
    systemd.run_program(
        "useradd", "--system", "--non-unique", f"--uid={twin.pw_uid}", f"--gid={twin.pw_gid}", "--no-create-home",
        f"--home-dir={install.DATA_DIR.resolve()}", "--shell=/usr/sbin/nologin", USER,
    )  # fmt: skip


def _restore_unit() -> None:
    """Give Consul's unit its name back, without starting it or stopping the units that require it."""
    if _has_placeholder():  # while it is active, a start would do nothing
        switched.write_file(_unit_path(), _unit_path().read_text().replace("RefuseManualStop=yes", ""))
        consul_unit.reload()
        systemd.run_program("systemctl", "stop", "--job-mode=ignore-dependencies", UNIT)
        _unit_path().unlink()
    if os.path.lexists(_kept(_unit_path())) and not os.path.lexists(_unit_path()):
        _kept(_unit_path()).rename(_unit_path())
    if _kept(_drop_in_dir()).exists():
        shutil.copytree(_kept(_drop_in_dir()), _drop_in_dir(), symlinks=True, dirs_exist_ok=True)
        shutil.rmtree(_kept(_drop_in_dir()))
    (_drop_in_dir() / "pyconsul.conf").unlink(missing_ok=True)  # 0.11.0's guide has run pyconsul through it
    consul_unit.reload()


def _remove_remains() -> None:
    """Delete what only the earlier form needs. The link to the data stays, because paths may lead through it."""
    if _find_account(systemd.NAME):
        systemd.run_program("userdel", "--force", systemd.NAME)  # the agent runs with its ID
    (install.CONFIG_DIR / VERSION_FILE).unlink(missing_ok=True)
    with suppress(OSError):  # it has files that the configuration refers to
        install.CONFIG_DIR.rmdir()
    for link in systemd.UNIT_FILE.parent.glob(f"*/{systemd.UNIT}"):  # `systemctl disable` needs the unit's file
        if link.is_symlink():
            link.unlink()
    consul_unit.remove_drop_in(_drop_in_dir() / MOVE_DROP_IN_NAME)
    consul_unit.release(systemd.UNIT)
    consul_unit.remove_drop_in(systemd.CONSUL_DROP_IN)


def _move(source: Path, target: Path) -> None:
    """Move a file with its owner. A link may be relative, so the new one gets the whole path."""
    if source.is_symlink():
        target.unlink(missing_ok=True)
        target.symlink_to(source.resolve())
        source.unlink()
        return
    status = source.stat()
    shutil.move(source, target)
    os.chown(target, status.st_uid, status.st_gid)
    # The earlier directory has kept other users out, and Consul's may not.
    if not status.st_mode & 0o004:
        return
    os.chown(target, -1, install.CONFIG_DIR.stat().st_gid)
    target.chmod(0o640)


def _consuls_program() -> str:
    """Return the program of the unit that the placeholder hides, or "" if there is no such unit."""
    units = (_kept(_unit_path()), *(Path(prefix, "lib/systemd/system", UNIT) for prefix in ("/usr/local", "/usr", "/")))
    paths = [*[path for path in units if path.is_file()][:1], *sorted(_kept(_drop_in_dir()).glob("*.conf"))]
    text = "\n".join(path.read_text(errors="replace") for path in paths if path.name != "pyconsul.conf")
    programs = re.findall(r"(?m)^\s*ExecStart\s*=[\s\\]*[-+!:@\"]*([^\s\"]*consul)\b", text)
    return (shutil.which(programs[-1]) or programs[-1]) if programs else ""


def _flags() -> tuple[str, ...]:
    unit = systemd.installed_unit()
    return unit.flags if unit else ()


def _consuls_flags() -> list[str]:
    return list(takewhile(lambda flag: flag not in install.standard_flags(), _flags()))


def _consuls_config_dir() -> Path | None:
    directories = [flag.removeprefix("-config-dir=") for flag in _consuls_flags() if flag.startswith("-config-dir=")]
    return Path(directories[-1]) if directories else None


def _own_files() -> list[Path]:
    paths = install.CONFIG_DIR.glob("*")
    return sorted(path for path in paths if path.suffix in (".hcl", ".json") and path.name != VERSION_FILE)


def _find_account(name: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwnam(name)
    except KeyError:
        return None


def _has_placeholder() -> bool:
    return _unit_path().is_file() and _unit_path().read_text(errors="replace").startswith(PLACEHOLDER_MARK)


def _unit_path() -> Path:
    return systemd.UNIT_FILE.with_name(UNIT)


def _drop_in_dir() -> Path:
    return systemd.UNIT_FILE.with_name(f"{UNIT}.d")


def _kept(path: Path) -> Path:
    return path.with_name(path.name + switched.KEPT_SUFFIX)
