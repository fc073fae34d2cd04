"""Manages the installed releases. Each is a copy of a download or a virtual environment, and never changes.

This module needs only the standard library, so that `scripts/install` can use it from a bare checkout.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path

from pyconsul_agent.capabilities import (
    Release,
    parse_version,
)
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import download_copy
from pyconsul_agent.cli.installer.lock_file import UNPINNED_ADVICE, describe_departures
from pyconsul_agent.env.download import REFUSED_PACKAGE_FILE, is_download
from pyconsul_agent.env.machine_cas import BUNDLES

INSTALL_DIR = Path("/opt/pyconsul")
RELEASES_DIR = INSTALL_DIR / "releases"
PREVIOUS_FILE = "previous.json"
"""The file in RELEASES that holds the command of the release to roll back to."""
COMMAND_PATH = Path("/usr/bin/pyconsul")
"""The path of the `pyconsul` command.

It is in /usr/bin because sudo on Red Hat systems does not search /usr/local/bin.
"""
OPTIONAL_COMMAND_LINKS = (Path("/usr/local/bin/pyconsul"), Path("/usr/local/bin/consul"), Path("/usr/bin/consul"))
"""Optional links, which follow the active release if the operator has created them."""
PACKAGE_DIR = INSTALL_DIR / "package"
"""The download that the deb and the rpm carry."""
FROM_PACKAGE_FILE = "lib/from-package"
"""The mark of the releases that the package's removal deletes."""
CA_LINK = INSTALL_DIR / "ssl/cert.pem"
"""Where a download's OpenSSL looks for CAs. Python checks rely on it."""
SYSTEM_PYTHON = Path("/usr/bin/python3")
DISTRIBUTION_NAME = "pyconsul-agent"
PACKAGING_TOOLS = ("pip", "setuptools", "wheel")
EXTRA_PACKAGES = ("botocore", "pyyaml")
"""The packages installed by the agent's own extras. pip does not mark these as requested."""
ERROR_LINES_MAX = 8


@contextmanager
def upgrade_lock() -> Iterator[None]:
    """Hold the lock that prevents concurrent upgrades. Raises Failure if another upgrade is running, or OSError."""
    RELEASES_DIR.mkdir(parents=True, exist_ok=True)
    for directory in (RELEASES_DIR.parent, RELEASES_DIR):
        _make_world_readable(directory)
    with open(os.open(RELEASES_DIR / "lock", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Failure("Error: another upgrade is running on this machine: wait for it to finish") from None
        yield


def own_download() -> Path | None:
    """Return the directory that runs this command, if it is a download."""
    return Path(sys.prefix) if is_download(sys.prefix) else None


def release_program(release: Path) -> list[str]:
    """Return the command that runs a release."""
    return [str(release / "bin" / "pyconsul")]


def environment_directory(program: Sequence[str]) -> Path:
    """Return the environment directory whose `bin` contains the program."""
    return Path(program[0]).parent.parent


def build(
    source: str | None,
    packages: Sequence[str],
    active_environment: Path | None,
    environ: Mapping[str, str],
    *,
    lock: bytes | None,
    notify: Callable[[str], None],
) -> Path:
    """Make a new release, with `packages` and those added to `active_environment`. Raises Failure and OSError.

    A download copies itself, and pip replaces its pyconsul if there is a `source`. `lock` is the content of the
    source's lock file, whose packages are installed first. `notify` receives lines for the operator.
    """
    release = RELEASES_DIR / str(max(map(_release_number, _release_directories()), default=0) + 1)
    is_pinned = lock is not None or source is None
    try:
        if download := own_download():
            _copy_download(download, release, environ, is_replaced=source is not None)
        else:
            _create_environment(release, environ)
        if lock is not None:
            _install_locked(release, lock, environ)
        locked_versions = _versions(release) if is_pinned else {}
        for name in (DISTRIBUTION_NAME, *_requested_packages(release)):  # a copy of a release has the added ones too
            locked_versions.pop(name, None)
        if requirements := [*([source] if source else []), *packages]:
            # A download already has the libraries, which pip would otherwise keep as they are.
            options = ["--upgrade", *([] if is_pinned else ["--upgrade-strategy=eager"])] if download else []
            _run([*_pip(release), *requirements, *options], environ, "pip cannot install the new release")
        if DISTRIBUTION_NAME not in _read_installed_packages(release):
            raise Failure(f"Error: {source} is not a release of pyconsul")
        if download and source and (copied_packages := _requested_packages(release)):
            # The source's libraries may have replaced a version that one of these needs.
            pins = [f"{name}=={version}" for name, version in copied_packages.items()]
            _run([*_pip(release), *pins], environ, f"pip cannot keep {', '.join(pins)}; specify another with -with")
        if download:
            download_copy.write_commands(release)
        active_versions = {}
        if active_environment is not None:
            active_versions = _versions(active_environment)
            _reinstall_added(active_environment, release, environ, keeps_dependencies=is_pinned)
        advice = UNPINNED_ADVICE if source else "-with selects another version"
        for line in describe_departures(locked_versions, _versions(release), active_versions, advice):
            notify(line)
        os.sync()  # the unit must never refer to files that could be lost in a power failure
    except BaseException:
        discard(release)
        raise
    return release


def _copy_download(download: Path, release: Path, environ: Mapping[str, str], *, is_replaced: bool) -> None:
    """Copy a download, without its pyconsul if that `is_replaced`. Raises Failure and OSError."""
    is_roots = download == PACKAGE_DIR or download.parent == RELEASES_DIR
    download_copy.copy_tree(download, release, may_link=is_roots)
    if is_replaced:
        _run([*_pip(release, "uninstall"), "--yes", DISTRIBUTION_NAME], environ, "pip cannot replace the release")
        for name in (FROM_PACKAGE_FILE, REFUSED_PACKAGE_FILE):
            (release / name).unlink(missing_ok=True)
    if not CA_LINK.exists():
        CA_LINK.parent.mkdir(exist_ok=True)
        _make_world_readable(CA_LINK.parent)
        CA_LINK.unlink(missing_ok=True)
        CA_LINK.symlink_to(next(filter(os.path.isfile, BUNDLES), BUNDLES[0]))


def _pip(release: Path, verb: str = "install") -> list[str]:
    return [str(release / "bin" / "python"), "-I", "-m", "pip", verb, "--quiet", "--disable-pip-version-check"]


def _install_locked(release: Path, lock: bytes, environ: Mapping[str, str]) -> None:
    """Install the packages of a lock file, with their hashes checked. Raises Failure."""
    marks = "lib/python*/site-packages/*.dist-info/REQUESTED"
    operators_marks = set(release.glob(marks))
    path = _write_new(release / "locked.txt", lock)
    error_prefix = f"pip cannot install the locked dependencies; {UNPINNED_ADVICE}"
    _run([*_pip(release), "--require-hashes", "-r", str(path)], environ, error_prefix)
    # pip marks everything in the file as requested. Any release that performs the next upgrade would take those
    # packages for the operator's, and keep one that is no longer needed.
    for mark in set(release.glob(marks)) - operators_marks:
        mark.unlink()


def _write_new(path: Path, data: bytes) -> Path:
    """Write a file without changing an existing one, which may also be another release's."""
    path.unlink(missing_ok=True)
    path.write_bytes(data)
    return path


def _reinstall_added(
    active_environment: Path, release: Path, environ: Mapping[str, str], *, keeps_dependencies: bool
) -> None:
    """Install the packages that the operator added to the active release, with their versions. Raises Failure.

    With `keeps_dependencies`, their own dependencies keep their versions too, so that a repeated run changes nothing.
    """
    added_packages = _added_packages(active_environment, release)
    if not added_packages:
        return
    command = [*_pip(release), *added_packages]
    error_prefix = f"pip cannot reinstall {', '.join(added_packages)}; specify another version or source with -with"
    if keeps_dependencies:
        installed_names = _read_installed_packages(release).keys()
        other_packages = {
            name: distribution
            for name, distribution in _read_installed_packages(active_environment).items()
            if name not in installed_names and name not in PACKAGING_TOOLS
        }
        lines = "".join(f"{name}=={distribution.version}\n" for name, distribution in other_packages.items())
        command += ["-c", str(_write_new(release / "added.txt", lines.encode()))]
        if is_download(release):  # pip needs no index if the copies suffice
            names = [requirement.partition("==")[0] for requirement in added_packages]
            download_copy.copy_packages(names, other_packages, active_environment, release)
        else:
            error_prefix += ", or let -unpinned update their dependencies"
    _run(command, environ, error_prefix)


def _versions(environment: Path) -> dict[str, str]:
    packages = _read_installed_packages(environment)
    return {name: distribution.version for name, distribution in packages.items() if name not in PACKAGING_TOOLS}


def _requested_packages(release: Path) -> dict[str, str]:
    """Return the versions of the packages that the operator has named."""
    return {
        name: distribution.version
        for name, distribution in sorted(_read_installed_packages(release).items())
        if name not in (DISTRIBUTION_NAME, *PACKAGING_TOOLS) and distribution.read_text("REQUESTED") is not None
    }


def _create_environment(release: Path, environ: Mapping[str, str]) -> None:
    """Create a virtual environment with the running Python, or else with the system's if that is newer.

    An upgrade of the distribution keeps the earlier Python for a while, but removes its `venv` package.
    """
    python = Path(sys.executable).resolve()  # python3.N, which stays the same when the system's default changes
    try:
        _run_venv(python, release, environ)
    except Failure:
        system_python = SYSTEM_PYTHON.resolve()
        minor_version = system_python.name.removeprefix("python3.")
        if not minor_version.isdecimal() or int(minor_version) <= sys.version_info.minor:
            raise
        discard(release)
        _run_venv(system_python, release, environ)


def _run_venv(python: Path, release: Path, environ: Mapping[str, str]) -> None:
    _run([str(python), "-I", "-m", "venv", str(release)], environ, f"{python} cannot create a virtual environment")


def _run(command: Sequence[str], environ: Mapping[str, str], error_prefix: str) -> None:
    result = subprocess.run(  # noqa: S603 - Python and pip
        command, env=environ, umask=0o022, input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
    )
    if result.returncode:
        last_lines = result.stdout.strip().splitlines()[-ERROR_LINES_MAX:]
        raise Failure("\n".join([f"Error: {error_prefix}. Nothing was changed.", *last_lines]))


def _read_installed_packages(environment: Path) -> dict[str, metadata.Distribution]:
    """Return an environment's packages by normalized name.

    The result is empty for a system-wide installation.
    """
    if not (environment / "pyvenv.cfg").exists():
        return {}
    paths = [str(path) for path in environment.glob("lib/python*/site-packages")]
    return {
        download_copy.normalized_name(distribution.name): distribution
        for distribution in metadata.distributions(path=paths)
        if distribution.name
    }


def _added_packages(active_environment: Path | None, release: Path) -> list[str]:
    """Return the packages that the operator added to the active release and that the new release lacks.

    An example is a dependency of Python checks.
    """
    if active_environment is None:
        return []
    installed_names = {*PACKAGING_TOOLS, *_read_installed_packages(release)}
    return [
        f"{name}=={distribution.version}"
        for name, distribution in sorted(_read_installed_packages(active_environment).items())
        if name not in installed_names and (name in EXTRA_PACKAGES or distribution.read_text("REQUESTED") is not None)
    ]


def version_of(program: Sequence[str]) -> str:
    """Return a release's version and location, for messages."""
    environment = environment_directory(program)
    version = version_number(program)
    return f"pyconsul {version} in {environment}" if version else f"pyconsul in {environment}"


def version_number(program: Sequence[str]) -> str | None:
    """Return a release's version without running it, or None if its files do not say."""
    distribution = _read_installed_packages(environment_directory(program)).get(DISTRIBUTION_NAME)
    return distribution.version if distribution else None


def rollback_target(old_program: Sequence[str], new_program: Sequence[str]) -> Sequence[str]:
    """Return what `-rollback` restores after this upgrade. Another build of the same version keeps the one before."""
    earlier_program = previous_program()
    version = version_number(new_program)
    is_same_version = version is not None and version == version_number(old_program)
    if is_same_version and earlier_program and version_number(earlier_program) not in (None, version):
        return earlier_program
    return old_program


def is_same(environment: Path, other_environment: Path) -> bool:
    """Whether two environments have the same Python, the same versions of all packages, and the same pyconsul files.

    Downloads are compared by all their files, so that installing the package again repairs a damaged release.
    """
    if is_download(environment) and is_download(other_environment):
        return download_copy.have_same_files(environment, other_environment)
    return _environment_contents(environment) == _environment_contents(other_environment)


def _environment_contents(environment: Path) -> set[str]:
    contents = {str((environment / "bin" / "python").resolve())}
    contents.update(path.name for path in environment.glob("lib/python*"))
    for name, distribution in _read_installed_packages(environment).items():
        if name not in PACKAGING_TOOLS:
            contents.add(f"{name}=={distribution.version}")
        if name == DISTRIBUTION_NAME:
            own_files = [file for file in distribution.files or () if file.parts[0] == "pyconsul_agent"]
            contents.update(f"{file} {file.hash.value}" for file in own_files if file.hash)
    return contents


def release_of(program: Sequence[str], environ: Mapping[str, str]) -> Release:
    """Ask an installed program for its release. Raises Failure and OSError."""
    result = subprocess.run([*program, "version"], env=environ, capture_output=True, text=True)  # noqa: S603 - a release
    release = parse_version(result.stdout.partition("pyconsul v")[2])
    if release is None:
        reason = result.stderr.strip().rpartition("\n")[2] or "it reports no pyconsul version"
        raise Failure(f"Error: nothing was changed, because {program[0]} does not work: {reason}")
    return release


def previous_program() -> list[str]:
    """Return the command that runs the release from before the last upgrade. It is empty if there was no upgrade."""
    try:
        return [str(word) for word in json.loads((RELEASES_DIR / PREVIOUS_FILE).read_bytes())]
    except OSError, ValueError, TypeError:
        return []


def linked_environment() -> Path | None:
    """Return the environment that the `pyconsul` command links to, if it is a release managed by this module."""
    for link in (COMMAND_PATH, OPTIONAL_COMMAND_LINKS[0]):
        if link.is_symlink() and link.resolve().is_relative_to(INSTALL_DIR.resolve()):
            return environment_directory([str(link.resolve())])
    return None


def running_agents() -> dict[int, Path]:
    """Return the environment below INSTALL_DIR that each running agent uses, by process ID."""
    agents = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            python, *arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            is_agent = "agent" in arguments[:3] and Path(python).is_relative_to(INSTALL_DIR)
            if is_agent and (process / "root").samefile("/"):  # a container has its own installation
                agents[int(process.name)] = environment_directory([python])
    return agents


def link_commands(environment: Path, previous_environment: Path | None) -> None:
    """Point the command symlinks at a release, leaving links to other programs unchanged. Raises OSError."""
    own_dirs = [INSTALL_DIR.resolve(), *([previous_environment / "bin"] if previous_environment else [])]
    for link in (COMMAND_PATH, *OPTIONAL_COMMAND_LINKS):
        target = environment / "bin" / link.name
        is_ours = link.is_symlink() and any(link.resolve().is_relative_to(directory) for directory in own_dirs)
        is_missing = link == COMMAND_PATH and not os.path.lexists(link)
        if (is_ours or is_missing) and target.exists():
            temp_path = link.with_name(f".{link.name}.new")
            temp_path.unlink(missing_ok=True)
            temp_path.symlink_to(target)
            temp_path.replace(link)


def discard(release: Path) -> None:
    """Delete a release if it exists."""
    with suppress(FileNotFoundError):
        shutil.rmtree(release)


def prune(active_environment: Path) -> None:
    """Delete all releases but the active one, the previous one, and any that a running process uses."""
    kept_releases = {active_environment, *([environment_directory(previous_program())] if previous_program() else [])}
    command_lines = b""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # the process has exited
            command_lines += path.read_bytes()
    for release in _release_directories():
        if release not in kept_releases and os.fsencode(f"{release}/") not in command_lines:
            discard(release)


def _release_directories() -> list[Path]:
    return [path for path in RELEASES_DIR.iterdir() if path.name.isdecimal()]


def _release_number(release: Path) -> int:
    return int(release.name)


def make_readable(environment: Path) -> None:
    """Undo the effect of a strict umask on an installation below HOME. Raises OSError."""
    if environment.is_relative_to(INSTALL_DIR):
        parents = [parent for parent in environment.parents if parent.is_relative_to(INSTALL_DIR)]
        for path in (*parents, environment, *environment.rglob("*")):
            _make_world_readable(path)


def _make_world_readable(path: Path) -> None:
    mode = path.lstat().st_mode
    new_mode = mode | (0o555 if mode & stat.S_IXUSR else 0o444)
    if new_mode != mode and not stat.S_ISLNK(mode):
        path.chmod(stat.S_IMODE(new_mode))
