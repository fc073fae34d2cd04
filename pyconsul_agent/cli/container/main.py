"""Carries out a start plan: prepares the agent's files, and replaces this process with the command."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Collection, Sequence
lazy import subprocess

from pyconsul_agent.cli.container.host import DAC_OVERRIDE, Host, mode_permits
from pyconsul_agent.cli.container.local_config import has_copy, remove_copy, write_copy
from pyconsul_agent.cli.container.plan import StartPlan, User, make_plan, official_config_dir
from pyconsul_agent.cli.container.run_line import docker_run_line
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.errors import format_os_error, os_operation


def main(arguments: Sequence[str]) -> int:
    """Run the container's command. Return an exit code only if no other program takes over."""
    host = Host(os.environ)
    try:
        if arguments and arguments[0] == "cmd:run":
            print(docker_run_line(arguments[1:], host))
            return 0
        plan = make_plan(arguments, host)
        if plan.warnings:
            _report("; ".join(plan.warnings))
        # An earlier copy stays, because an agent in another container may read it again.
        if plan.removes_copy and not has_copy(official_config_dir(host)):
            return _run_and_remove_copy(plan, host)
        _prepare(plan, host)
        with os_operation("exec", plan.command[0]):
            os.execvp(plan.command[0], list(plan.command))  # noqa: S606 -- the container's own command
    except Failure as failure:
        _report(str(failure))
    except OSError as error:
        _report(format_os_error(error, "open"))
    return 1


def _run_and_remove_copy(plan: StartPlan, host: Host) -> int:
    """Run a command without leaving CONSUL_LOCAL_CONFIG, which may have secrets, in a mounted directory."""
    try:
        _prepare(plan, host)
        with os_operation("exec"), subprocess.Popen(plan.command) as child:  # noqa: S603 -- the container's command
            for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
                signal.signal(number, lambda caught, _: child.send_signal(caught))
            exit_code = child.wait()
        return exit_code if exit_code >= 0 else 128 - exit_code  # as a shell reports a signal
    finally:
        _remove_local_config_copy(host)


def _report(message: str) -> None:
    print(f"start: {message}", file=sys.stderr)


def _prepare(plan: StartPlan, host: Host) -> None:
    """Set up the directories and the configuration from the environment. Raises Failure, OSError."""
    if plan.copies_local_config:
        _copy_local_config(host)
    elif plan.local_config_path is not None:  # the agent gets the variable by a flag
        _remove_local_config_copy(host)
    if plan.user is not None:
        for directory in plan.owned_dirs:
            _change_owner(directory, plan.user, recursive=directory == plan.data_dir)
    if plan.data_dir is not None:
        if plan.uses_data_dir:
            user = plan.user or host
            overrides_modes = plan.user is None and bool(host.capabilities & DAC_OVERRIDE)
            require_writable(plan.data_dir, user.uid, user.groups, overrides_modes=overrides_modes)
        os.environ["HOME"] = plan.data_dir
    if plan.working_dir is not None:
        with os_operation("chdir"):
            os.chdir(plan.working_dir)
    if plan.local_config_path is not None:
        write_local_config(plan.local_config_path, host.environ["CONSUL_LOCAL_CONFIG"], plan.user)


def _copy_local_config(host: Host) -> None:
    """Write CONSUL_LOCAL_CONFIG to the configuration directory, or warn: the command may not need it."""
    directory = official_config_dir(host)
    try:
        write_copy(directory, host.environ["CONSUL_LOCAL_CONFIG"])
    except OSError as error:
        _report(
            f"cannot write CONSUL_LOCAL_CONFIG to {directory} ({error.strerror}), so a plain `consul agent` will run "
            "without it. `docker-entrypoint.sh agent` does not need this file"
        )


def _remove_local_config_copy(host: Host) -> None:
    """Remove the copy of CONSUL_LOCAL_CONFIG, or warn."""
    directory = official_config_dir(host)
    try:
        remove_copy(directory)
    except OSError as error:
        _report(f"cannot remove an earlier copy of CONSUL_LOCAL_CONFIG from {directory} ({error.strerror})")


def _change_owner(directory: str, user: User, *, recursive: bool) -> None:
    """Give a directory to the agent's user. Failures are not fatal: `require_writable` checks access later."""
    try:
        if os.stat(directory).st_uid != user.uid:
            os.chown(directory, user.uid, user.gid)
    except OSError:
        return
    if not recursive:
        return
    # Files left by another user, such as an image that ran as root, must be readable too. Symlinks are not followed.
    for parent, subdirectories, files, dir_fd in os.fwalk(directory):
        for name in (*subdirectories, *files):
            try:
                if os.stat(name, dir_fd=dir_fd, follow_symlinks=False).st_uid != user.uid:
                    os.chown(name, user.uid, user.gid, dir_fd=dir_fd, follow_symlinks=False)
            except OSError:
                _report(f"cannot change the owner of {os.path.join(parent, name)}")


def require_writable(directory: str, uid: int, groups: Collection[int], *, overrides_modes: bool) -> None:
    """Raise Failure if the user cannot store the agent's state in the directory."""
    try:
        status = os.stat(directory)
        is_read_only = bool(os.statvfs(directory).f_flag & os.ST_RDONLY)
    except OSError as error:
        raise Failure(f"{directory} cannot be used: {error.strerror}") from None
    if is_read_only:
        raise Failure(f"{directory} is read-only: mount it without :ro")
    if not overrides_modes and not mode_permits(status, os.W_OK | os.X_OK, uid, groups):
        raise Failure(
            f"{directory} belongs to uid {status.st_uid} and is not writable for uid {uid}: chown it, "
            f"start with --user {status.st_uid}, or as root with SETUID, SETGID and CHOWN"
        )


def write_local_config(path: str, text: str, user: User | None) -> None:
    """Write the configuration from the environment to a file that only the agent's user can read."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    original_uid = os.geteuid()
    if user is not None:
        os.seteuid(user.uid)  # we may have SETUID but lack CHOWN
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    finally:
        os.seteuid(original_uid)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
