"""A download's `upgrade` and `install -as-consul`. tests/integration/test_download.py has the real ones."""

import os
import pwd
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.installer import (
    agent_process,
    as_consul,
    consul_unit,
    download_copy,
    in_unit,
    launcher,
    releases,
    service,
    systemd,
    upgrade,
)
from pyconsul_agent.env import package_files
from pyconsul_agent.env.download import BUILD_FILE, REFUSED_PACKAGE_FILE
from tests.unit.cli.installer.systemd_support import command, fake_system

SITE = "lib/python3.15/site-packages"


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def add_package(environment, name, *requirements, version="1", is_requested=False):
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}/__init__.py": name,
        f"{info}/METADATA": "\n".join(
            [f"Name: {name}", f"Version: {version}", *map("Requires-Dist: {}".format, requirements)]
        ),
        **({f"{info}/REQUESTED": ""} if is_requested else {}),
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in (*files, f"{info}/RECORD", f"../../../bin/{name}"))
    for path, text in files.items():
        write(environment / SITE / path, text)


def make_download(path, version):
    for name in (BUILD_FILE, "pyvenv.cfg", "bin/python3.15", "bin/pyconsul"):
        write(path / name, version)
    (path / "bin/python").symlink_to("python3.15")
    add_package(path, "pyconsul_agent", version=version)
    return path


@pytest.fixture
def system(tmp_path, monkeypatch):
    """A machine without pyconsul. `run_from` selects the download that runs the commands."""
    fake = fake_system(tmp_path, monkeypatch)
    fake.pip_commands = []
    fake.run_from = lambda path: monkeypatch.setattr(releases, "own_download", lambda: path)
    monkeypatch.setattr(releases, "PACKAGE_DIR", releases.INSTALL_DIR / "package")
    monkeypatch.setattr(releases, "CA_LINK", releases.INSTALL_DIR / "ssl/cert.pem")
    monkeypatch.setattr(releases, "_run", lambda words, *_: fake.pip_commands.append(words))
    monkeypatch.setattr(releases, "release_of", lambda *_: (99, 0, 0))
    monkeypatch.setattr(upgrade, "is_older_release", lambda _: True)  # so that this process moves the service
    monkeypatch.setattr(service, "own_program", lambda: releases.release_program(releases.linked_environment()))
    monkeypatch.setattr(in_unit, "own_release", releases.linked_environment)
    monkeypatch.setattr("os.sync", lambda: None)
    fake.run_from(make_download(releases.PACKAGE_DIR, "1"))
    return fake


@pytest.fixture
def installed(system):
    """The same machine, with the package's release as the command."""
    assert command("upgrade")[0] == 0
    system.run_from(releases.linked_environment())
    return system


def test_archive_is_copied_for_root_and_needs_no_pip(system, tmp_path):
    download = make_download(tmp_path / "a download", "2")
    (download / "bin/python3.15").chmod(0o6777)
    (download / "lib").chmod(0o777)
    system.run_from(download)
    assert command("upgrade")[0] == 0
    shutil.rmtree(download)
    release = releases.linked_environment()
    assert {stat.S_IMODE(path.stat().st_mode) for path in release.rglob("*")} == {0o644, 0o755}
    assert releases.COMMAND_PATH.read_text().startswith(f"#!{release}/bin/python -EP\n")
    assert system.pip_commands == []


def test_package_is_linked_and_stays_unchanged(installed):
    assert (releases.linked_environment() / "bin/python").samefile(releases.PACKAGE_DIR / "bin/python")
    assert (releases.PACKAGE_DIR / "bin/pyconsul").read_text() == "1"


def test_same_download_changes_nothing_unless_the_release_is_damaged(installed, tmp_path):
    installed.run_from(make_download(tmp_path / "same", "1"))
    (tmp_path / "same" / SITE / "pyconsul_agent/__init__.pyc").touch()
    assert command("upgrade")[1].startswith("Nothing to do")
    write(releases.linked_environment() / SITE / "pyconsul_agent/__init__.py", "pyconsul_agenT")
    assert command("upgrade")[1].startswith("Installed")


def test_added_package_is_copied_with_its_own_dependencies(installed, tmp_path):
    old = releases.linked_environment()
    add_package(old, "shop", "Stock_List>=1", "absent; extra == 'x'", is_requested=True)
    add_package(old, "stock_list", "shop")
    add_package(old, "obsolete")
    installed.run_from(make_download(tmp_path / "next", "2"))
    assert command("upgrade")[0] == 0
    new = releases.linked_environment()
    assert {path.parent.name for path in new.glob(f"{SITE}/*/__init__.py")} == {"pyconsul_agent", "shop", "stock_list"}
    assert (new / SITE / "shop-1.dist-info/REQUESTED").exists() and "shop==1" in installed.pip_commands[0]


def test_added_package_gets_what_it_needs_after_a_source(installed, tmp_path):
    add_package(releases.linked_environment(), "shop", "idna<3", is_requested=True)
    add_package(releases.linked_environment(), "idna")
    write(tmp_path / "source.whl")
    assert command("upgrade", f"{tmp_path}/source.whl")[0] == 0
    assert installed.pip_commands[-1][-2:] == ["--disable-pip-version-check", "shop==1"]


def test_update_of_an_added_package_is_no_departure_from_the_lock(installed, monkeypatch):
    def update(words, *_):
        shutil.rmtree((release := releases.environment_directory(words)) / SITE / "shop-1.dist-info")
        (release / SITE / "shop/__init__.py").unlink()
        add_package(release, "shop", version="2", is_requested=True)

    add_package(releases.linked_environment(), "shop", is_requested=True)
    monkeypatch.setattr(releases, "_run", update)
    code, out, err = command("upgrade", "-with=shop")
    assert code == 0 and out.startswith("Installed") and "locked" not in err


def test_nothing_is_copied_to_another_python(tmp_path):
    add_package(tmp_path / "old", "shop")
    (tmp_path / "old/pyvenv.cfg").touch()
    (tmp_path / "new/lib/python3.16/site-packages").mkdir(parents=True)
    packages = releases._read_installed_packages(tmp_path / "old")
    download_copy.copy_packages(["shop"], packages, tmp_path / "old", tmp_path / "new")
    assert list((tmp_path / "new").rglob("shop*")) == []


def test_warning_about_the_package_ends_only_with_a_choice(installed, tmp_path):
    assert command("install", "-bind=10.0.0.9")[0] == 0
    (mark := releases.linked_environment() / REFUSED_PACKAGE_FILE).touch()
    assert command("upgrade")[1].startswith("Nothing to do") and mark.exists()
    installed.run_from(make_download(tmp_path / "next", "2"))
    assert command("upgrade")[0] == 0 and not (releases.linked_environment() / REFUSED_PACKAGE_FILE).exists()
    assert command("upgrade", "-rollback")[0] == 0 and not mark.exists()
    mark.touch()
    installed.run_from(releases.PACKAGE_DIR)  # the running release's package is installed again
    assert command("upgrade")[1].startswith("Nothing to do") and not mark.exists()


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("upgrade", "pyconsul_1-1_linux_amd64.tar.gz"), "installs itself"),
        (("upgrade", "pyconsul_1-1_amd64.deb"), "installs itself"),
        (("upgrade", "-unpinned"), "needs a source"),
        (("install", "-init"), "first run"),
    ],
)
def test_wrong_use_of_a_download_is_explained(system, words, cause):
    code, _, err = command(*words)
    assert code == 1 and cause in err and not releases.COMMAND_PATH.exists()


def test_service_is_not_left_behind_without_a_running_systemd(installed, tmp_path, monkeypatch):
    assert command("install", "-bind=10.0.0.9")[0] == 0
    monkeypatch.setattr(systemd, "SYSTEMD_RUN_DIR", tmp_path / "missing")
    installed.run_from(make_download(tmp_path / "next", "2"))
    assert "only a running systemd" in command("upgrade")[2]
    assert releases.linked_environment().name == "1"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("program", "has_path"), [(package_files.PYTHON_WORKER, True), (package_files.S3_PROGRAM, False)]
)
def test_only_python_checks_of_a_download_use_pythonpath(tmp_path, monkeypatch, program, has_path):
    monkeypatch.setattr(sys, "prefix", str(make_download(tmp_path, "1")))
    monkeypatch.setattr(package_files, "read_text", lambda _: "import sys; print(sys.path)")
    environ = os.environ | {"PYTHONHOME": "/other/python", "PYTHONPATH": "/checks"}
    output = subprocess.check_output(package_files.program_command(program), env=environ, text=True)
    assert ("/checks" in output) == has_path


# --- install -as-consul --------------------------------------------------------------------------------------------


@pytest.fixture
def machine(installed, tmp_path, monkeypatch):
    """The record that `-as-consul` would write."""
    record = switched.Machine(
        **vars(as_consul.MACHINE) | {"program": f"{tmp_path}/consul", "data_dir": f"{tmp_path}/data"}
    )
    monkeypatch.setattr(as_consul, "MACHINE", record)
    monkeypatch.setattr(as_consul, "UNIT_FILE", tmp_path / "consul.service")
    monkeypatch.setattr(as_consul, "CONFIG_DIR", tmp_path / "consul.d")
    monkeypatch.setattr(as_consul, "DEFAULTS_FILE", tmp_path / "defaults.hcl")
    monkeypatch.setattr(as_consul, "OTHER_PROGRAM", tmp_path / "local/consul")
    monkeypatch.setattr(pwd, "getpwnam", lambda _: SimpleNamespace(pw_uid=os.getuid(), pw_gid=os.getgid()))
    return record


def test_provided_unit_starts_nothing_and_its_removal_keeps_the_data(installed, machine, tmp_path):
    assert [command("install", "-as-consul")[0] for _ in range(2)] == [0, 0]
    assert switched.read() == machine and installed.starts == []
    assert "KillMode" not in consul_unit.drop_in_path(machine.unit).read_text()  # it would leave a wrapper's agent
    assert list((tmp_path / "consul.d").iterdir()) == []  # a file there would override a role's
    (tmp_path / "consul.d/consul.hcl").touch()
    assert command("install", "-remove")[0] == 0
    assert not any(map(os.path.lexists, (machine.program, as_consul.UNIT_FILE, switched.RECORD_FILE)))
    assert (tmp_path / "consul.d/consul.hcl").exists() and (tmp_path / "data").is_dir()


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("consul", "Consul"),
        ("local/consul", "Consul"),
        ("consul.service", "ExecStart=/srv/consul agent"),
        ("data/raft/wal/wal-meta.db", ""),
    ],
)
def test_machine_with_consul_is_left_alone(machine, tmp_path, path, text):
    write(tmp_path / path, text)
    before = set(tmp_path.rglob("*"))
    code, _, err = command("install", "-as-consul")
    assert code == 1 and "install -from-consul" in err and set(tmp_path.rglob("*")) == before


def test_earlier_unit_and_configuration_of_a_role_are_kept(machine, tmp_path):
    write(tmp_path / "consul.service", text := f"ExecStart={machine.program} agent")
    write(tmp_path / "consul.d/config.json", '{"data_dir": "/var/consul"}')
    assert command("install", "-as-consul")[0] == 0
    assert (tmp_path / "consul.service").read_text() == text and not (tmp_path / "consul.d/consul.hcl").exists()


@pytest.mark.parametrize("use", ["none", "running", "role"])
def test_new_service_replaces_only_an_unused_unit(installed, machine, use):
    command("install", "-as-consul")
    installed.state = "active running" if use == "running" else installed.state
    if use == "role":
        write(systemd.UNIT_FILE.with_name(machine.unit), f"ExecStart={machine.program} agent")
    is_installed = command("install", "-bind=10.0.0.9")[0] == 0
    assert is_installed == systemd.UNIT_FILE.exists() == (switched.read() is None) == (use == "none")
    assert Path(machine.program).exists()
    assert (command("install", "-as-consul")[0] == 0) != is_installed


def test_upgrade_while_an_image_is_built_moves_the_launcher(installed, machine, tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "SYSTEMD_RUN_DIR", tmp_path / "missing")
    monkeypatch.setattr(systemd, "show_units", lambda *_: pytest.fail("systemd was asked"))
    assert command("install", "-as-consul")[0] == 0
    installed.run_from(make_download(tmp_path / "next", "2"))
    assert command("upgrade")[0] == 0
    assert Path(machine.program).read_text().startswith(f"#!{releases.RELEASES_DIR}/2/libexec/consul -EP\n")


@pytest.mark.parametrize("is_link", [False, True])
def test_upgrade_leaves_a_consul_alone_that_was_installed_later(installed, machine, tmp_path, monkeypatch, is_link):
    assert command("install", "-as-consul")[0] == 0
    (program := Path(machine.program)).unlink()
    write(other := tmp_path / "local/consul", "Consul")
    (program.symlink_to if is_link else program.hardlink_to)(other)
    monkeypatch.setattr(agent_process, "find_all", lambda: [SimpleNamespace(unit="discovery.service", is_ours=False)])
    installed.run_from(make_download(tmp_path / "next", "2"))
    code, out, _ = command("upgrade")
    assert code == 0 and "systemctl start" not in out
    assert program.read_text() == "Consul" and launcher.launched_release().name == "2"


@pytest.mark.parametrize("is_provided", [False, True])
def test_unit_that_was_copied_by_hand_follows_the_command(installed, machine, tmp_path, monkeypatch, is_provided):
    assert not is_provided or command("install", "-as-consul")[0] == 0
    old, installed.state = releases.linked_environment(), "active running"
    monkeypatch.setattr(releases, "running_agents", lambda: {7: old})
    monkeypatch.setattr(consul_unit, "hold", lambda _: pytest.fail("the operator's unit was touched"))
    installed.run_from(make_download(tmp_path / "next", "2"))
    write(systemd.UNIT_FILE, f"[Service]\nExecStart={old}/bin/pyconsul agent\n")  # a later upgrade would delete that
    assert "was not written by install" in command("upgrade")[2] and releases.linked_environment() == old
    write(systemd.UNIT_FILE, f"[Service]\nExecStart={releases.COMMAND_PATH} agent\n")
    assert "Restart it yourself" in command("upgrade")[2] and releases.linked_environment().name == "2"
    if is_provided:
        monkeypatch.setattr(releases, "running_agents", lambda: {8: releases.RELEASES_DIR / "2"})
        assert "Restart it yourself" in command("upgrade", "-rollback")[2] and releases.linked_environment() == old


@pytest.mark.parametrize("is_consul", [False, True])
def test_removal_disables_a_roles_unit_only_if_it_runs_pyconsul(installed, machine, is_consul):
    assert command("install", "-as-consul")[0] == 0
    write(systemd.UNIT_FILE.with_name(machine.unit), f"ExecStart={'/srv/consul' if is_consul else machine.program}")
    installed.state = "activating auto-restart"
    assert command("install", "-remove")[0] == 0
    assert (installed.state == "activating auto-restart") == is_consul
