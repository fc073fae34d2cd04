"""`upgrade` against stand-ins for systemd and pip. tests/integration/test_machine_changes.py has the real ones."""

import json
import os
import shutil
import signal
import subprocess
import sys
import zipfile
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyconsul_agent.capabilities import OLDEST_RELEASE
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import quorum, releases, service, systemd, turns, upgrade
from tests.support.processes import ROOT
from tests.unit.cli.installer.systemd_support import command, enroll, fake_system

RELEASED_MARKER = (
    "# Written by `pyconsul install`, which replaces it. `systemctl edit pyconsul` keeps settings of your own.\n"
)


def add_package(environment, name, version, *, is_requested=True):
    info = environment / f"lib/python3.15/site-packages/{name}-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    if is_requested:
        (info / "REQUESTED").touch()


def make_environment(path):
    (path / "bin").mkdir(parents=True)
    (path / "bin/python").symlink_to(sys.executable)
    (path / "bin/pyconsul").touch()
    (path / "pyvenv.cfg").touch()


def fake_pip(words, environ, failed):
    """A source is a file that is named after its version."""
    if "venv" in words:
        make_environment(Path(words[-1]))
        return
    arguments = list(words[words.index("--disable-pip-version-check") + 1 :])
    if "-c" in arguments:  # the added packages depend on everything in the file
        for line in Path(arguments.pop()).read_text().split():
            add_package(releases.environment_directory(words), *line.split("=="), is_requested=False)
        arguments.pop()
    if arguments[:2] == ["--require-hashes", "-r"]:
        arguments = Path(arguments[2]).read_text().split()
    environment = releases.environment_directory(words)
    for requirement in arguments:
        name, version = requirement.split("==") if "==" in requirement else ("pyconsul_agent", Path(requirement).name)
        if version == "missing":
            raise Failure(f"Error: {failed}. Nothing was changed.")
        for info in environment.glob(f"lib/*/*/{name}-*"):
            shutil.rmtree(info)
        add_package(environment, name, version)


@pytest.fixture
def system(tmp_path, monkeypatch):
    """A client of release 1, installed in /opt/pyconsul itself. No release has `upgrade`, so this process activates."""
    fake = fake_system(tmp_path, monkeypatch)
    monkeypatch.setattr(releases, "_run", fake_pip)
    monkeypatch.setattr(releases, "release_of", lambda *_: OLDEST_RELEASE)
    monkeypatch.setattr(upgrade, "is_older_release", lambda _: True)
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr(service, "own_program", lambda: releases.release_program(releases.INSTALL_DIR))
    monkeypatch.chdir(tmp_path)
    for version in "234":
        Path(version).touch()
    make_environment(releases.INSTALL_DIR)
    add_package(releases.INSTALL_DIR, "pyconsul_agent", "1")
    releases.OPTIONAL_COMMAND_LINKS[0].symlink_to(releases.INSTALL_DIR / "bin/pyconsul")
    assert command("install", "-bind=10.0.0.9", "-node-meta=a:b c")[0] == 0
    return fake


def active():
    """Return the version that the unit runs, to which all commands must lead too."""
    program = systemd.installed_unit().program
    assert releases.OPTIONAL_COMMAND_LINKS[0].resolve() == Path(program[0])
    return releases.version_of(program).split()[1]


def installed_releases():
    return sorted(path.name for path in releases.RELEASES_DIR.iterdir() if path.is_dir())


def test_upgrade_keeps_flags_and_restarts_without_leave(system):
    flags = systemd.installed_unit().flags
    assert command("upgrade", "2")[0] == 0
    assert (active(), systemd.installed_unit().flags, system.signals) == ("2", flags, [signal.SIGUSR2])
    assert releases.COMMAND_PATH.resolve() == releases.RELEASES_DIR / "1/bin/pyconsul"


@pytest.mark.parametrize("words", [("install", "-bind=10.0.0.9"), ("upgrade", "2"), ("install", "-remove")])
def test_commands_accept_unit_file_from_older_release(system, words):
    settings = [line for line in systemd.installed_text().splitlines(keepends=True) if not line.startswith("#")]
    systemd.UNIT_FILE.write_text("".join([RELEASED_MARKER, *settings, "# DNS on port 53, where it is wanted.\n"]))
    assert command(*words)[0] == 0
    assert "where it is wanted" not in systemd.installed_text()


def test_upgrade_and_rollback_are_idempotent(system):
    command("upgrade", "2")
    assert command("upgrade", "2")[1].startswith("Nothing to do")
    assert (len(system.starts), installed_releases()) == (2, ["1"])
    assert [command("upgrade", "-rollback")[0] for _ in range(2)] == [0, 1]
    assert (active(), len(system.starts)) == ("1", 3)


def test_only_the_active_and_the_previous_release_are_kept(system):
    for version in "234":
        command("upgrade", version)
    assert installed_releases() == ["2", "3"]
    command("upgrade", "-rollback")
    assert active() == "3"


def test_upgrade_preserves_operator_installed_packages(system):
    add_package(releases.INSTALL_DIR, "redis", "5")
    add_package(releases.INSTALL_DIR, "botocore", "1.40", is_requested=False)
    add_package(releases.INSTALL_DIR, "obsolete", "1", is_requested=False)
    command("upgrade", "2")
    names = sorted(path.name.split("-")[0] for path in releases.RELEASES_DIR.glob("1/lib/*/*/*"))
    assert names == ["botocore", "pyconsul_agent", "redis"]


def make_source(version, lock, archive_format=None):
    """Create a checkout or a source archive that `fake_pip` takes for this version."""
    checkout = Path("checkouts", version)
    (checkout / "requirements").mkdir(parents=True)
    (checkout / "requirements/runtime.txt").write_text(lock)
    if archive_format is None:
        return str(checkout)
    return str(Path(shutil.make_archive("archive", archive_format, "checkouts")).rename(version))


def active_packages():
    environment = releases.environment_directory(systemd.installed_unit().program)
    return {path.name.removesuffix(".dist-info") for path in environment.glob("lib/*/*/*")}


@pytest.mark.parametrize("archive_format", [None, "gztar", "zip"])
def test_locked_versions_are_installed_and_a_repeated_run_restarts_nothing(system, archive_format):
    source = make_source("5", "uvloop==0.23.0", archive_format)
    assert "lock file" not in command("upgrade", source)[2]
    assert active_packages() == {"pyconsul_agent-5", "uvloop-0.23.0"}
    assert command("upgrade", source)[1].startswith("Nothing to do")
    assert system.signals == [signal.SIGUSR2]


def test_locked_package_never_counts_as_added(system):
    command("upgrade", make_source("5", "uvloop==0.23.0 obsolete==1"), "-with", "redis==5")
    command("upgrade", make_source("6", "uvloop==0.24.0"))
    (environment,) = releases.RELEASES_DIR.glob("2/lib/*/*")
    assert [path.parent.name for path in environment.glob("[!p]*/REQUESTED")] == ["redis-5.dist-info"]


def test_dependencies_of_added_packages_keep_their_versions_unless_unpinned(system):
    add_package(releases.INSTALL_DIR, "redis", "5")
    add_package(releases.INSTALL_DIR, "hiredis", "3", is_requested=False)
    source = make_source("5", "uvloop==0.23.0")
    command("upgrade", source)
    assert active_packages() == {"pyconsul_agent-5", "uvloop-0.23.0", "redis-5", "hiredis-3"}
    assert "lock file" not in command("upgrade", "-unpinned", source)[2]
    assert active_packages() == {"pyconsul_agent-5", "redis-5"}


def test_failure_of_the_locked_step_changes_nothing_and_names_the_flag(system):
    damaged_archive = Path(make_source("6", "uvloop==0.23.0" + " " * 100_000, "tar"))
    damaged_archive.write_bytes(damaged_archive.read_bytes()[:20_000])
    for source in (make_source("5", "uvloop==missing"), str(damaged_archive)):
        code, _, err = command("upgrade", source)
        assert (code, active(), installed_releases()) == (1, "1", [])
        assert "-unpinned" in err and "Nothing was changed" in err


def test_wheel_is_installed_with_a_notice(system):
    with zipfile.ZipFile("2", "w") as wheel:
        wheel.writestr("pyconsul_agent/__init__.py", "")
    code, _, err = command("upgrade", "2")
    assert (code, active()) == (0, "2") and "has no lock file" in err


def test_changed_and_downgraded_locked_versions_are_reported(system):
    add_package(releases.INSTALL_DIR, "aiohttp", "3.100.0", is_requested=False)
    add_package(releases.INSTALL_DIR, "h2", "4.4", is_requested=False)
    _, _, err = command("upgrade", make_source("5", "aiohttp==3.14.5 h2==4.4.0 idna==3.22"), "-with", "idna==3.30")
    assert err.splitlines()[1:3] == [
        "This downgrades aiohttp from 3.100.0 to 3.14.5; -unpinned installs the newest compatible versions instead.",
        "An added package has changed idna from the locked version 3.22 to 3.30.",
    ]
    assert "h2" not in err


def test_failed_release_is_reverted_and_rollback_target_kept(system):
    command("upgrade", "2")
    system.after_start, system.log = "activating auto-restart", "==> it is broken\n"
    code, _, err = command("upgrade", "3")
    assert (code, active(), installed_releases(), len(system.starts)) == (1, "2", ["1"], 4)
    assert "it is broken\nThe service stays on pyconsul 2" in err
    assert releases.previous_program() == releases.release_program(releases.INSTALL_DIR)


@pytest.mark.parametrize("cause", ["invalid config key", "overrides ExecStart", "does not exist", "another upgrade"])
def test_rejected_upgrade_restarts_nothing(system, cause):
    before = systemd.installed_text()
    if cause == "invalid config key":
        (service.CONFIG_DIR / "wrong.hcl").write_text("no_such_key = 1")
    elif cause == "overrides ExecStart":
        system.overriding_program = "/other"
    if cause == "another upgrade":
        with releases.upgrade_lock():
            code, _, err = command("upgrade", "2")
    else:
        code, _, err = command("upgrade", "missing" if cause == "does not exist" else "2")
    assert code == 1 and cause in err
    assert (systemd.installed_text(), len(system.starts)) == (before, 1)


def test_stopped_service_stays_stopped(system):
    system.state = "inactive dead"
    assert "was not running" in command("upgrade", "2")[1]
    assert (active(), system.state) == ("2", "inactive dead")


def make_servers(health):
    """One letter for each server from n1 on: L leads, h is healthy, u is unhealthy, n has no vote."""
    return [
        {"Name": f"n{number}", "Leader": letter == "L", "Voter": letter != "n", "Healthy": letter != "u"}
        for number, letter in enumerate(health, 1)
    ]


@pytest.mark.parametrize(
    ("health", "may_stop"),
    [
        ("L", True),
        ("hL", True),
        ("hLh", True),
        ("uLh", True),
        ("hLu", False),
        ("hLun", False),
        ("nLhu", True),
        ("hLhhu", True),
        ("hLhu", False),
        ("", False),
    ],
)
def test_server_may_stop_if_others_have_quorum(health, may_stop):
    assert (quorum.quorum_obstacle(make_servers(health), "n1") is None) == may_stop


def test_leader_waits_for_quorum_and_transfers_leadership(system, monkeypatch):
    enroll("server")
    health, requests, taken_turns = ["Lhu"], [], []
    api = SimpleNamespace(
        reply=lambda _: SimpleNamespace(status=429, body=json.dumps({"Servers": make_servers(health[0])}).encode()),
        json=requests.append,
    )
    monkeypatch.setattr(quorum, "operator_client", lambda *_: api)
    monkeypatch.setattr(turns, "own_turn", lambda *_: nullcontext(taken_turns.append(health[0])))
    assert "unhealthy: n3. -force" in command("upgrade", "-wait=0s", "2")[2]
    assert (active(), requests) == ("1", [])
    assert command("upgrade", "-force", "2")[0] == 0
    health[0] = "hLh"
    assert command("upgrade", "3")[0] == 0
    assert [request.path.rpartition("/")[2] for request in requests] == ["transfer-leader"]
    for health[0], version in (("hL", "4"), ("nLhh", "2")):
        assert command("upgrade", version)[0] == 0
    assert taken_turns == ["hLh"]  # none with -force, with two voters, or without a vote


def test_command_runs_from_checkout_without_dependencies():
    done = subprocess.run(
        [sys.executable, "-S", "-m", "pyconsul_agent", "upgrade", "-help"], cwd=ROOT, capture_output=True
    )
    assert done.returncode == 0, done.stderr


def test_install_script_names_a_chosen_python_that_is_unsuitable():
    done = subprocess.run(
        [ROOT / "scripts/install"], env={**os.environ, "PYTHON": "false"}, capture_output=True, text=True
    )
    assert done.returncode == 1
    assert done.stderr == "Error: false is not Python 3.15 or later: set PYTHON to the path of one that is\n"


@pytest.mark.parametrize(("system_python", "version"), [("python3.99", "2"), ("python3.9", "1")])
def test_upgrade_uses_a_newer_system_python_if_its_own_lacks_venv(system, monkeypatch, system_python, version):
    def run(words, environ, failed):
        if "venv" in words and not words[0].endswith(system_python):
            raise Failure(failed)
        fake_pip(words, environ, failed)

    monkeypatch.setattr(releases, "_run", run)
    monkeypatch.setattr(releases, "SYSTEM_PYTHON", Path(system_python))
    command("upgrade", "2")
    assert active() == version


def test_install_and_upgrade_only_warn_of_a_missing_secret_file(system, tmp_path, monkeypatch):
    (service.CONFIG_DIR / "secrets.hcl").write_text(f'acl {{ tokens {{ agent_file = "{tmp_path}/credential" }} }}')
    for arguments in (("install", "-bind=10.0.0.9"), ("upgrade", "2")):
        code, _, err = command(*arguments)
        assert code == 0
        assert "secrets.hcl: acl.tokens.agent_file: the file does not exist" in err
    assert active() == "2"


def test_second_upgrade_of_the_same_version_keeps_the_rollback(system):
    for words in (["2"], ["3"], ["3", "-with", "extra==1"], ["3", "-with", "extra==2"]):
        assert command("upgrade", *words)[0] == 0
    assert installed_releases() == ["1", "4"]
    assert (command("upgrade", "-rollback")[0], active()) == (0, "2")


def test_unit_keeps_the_first_line_that_the_previous_release_looks_for():
    assert systemd.Unit(("/p",), ()).text().startswith(RELEASED_MARKER)


@pytest.mark.parametrize(
    "line",
    [
        *("upgrade 3", "upgrade -force 3", "upgrade -rollback", "upgrade -switch-to=RELEASE -wait=2m -force=False"),
        *("install -bind=10.0.0.8", "install -from-consul", "install -as-consul", "install -remove"),
    ],
)
def test_machine_with_the_layout_of_0_12s_switch_is_refused_before_any_change(system, tmp_path, line):
    def state():
        return {path: path.lstat().st_mtime_ns for path in tmp_path.rglob("*")}, len(system.starts), system.state

    assert command("upgrade", "2")[0] == 0
    systemd.CONSUL_DROP_IN.touch()
    before = state()
    code, _, err = command(*line.replace("RELEASE", str(releases.INSTALL_DIR)).split())
    assert (code, state()) == (1, before)
    assert "with pyconsul 0.13.0 installed, run `sudo pyconsul install -from-consul` first" in err


def test_release_activates_itself_with_the_flags_that_0_13_passes(system):
    release = releases.RELEASES_DIR / "1"
    make_environment(release)
    add_package(release, "pyconsul_agent", "2")
    code, out, _ = command("upgrade", f"-switch-to={release}", "-wait=2m", "-force=False")
    assert (code, active()) == (0, "2")
    assert out.startswith(f"Activated pyconsul 2 in {release}, in place of pyconsul 1 in {releases.INSTALL_DIR}.")


def test_module_that_0_13_imports_before_it_links_the_command_to_a_release_exists():
    subprocess.run([sys.executable, "-S", "-c", "import pyconsul_agent.cli.switched"], cwd=ROOT, check=True)


def test_step_back_before_the_oldest_release_is_refused_even_with_force(system, monkeypatch):
    monkeypatch.setattr(releases, "release_of", lambda *_: (0, 12, 0))
    code, _, err = command("upgrade", "-force", "2")
    assert (code, active(), system.signals) == (1, "1", [])
    assert "Take every machine back to 0.13.0 first" in err


def test_step_from_the_oldest_release_is_made_while_the_agent_runs(system):
    shutil.rmtree(next(releases.INSTALL_DIR.glob("lib/*/*/pyconsul_agent-*")))
    add_package(releases.INSTALL_DIR, "pyconsul_agent", "0.13.0")
    assert (command("upgrade", "2")[0], active()) == (0, "2")


def test_step_from_before_the_oldest_release_needs_a_stopped_agent(system):
    shutil.rmtree(next(releases.INSTALL_DIR.glob("lib/*/*/pyconsul_agent-*")))
    add_package(releases.INSTALL_DIR, "pyconsul_agent", "0.12.0")
    code, _, err = command("upgrade", "2")
    assert (code, active(), system.signals) == (1, "0.12.0", [])
    assert "Upgrade every machine to 0.13.0 first, or stop all agents" in err
    system.state = "inactive dead"
    assert (command("upgrade", "2")[0], active()) == (0, "2")


@pytest.mark.parametrize("module", ["_ctypes", "_ssl", "zlib"])
def test_incomplete_python_is_refused_before_a_release_is_built(system, monkeypatch, module):
    monkeypatch.setitem(sys.modules, module, None)
    monkeypatch.setattr(releases, "build", lambda *_, **__: pytest.fail("a release was built"))
    code, _, err = command("upgrade", "2")
    assert code == 1
    assert f"cannot import {module.removeprefix('_')}:" in err


def test_client_is_upgraded_without_sqlite_but_a_new_machine_is_refused(system, monkeypatch):
    monkeypatch.setitem(sys.modules, "_sqlite3", None)
    assert command("upgrade", "2")[0] == 0
    monkeypatch.setattr(systemd, "installed_unit", lambda: None)
    code, _, err = command("upgrade", "3")
    assert code == 1
    assert "cannot import sqlite3:" in err
