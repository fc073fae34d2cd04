"""Sets up the agent as a systemd service, including its user and directories.

The unit contains only permanent flags. Flags for the first start go into a drop-in under /run, and their secrets go
into files there that only the service can read. Both are deleted when the command exits.
"""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands import agent
from pyconsul_agent.cli.commands.troubleshoot import Outcome
from pyconsul_agent.cli.failures import Failure, fail_on_error, fail_on_os_error
from pyconsul_agent.cli.flags import Value
from pyconsul_agent.cli.installer import releases, systemd, unit_order
from pyconsul_agent.cli.installer.containers import docker_group
from pyconsul_agent.cli.installer.final_report import PAUSE_S, diagnose_service, report
from pyconsul_agent.cli.installer.systemd import NAME, UNIT, run_program
from pyconsul_agent.config.enrolled import TOKEN_FILE_BYTES_MAX
from pyconsul_agent.config.inline_secrets import keys_with_secrets
from pyconsul_agent.config.options import IDENTITY_FILE, Options
from pyconsul_agent.config.secret_files import SecretsNeeded, unavailable_secrets
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives import record
from pyconsul_agent.primitives.text import decode_text
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.enrollment import NEXT_KEY_FILE
from pyconsul_agent.structs.snapshot import SHARED_KEY_NAME
from pyconsul_agent.wire.go.gotypes import parse_duration

DATA_DIR = Path("/var/lib/pyconsul")
CONFIG_DIR = Path("/etc/pyconsul.d")
DROP_IN = systemd.SYSTEMD_RUN_DIR / f"{UNIT}.d" / "first-start.conf"
FIRST_START_DIR = Path("/run/pyconsul-install")
FIRST_START_FILE_FLAGS = ("init-file", "restore", "backup-key-file")
FIRST_START_BOOL_FLAGS = ("init", "trial", "skip-encrypted-ca")
FIRST_START_FLAGS = (*FIRST_START_BOOL_FLAGS, "join-token", "join-token-file", *FIRST_START_FILE_FLAGS)
PATH_FLAGS = ("log-file", "pid-file", "ui-dir")
WAIT_NOTICE_AFTER_S = 8.0
"""The delay after which the command reports what it is waiting for."""


def run(context: Context, agent_flags: Mapping[str, Value], make_way: Callable[[], None]) -> int:
    """Install the service with these flags. `make_way` runs before the first change. Raises Failure."""
    unit_text = systemd.installed_text()
    options = _options(context, agent_flags)
    if "AssertPathExists=" in unit_text and not options.enrolled:
        raise Failure(
            f"Error: {DATA_DIR} has lost its enrollment: provide a new join token, or run `install -remove` first"
        )
    unit = systemd.Unit(
        program=tuple(own_program()),
        flags=(*standard_flags(), *permanent_flags(agent_flags)),
        identity_file=str(DATA_DIR / IDENTITY_FILE) if options.enrolled else "",
        docker_group=docker_group(options, context.make_env().files),
    )
    if unit.docker_group:
        context.err.write(
            f"To access the Docker socket, the agent joins the group {unit.docker_group}, which is equivalent to "
            "root access\n"
        )
    if context.on("dry-run"):
        context.print_line(
            f"Would create the user {NAME} and the directories {DATA_DIR} and {CONFIG_DIR} if they are missing, "
            "and start this unit."
        )
        if options.enrolled:
            context.print_line(
                f"The flags and secrets for the first start would be passed in {FIRST_START_DIR}, which "
                "is then deleted."
            )
        if systemd.SYSTEMD_RUN_DIR.is_dir():
            unit = unit_order.fit_to_machine(unit)
        context.out.write(f"\n# {systemd.UNIT_FILE}\n{unit.text()}")
        return 0
    with fail_on_error("Error", OSError):
        make_way()
    make_account()
    require_runnable(unit.program)
    is_new_cluster = context.on("init") and not (DATA_DIR / IDENTITY_FILE).exists()
    with interruptible(), _first_start_drop_in(unit.command, agent_flags, options):
        outcome = _activate_unit(context, options, unit, unit_text)
    return report(context, options, outcome, has_created_cluster=is_new_cluster)


def standard_flags() -> tuple[str, str]:
    """Return the flags that every unit has."""
    return f"-config-dir={CONFIG_DIR}", f"-data-dir={DATA_DIR}"


def _sources_of(given_flags: Mapping[str, Value], environ: Mapping[str, str]) -> Sources:
    """Return the sources of the service's configuration: its directory, and the given flags."""
    given_paths = given_flags.get("paths")
    paths = [
        *([str(CONFIG_DIR)] if CONFIG_DIR.is_dir() else []),
        *(given_paths if isinstance(given_paths, list) else ()),
    ]
    return agent.sources_from_flags({**given_flags, "paths": paths}, environ)


def _options(context: Context, given_flags: Mapping[str, Value]) -> Options:
    """Return the options that the service will have, so that mistakes surface before any change. Raises Failure."""
    environ = {name: value for name, value in context.environ.items() if name.startswith("PYCONSUL_JOIN_TOKEN")}
    is_enrolled = (DATA_DIR / IDENTITY_FILE).exists()
    service_copy_flags = {
        name: str(_service_copy_path(name, given_flags[name]))
        for name in FIRST_START_FILE_FLAGS
        if is_enrolled and name in given_flags
    }
    if is_enrolled:
        given_flags = _with_piped_token(given_flags)
    sources = _sources_of({"data-dir": str(DATA_DIR), **given_flags, **service_copy_flags}, environ)
    with fail_on_error("Error", ConfigError):
        options = service_options(context, sources)
    secret_flags = [f"-{name}" for name in agent.OBSOLETE_FLAGS if name in given_flags and name.endswith("-token")]
    if secret_keys := [*keys_with_secrets(_sources_of(given_flags, {})), *secret_flags]:
        raise Failure(
            f"Error: every user can read the unit's flags, so they cannot set {', '.join(secret_keys)}: put that into "
            f"a file in {CONFIG_DIR} that only root and the group {NAME} can read"
        )
    if Path(options.data_dir) != DATA_DIR:
        raise Failure(
            f"Error: the service keeps its data in {DATA_DIR}: omit -data-dir, and mount the data disk there instead"
        )
    has_join_token = environ or given_flags.keys() & {"join-token", "join-token-file"}
    if has_join_token and is_enrolled and options.enrolled and not _needed_token(options):
        context.err.write(
            f"The join token is ignored: {DATA_DIR} already belongs to an enrolled {options.enrolled.role}\n"
        )
    return options


def service_options(context: Context, sources: Sources) -> Options:
    """Return the service's options, as far as they can be known outside its unit. Raises ConfigError.

    A missing secret file is only a warning, because systemd's credentials exist only inside the unit.
    """
    sources = record.replace(sources, secrets_needed=SecretsNeeded.AVAILABLE)
    options = agent.build_options(sources, context.make_env())
    for problem in unavailable_secrets(options):
        context.err.write(f"Warning: {problem}. The agent starts only if it can read that file in its unit.\n")
    return options


def _with_piped_token(given_flags: Mapping[str, Value]) -> Mapping[str, Value]:
    """Read the join token now if -join-token-file is a pipe.

    An agent that is already enrolled would not wait for the pipe, but the token may be needed to promote it to a
    server.
    """
    path = Path(str(given_flags.get("join-token-file", "")))
    if "join-token" in given_flags or not path.is_fifo():
        return given_flags
    with fail_on_os_error("Error: -join-token-file: "), path.open("rb") as pipe:
        token = decode_text(pipe.read(TOKEN_FILE_BYTES_MAX), "replace")
    return {name: value for name, value in given_flags.items() if name != "join-token-file"} | {"join-token": token}


def _needed_token(options: Options) -> str:
    """Return the join token if the next start uses it: to enroll, for a promotion, or after a retirement."""
    if options.enrolled is None:
        return ""
    if (DATA_DIR / NEXT_KEY_FILE).exists() and options.enrolled.unused_token:
        return options.enrolled.unused_token
    return options.enrolled.join_token


def own_program() -> list[str]:
    """Return the command line that starts this program."""
    script = Path(sys.argv[0]).resolve()
    return [str(script)] if script.name in (NAME, "consul") else [sys.executable, "-m", "pyconsul_agent"]


def permanent_flags(given_flags: Mapping[str, Value]) -> Iterator[str]:
    """Yield the unit's permanent flags. Paths are made absolute, since a service starts in `/`."""
    for name, value in given_flags.items():
        if name in (*FIRST_START_FLAGS, "data-dir"):
            continue
        if isinstance(value, bool):
            yield f"-{name}" if value else f"-{name}=false"
        elif isinstance(value, dict):
            yield from (f"-{name}={key}:{item}" for key, item in value.items())
        elif isinstance(value, list) and name == "paths":
            paths = [path for item in value if (path := Path(item).absolute()) != CONFIG_DIR]
            yield from (f"-config-{'dir' if path.is_dir() else 'file'}={path}" for path in paths)
        elif isinstance(value, list):
            yield from (f"-{name}={item}" for item in value)
        else:
            yield f"-{name}={os.path.join(os.getcwd(), str(value)) if value and name in PATH_FLAGS else value}"


def make_account() -> None:
    """Create the user and the configuration directory. systemd creates the data directory. Raises Failure."""
    try:
        pwd.getpwnam(NAME)
    except KeyError:
        run_program(
            "useradd", "--system", "--user-group", "--home-dir", str(DATA_DIR), "--shell", "/usr/sbin/nologin", NAME
        )
    if not CONFIG_DIR.exists():
        CONFIG_DIR.mkdir()
        _make_group_readable(CONFIG_DIR)


def require_runnable(program: Sequence[str]) -> None:
    """Raise Failure unless the service's user can run a program.

    A program under /opt/pyconsul is made readable first.
    """
    with fail_on_error("Error", OSError):
        releases.make_readable(releases.environment_directory(program))
    if not _is_run_by_user(program):
        raise Failure(f"Error: the user {NAME} cannot run {program[0]}: install the download instead")


def _is_run_by_user(program: Sequence[str]) -> bool:
    account = pwd.getpwnam(NAME)
    try:
        result = subprocess.run(  # noqa: S603 - this program
            [*program, "version"],
            user=account.pw_uid,
            group=account.pw_gid,
            extra_groups=[],
            env={},
            cwd="/",
            capture_output=True,
        )
    except PermissionError, FileNotFoundError:
        return False
    return result.returncode == 0


def _make_group_readable(path: Path) -> None:
    """Make a path readable by the service's group, but not by other users."""
    os.chown(path, -1, pwd.getpwnam(NAME).pw_gid)
    path.chmod(0o750 if path.is_dir() else 0o640)


@contextmanager
def interruptible() -> Iterator[None]:
    """Treat SIGHUP and SIGTERM like Ctrl-C inside the block, so that partial changes are undone.

    Only the first signal counts, because another would interrupt the cleanup. `timeout` always sends two: one to the
    command, and one to its process group.
    """
    is_interrupted = False

    def interrupt(number: int, frame: object) -> None:
        nonlocal is_interrupted
        if not is_interrupted:
            is_interrupted = True
            raise KeyboardInterrupt

    handlers = {
        signal_number: signal.signal(signal_number, interrupt)
        for signal_number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextmanager
def _first_start_drop_in(command: Sequence[str], given_flags: Mapping[str, Value], options: Options) -> Iterator[None]:
    """Give the unit the flags for the first start, for the duration of the block."""
    try:
        _forget_first_start()
        is_enrolled = (DATA_DIR / IDENTITY_FILE).exists()
        if _needed_token(options) or (options.enrolled and not is_enrolled):
            first_start_args = list(_first_start_flags({} if is_enrolled else given_flags, _needed_token(options)))
            DROP_IN.parent.mkdir(exist_ok=True)
            DROP_IN.write_text(systemd.first_start_text([*command, *first_start_args]))
            DROP_IN.parent.chmod(0o755)
            DROP_IN.chmod(0o644)
        yield
    finally:
        _forget_first_start()
        run_program("systemctl", "daemon-reload")


def _first_start_flags(given_flags: Mapping[str, Value], join_token: str) -> Iterator[str]:
    """Yield the flags for the first start, and create the file copies that they refer to."""
    FIRST_START_DIR.mkdir(mode=0o700)
    _make_group_readable(FIRST_START_DIR)
    yield from (f"-{name}" for name in FIRST_START_BOOL_FLAGS if given_flags.get(name))
    if join_token:
        (FIRST_START_DIR / "join-token").write_text(join_token)
        _make_group_readable(FIRST_START_DIR / "join-token")
        yield f"-join-token-file={FIRST_START_DIR / 'join-token'}"
    for name in FIRST_START_FILE_FLAGS:
        if name in given_flags:
            copy_path = _service_copy_path(name, given_flags[name])
            _copy_for_service(name, Path(str(given_flags[name])), copy_path)
            yield f"-{name}={copy_path}"
    if "restore" in given_flags and (ca_key := Path(str(given_flags["restore"])).parent / SHARED_KEY_NAME).exists():
        _copy_for_service("restore", ca_key, FIRST_START_DIR / SHARED_KEY_NAME)


def _copy_for_service(flag: str, source: Path, copy_path: Path) -> None:
    with fail_on_os_error(f"Error: -{flag}: "):
        copy_path.write_bytes(source.read_bytes())  # it may be a pipe
    _make_group_readable(copy_path)


def _service_copy_path(flag: str, path: Value) -> Path:
    """Return the path at which the service reads its copy of a file given by a flag.

    The file name is preserved, because the agent uses it to detect a finished restore.
    """
    return FIRST_START_DIR / f"{flag}.{Path(str(path)).name}"


def _forget_first_start() -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(FIRST_START_DIR)
    DROP_IN.unlink(missing_ok=True)


def replace_unit(context: Context, options: Options, unit: systemd.Unit) -> Outcome | None:
    """Replace the installed unit and restart the agent.

    Returns None without starting the agent if the service is stopped. Raises Failure.
    """
    old_unit_text = systemd.installed_text()
    old_state = systemd.state()
    has_restarted = False
    try:
        text = load_fitted_unit(context, unit, old_unit_text)
        if f"path={unit.program[0]} " not in systemd.unit_property("ExecStart"):
            raise Failure(f"Error: a drop-in overrides ExecStart: remove that line with `systemctl edit {NAME}`")
        has_restarted = old_state.is_wanted
        unit_order.update_alias(text)
        if not old_state.is_wanted:
            return None
        systemd.restart()
        return wait_until_healthy(context, options, old_state.invocation)
    except (Failure, KeyboardInterrupt) as error:
        if isinstance(error, Failure) or not _has_started_since(old_state):
            _restore_unit(context, old_unit_text, restart=has_restarted)
        raise


def _activate_unit(context: Context, options: Options, unit: systemd.Unit, previous_text: str) -> Outcome:
    """Start the unit unless it is already running unchanged, and wait. If the agent fails, restore the earlier unit."""
    old_state = systemd.state()
    try:
        text = load_fitted_unit(context, unit, previous_text)
        unit_order.update_alias(text)
        run_program("systemctl", "enable", UNIT)
        if text == previous_text and systemd.state().is_running and not _needed_token(options):
            return wait_until_healthy(context, options, None)
        systemd.restart()
        return wait_until_healthy(context, options, old_state.invocation)
    except (Failure, KeyboardInterrupt) as error:
        if isinstance(error, Failure) or not systemd.state().is_running:
            if not old_state.is_wanted:
                run_program("systemctl", "stop", UNIT)
            _restore_unit(context, previous_text, restart=old_state.is_wanted)
        raise


def load_fitted_unit(context: Context, unit: systemd.Unit, installed_text: str) -> str:
    """Write and load the unit with the orderings that this machine allows, and return its text. Raises Failure.

    That can take three rounds. systemd reads drop-ins only for a unit that exists, and a cycle through the
    installed `Before=` looks like one through the alias until it is gone.
    """
    run_program("systemctl", "daemon-reload")
    for _ in range(3):
        text = unit_order.fit_to_machine(unit).text()
        if text == installed_text:
            break
        _write_unit(context, text)
        run_program("systemctl", "daemon-reload")
        installed_text = text
    return installed_text


def _has_started_since(old_state: systemd.State) -> bool:
    now = systemd.state()
    return now.is_running and now.invocation != old_state.invocation


def wait_s(context: Context) -> float:
    """Return the value of `-wait`."""
    return seconds(parse_duration(context.text("wait")))


def wait_until_healthy(context: Context, options: Options, old_invocation: str | None, unit: str = UNIT) -> Outcome:
    """Wait until `troubleshoot` finds no problems or the timeout expires, and return its last result.

    `old_invocation` is the systemd invocation from before the restart, which is expected to exit. Raises Failure if no
    agent is running.
    """
    started_at = time.monotonic()
    name = unit.removesuffix(".service")
    invocation = ""
    has_printed_notice = False
    while True:
        now = systemd.state(unit)
        is_restarting = now.invocation == old_invocation and now.is_wanted
        if not is_restarting and (now.has_ended or invocation not in ("", now.invocation)):
            cause = systemd.failure_cause(invocation or now.invocation)
            raise Failure(f"Error: {cause or f'the agent has exited: see `journalctl -u {name}` for the reason'}")
        if now.pid and not is_restarting:
            invocation = now.invocation
        outcome = diagnose_service(context, options) if now.is_running and not is_restarting else None
        waited_s = time.monotonic() - started_at
        has_timed_out = waited_s >= wait_s(context)
        if outcome and (not outcome.is_broken or has_timed_out):
            return outcome
        if has_timed_out:
            cause = systemd.last_error_line(invocation) or f"see `journalctl -u {name}`"
            raise Failure(f"Error: the agent is not ready after {context.text('wait')} (-wait): {cause}")
        if waited_s >= WAIT_NOTICE_AFTER_S and not has_printed_notice:
            cause = "`troubleshoot` still reports a problem" if outcome else systemd.last_error_line(invocation)
            context.err.write(f"Waiting up to {context.text('wait')}: {cause or 'the agent is starting'}\n")
            has_printed_notice = True
        time.sleep(PAUSE_S)


def _write_unit(context: Context, text: str) -> None:
    context.make_env().files.write_atomic(str(systemd.UNIT_FILE), text.encode(), mode=0o644)


def _restore_unit(context: Context, previous_text: str, *, restart: bool) -> None:
    """Restore the earlier unit, or delete the new one if there was none."""
    if not previous_text:
        delete_unit()
        return
    _forget_first_start()
    if systemd.UNIT_FILE.read_text(errors="replace") != previous_text:
        _write_unit(context, previous_text)
    run_program("systemctl", "daemon-reload")
    if restart:
        unit_order.update_alias(previous_text)
        systemd.restart()


def delete_unit() -> None:
    """Stop the agent, and delete its unit. Raises Failure."""
    run_program("systemctl", "disable", "--now", UNIT)
    systemd.UNIT_FILE.unlink()
    _forget_first_start()
    run_program("systemctl", "daemon-reload")


def uninstall(context: Context) -> int:
    """Remove the service, and keep its data. Raises Failure."""
    if not systemd.installed_text():
        context.print_line(f"Nothing to remove: there is no {systemd.UNIT_FILE}")
    elif context.on("dry-run"):
        kept_items = f"{DATA_DIR}, {CONFIG_DIR} and the user {NAME}"
        context.print_line(f"Would stop the agent and delete {systemd.UNIT_FILE}. {kept_items} would be kept.")
    else:
        delete_unit()
        context.print_line(f"Removed the service. {DATA_DIR}, {CONFIG_DIR} and the user {NAME} were kept.")
        if (DATA_DIR / IDENTITY_FILE).exists():
            context.print_line(
                "The machine stays enrolled until `pyconsul cluster retire NODE` is run on another server."
            )
    return 0
