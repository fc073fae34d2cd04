"""`install -as-consul`: gives a machine without Consul what HashiCorp's package gives, and starts nothing.

The machine gets the record, the launchers and the drop-in of a switched one, so `upgrade` treats both alike.
"""

from __future__ import annotations

import grp
import os
import pwd
import shutil
from pathlib import Path

from pyconsul_agent.app.exit_codes import CLEAN_STOP_ENV_VAR
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.installer import agent_process, consul_unit, in_unit, launcher, releases, systemd, unit_order
from pyconsul_agent.runtime.raft.consul_conversion import Conversion

USER = "consul"
UNIT_FILE = Path("/usr/lib/systemd/system", systemd.ALIAS)
CONFIG_DIR = Path("/etc/consul.d")
DEFAULTS_FILE = releases.INSTALL_DIR / "consul-defaults.hcl"
"""It names the data directory. In CONFIG_DIR, that would override the `-config-file` of a role's unit."""
OTHER_PROGRAM = Path("/usr/local/bin/consul")
MACHINE = switched.Machine(
    unit=systemd.ALIAS,
    program="/usr/bin/consul",
    data_dir="/opt/consul",
    # The drop-in also applies to a unit that a role writes later, which may have a wrapper. So it changes neither the
    # signals nor the processes that get them.
    settings=(consul_unit.KEEP_SOCKETS_SETTING, in_unit.CAPABILITY_SETTING),
    had_consul=False,
)
UNIT_MARKER = "# Written by `pyconsul install -as-consul`. A unit in /etc/systemd/system replaces it.\n"
_UNIT_TEMPLATE = """\
[Unit]
Description=Consul agent (pyconsul)
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
EnvironmentFile=-{config_dir}/consul.env
User={user}
Group={user}
ExecStart={program} agent -config-file={defaults_file} -config-dir={config_dir}/
ExecReload=/bin/sh -c "kill -HUP $$MAINPID"
{restart_settings}
Environment={clean_stop}=1
Restart=on-failure
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""


def run(context: Context, machine: switched.Machine | None) -> int:
    """Set the machine up. It can be repeated. Raises Failure and OSError."""
    if systemd.UNIT_FILE.exists() or (machine and machine.had_consul):
        raise Failure("Error: this machine already has a pyconsul service")
    with fail_on_error(in_unit.UNCHANGED, Failure):
        release = launcher.launched_release() or in_unit.own_release()
    if machine is None and _has_consul():
        raise Failure("This machine has Consul, which was left alone. To switch: sudo pyconsul install -from-consul")
    if context.on("dry-run"):
        context.print_line(f"Would provide {MACHINE.program}, {MACHINE.unit}, the user {USER} and its directories.")
        return 0
    _make_account()
    switched.save(MACHINE)
    if not os.path.lexists(UNIT_FILE):
        switched.write_file(DEFAULTS_FILE, f'data_dir = "{MACHINE.data_dir}"\n')
        switched.write_file(UNIT_FILE, _unit_text())
    in_unit.replace_program(MACHINE, release)
    _reload()
    context.print_line(f"{MACHINE.unit} can run the agent: configure it in {CONFIG_DIR}, and enable and start it.")
    return 0


def _unit_text() -> str:
    return UNIT_MARKER + _UNIT_TEMPLATE.format(
        config_dir=CONFIG_DIR,
        defaults_file=DEFAULTS_FILE,
        user=USER,
        program=MACHINE.program,
        restart_settings="\n".join(consul_unit.RESTART_SETTINGS),
        clean_stop=CLEAN_STOP_ENV_VAR,
    )


def _has_consul() -> bool:
    """Return whether there is a program, an agent or data of Consul, or a unit for a program in another place."""
    programs = [path.resolve() for path in (Path(MACHINE.program), OTHER_PROGRAM) if path.exists()]
    return (
        any(not program.is_relative_to(releases.INSTALL_DIR) for program in programs)
        or any(MACHINE.program not in path.read_text(errors="replace") for path in _unit_files())
        or Conversion(MACHINE.data_dir).has_consul_log
        or bool(agent_process.find_all())
    )


def _unit_files() -> list[Path]:
    directories = (systemd.UNIT_FILE.parent, *unit_order.OTHER_UNIT_DIRS)
    return [path for directory in directories if (path := Path(directory, MACHINE.unit)).is_file()]


def _make_account() -> None:
    """Create the user and the directories that are missing. An existing configuration stays as it is."""
    try:
        pwd.getpwnam(USER)
    except KeyError:
        group = [f"--gid={USER}"] if any(row.gr_name == USER for row in grp.getgrall()) else ["--user-group"]
        systemd.run_program("useradd", "--system", *group, f"--home-dir={CONFIG_DIR}", "--shell=/bin/false", USER)
    account = pwd.getpwnam(USER)
    for directory in (CONFIG_DIR, Path(MACHINE.data_dir)):
        if not directory.exists():
            directory.mkdir()
            directory.chmod(0o750)
            shutil.chown(directory, account.pw_uid, account.pw_gid)


def require_unused() -> None:
    """Raise Failure if `install` would add a second agent to one that consul.service runs, or will run."""
    is_unused = (
        all(map(_is_own_unit, _unit_files()))
        and not systemd.state(MACHINE.unit).is_wanted
        and not consul_unit.show(MACHINE.unit, "UnitFileState")["UnitFileState"].startswith("enabled")
        and all(agent.program != MACHINE.program for agent in agent_process.find_all())
    )
    if not is_unused:
        raise Failure(
            f"Error: {MACHINE.unit} is this machine's agent: configure it there, or run `install -remove` first"
        )


def make_way() -> None:
    """Let `install` take the name consul.service. The `consul` command stays. Raises Failure and OSError."""
    release = launcher.launched_release()
    delete_files()
    if release and not os.path.lexists(MACHINE.program):
        Path(MACHINE.program).symlink_to(release / "bin/consul")


def remove(context: Context) -> int:
    """Stop the agent, and delete what `run` wrote, but no user, data or configuration. Raises Failure and OSError."""
    if context.on("dry-run"):
        context.print_line(f"Would stop {MACHINE.unit}, and delete {MACHINE.program}. The data would be kept.")
        return 0
    agent = agent_process.find_in(MACHINE.unit)
    # A role may have installed Consul in another place since, with a unit of its own, which hides ours.
    is_our_unit = any(MACHINE.program in path.read_text(errors="replace") for path in _unit_files()[:1])
    if agent.is_ours if agent else is_our_unit:
        if systemd.SYSTEMD_RUN_DIR.is_dir():
            systemd.run_program("systemctl", "stop", MACHINE.unit)
        systemd.run_program("systemctl", "disable", MACHINE.unit)
    delete_files()
    context.print_line(f"Removed the service. Its data, its configuration and the user {USER} were kept.")
    return 0


def delete_files() -> None:
    """Delete what `run` wrote, unless an installer of Consul has replaced it. Raises Failure and OSError."""
    if UNIT_FILE.is_file() and _is_own_unit(UNIT_FILE):
        UNIT_FILE.unlink()
    DEFAULTS_FILE.unlink(missing_ok=True)
    if launcher.is_launcher(Path(MACHINE.program)):
        os.unlink(MACHINE.program)
    in_unit.remove_additions(MACHINE)
    _reload()
    switched.RECORD_FILE.unlink()


def _is_own_unit(path: Path) -> bool:
    return path.read_text(errors="replace").startswith(UNIT_MARKER)


def _reload() -> None:
    if systemd.SYSTEMD_RUN_DIR.is_dir():  # not while an image is built
        consul_unit.reload()
