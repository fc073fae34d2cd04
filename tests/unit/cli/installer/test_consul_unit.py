"""The parts of the switch from Consul. tests/integration/test_from_consul*.py have the real systemd."""

import dataclasses
import errno
import os
import socket
import stat
from unittest.mock import patch

import pytest

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.installer import agent_process, consul_package, consul_unit, launcher, releases, systemd
from pyconsul_agent.cli.installer.in_unit import access_advice
from pyconsul_agent.cli.installer.quorum import missing_voters_obstacle
from pyconsul_agent.config.options import Options, Ports
from pyconsul_agent.env.daemon.systemd_notify import SystemdNotifier
from tests.unit.cli.installer.systemd_support import command, fake_system

STATUS = "Uid:\t99\t99\nGid:\t2\t2\nGroups:\t2 44\nCapEff:\t{:016x}\nCapAmb:\t{:016x}\n"
PYTHON = "/usr/bin/python3.15"


@pytest.fixture
def system(tmp_path, monkeypatch):
    return fake_system(tmp_path, monkeypatch)


@pytest.fixture
def machine(system, tmp_path):
    """The record of a switched machine, whose program is still Consul's."""
    (tmp_path / "consul").write_text("Consul")
    machine = switched.Machine(
        unit="consul-server.service", program=str(tmp_path / "consul"), data_dir=str(tmp_path / "data"), settings=()
    )
    switched.save(machine)
    return machine


def add_process(words, executable, cgroup="0::/system.slice/consul.service", *, namespace="1", capabilities=(0, 0)):
    for name, target in (("self/ns/pid", "1"), ("7/ns/pid", namespace), ("7/exe", executable), ("7/cwd", "/srv")):
        (link := agent_process.PROC / name).parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(target)
    files = {"cmdline": "".join(f"{word}\0" for word in words.split()), "environ": "A=b=c\0", "cgroup": f"{cgroup}\n"}
    for name, text in (files | {"status": STATUS.format(*capabilities)}).items():
        (agent_process.PROC / "7" / name).write_text(text)


@pytest.mark.parametrize(
    ("words", "executable", "program", "is_ours"),
    [
        ("/x/consul agent -ui", "/x/consul", "/x/consul", False),
        ("/x/consul agent -ui", "/x/consul (deleted)", "/x/consul", False),
        ("/x/consul agent -ui", "/y/consul-1.16.4", "/x/consul", False),
        ("./consul agent -ui", "/srv/consul", "/srv/consul", False),
        ("/opt/r/libexec/consul -P /x/consul agent -ui", PYTHON, "/x/consul", True),
        ("python -m pyconsul_agent agent -ui", PYTHON, PYTHON, True),
    ],
)
def test_agent_is_found_with_the_path_that_started_it(system, words, executable, program, is_ours):
    add_process(words, executable)
    (agent,) = agent_process.find_all()
    assert (agent.program, agent.is_ours, agent.flags, agent.environ) == (program, is_ours, ("-ui",), {"A": "b=c"})
    assert (agent.unit, agent.uid, agent.gid, agent.groups) == ("consul.service", 99, 2, (2, 44))


@pytest.mark.parametrize(
    ("words", "executable"),
    [
        ("/x/nomad agent", "/x/nomad"),
        ("/x/consul snapshot agent", "/x/consul"),
        ("/bin/sh /x/start-consul agent", "/bin/dash"),
        ("sudo /x/consul agent", "/usr/bin/sudo"),
        ("python /x/consul snapshot agent", PYTHON),
    ],
)
def test_wrappers_and_other_programs_are_no_agents(system, words, executable):
    add_process(words, executable)
    assert agent_process.find_all() == []


@pytest.mark.parametrize(
    ("cgroup", "namespace", "units"),
    [
        ("3:cpu:/\n1:name=systemd:/system.slice/a.service", "1", ["a.service"]),
        ("0::/system.slice/system-consul.slice/consul@dc1.service", "1", ["consul@dc1.service"]),
        ("0::/user.slice/user-1.slice/user@1.service/app.slice/consul.service", "1", []),
        ("0::/user.slice/user-1.slice/session-2.scope", "1", []),
        ("0::/system.slice/containerd.service", "2", []),
    ],
)
def test_only_the_agents_of_system_units_count(system, cgroup, namespace, units):
    add_process("/x/consul agent", "/x/consul", cgroup, namespace=namespace)
    assert [agent.unit for agent in agent_process.find_all()] == units


@pytest.mark.parametrize(("capabilities", "expected"), [((1024, 0), True), ((1024, 1024), False), ((0, 0), False)])
def test_capability_of_the_file_is_told_from_that_of_the_unit(system, capabilities, expected):
    add_process("/x/consul agent", "/x/consul", capabilities=capabilities)
    assert agent_process.find_all()[0].has_file_capability == expected


@pytest.mark.parametrize(
    ("changes", "is_main_process", "setting_count", "reason"),
    [
        ({}, True, 3, ""),
        ({"KillMode": "control-group"}, True, 4, ""),
        ({"ExecStop": "{ path=/usr/bin/consul }"}, True, 3, "its ExecStop runs first"),
        ({"RestartKillSignal": ""}, True, 0, "systemd is older than version 244"),
        ({}, False, 0, "its wrapper does not start the agent with `exec`"),
    ],
)
def test_restarts_are_planned_where_the_unit_allows_it(
    system, monkeypatch, changes, is_main_process, setting_count, reason
):
    monkeypatch.setattr(
        systemd, "show_units", lambda *_: [{"RestartKillSignal": "15", "KillMode": "process"} | changes]
    )
    settings, actual_reason = consul_unit.plan_restarts("consul.service", is_main_process=is_main_process)
    assert (len(settings), actual_reason) == (setting_count, reason)


def test_drop_in_escapes_the_path(machine):
    text = consul_unit.drop_in_text(dataclasses.replace(machine, program="/my apps/1%:2/consul"))
    assert text.endswith(":/my\\ apps/1%%\\:2/consul\n")


@pytest.mark.parametrize("is_link", [False, True])
def test_program_comes_back_as_it_was_although_each_step_is_repeated(machine, tmp_path, is_link):
    program, release = tmp_path / "consul", releases.RELEASES_DIR / "1"
    release.mkdir(parents=True)
    if is_link:
        program.symlink_to(program.rename(tmp_path / "consul-1.16.4").name)
    for _ in range(2):
        consul_package.keep_program(machine)
        launcher.write_launchers(machine, release)
    assert launcher.launched_release() == release and program.read_text() == launcher.LAUNCHER.read_text()
    assert program.lstat().st_mode == stat.S_IFREG | 0o755
    for _ in range(2):
        consul_package.put_program_back(machine)
    assert (program.read_text(), program.is_symlink()) == ("Consul", is_link)
    assert not os.path.lexists(machine.kept_program)


def test_launcher_is_never_kept_as_consuls_program(machine, tmp_path):
    consul_package.keep_program(machine)
    launcher.write_launchers(machine, tmp_path)
    machine.kept_program.unlink()
    consul_package.keep_program(machine)
    code, _, err = command("install", "-remove")
    assert code == 2 and f"put it at {machine.kept_program}" in err


def test_rpm_is_protected_until_the_way_back(machine, tmp_path, monkeypatch):
    monkeypatch.setattr(consul_package, "PROTECTED_DIRS", (tmp_path, tmp_path / "missing"))
    monkeypatch.setattr(consul_package, "_query", lambda program, *_: "consul" if program == "rpm" else "")
    consul_package.keep_program(machine)
    assert [path.read_text() for path in tmp_path.glob("**/*.conf")] == ["consul\n"]
    consul_package.release_package()
    assert list(tmp_path.glob("**/*.conf")) == []


def test_switched_machine_gets_no_second_agent(machine):
    code, _, err = command("install", "-bind=10.0.0.9")
    assert code == 1 and "runs in consul-server.service" in err and not systemd.UNIT_FILE.exists()


def test_advice_without_an_agent_names_the_unit(machine, tmp_path):
    code, _, err = command("members", f"-http-addr=unix://{tmp_path}/none")
    assert code == 1 and "systemctl status consul-server.service" in err


def test_switch_cannot_interrupt_the_way_back(machine):
    switched.save(dataclasses.replace(machine, step="returning"))
    code, _, err = command("install", "-from-consul")
    assert code == 1 and "install -remove" in err


def test_advice_names_the_address_if_the_agent_serves_only_https():
    assert "CONSUL_HTTP_ADDR" in access_advice(Options(ports=Ports(http=-1, https=8501)))
    assert "CONSUL_HTTP_ADDR" not in access_advice(Options())


@pytest.mark.parametrize(
    ("voters", "expected_count", "is_refused"),
    [(2, 3, True), (2, 2, False), (1, 0, False), (3, 3, False), (4, 5, False)],
)
def test_cluster_that_has_lost_a_voter_does_not_count_as_a_small_one(voters, expected_count, is_refused):
    servers = [{"Voter": True}] * voters + [{"Voter": False}]
    assert bool(missing_voters_obstacle(servers, expected_count)) == is_refused


@pytest.mark.parametrize("words", [("-from-consul", "-server"), ("-from-consul", "-remove"), ("-force",)])
def test_flags_that_would_be_ignored_are_refused(tmp_path, monkeypatch, words):
    fake_system(tmp_path, monkeypatch)
    code, _, err = command("install", *words)
    assert code == 1 and "-from-consul" in err


def test_unit_that_forbids_unix_sockets_does_not_stop_the_agent(monkeypatch):
    attempts = []

    def refuse(family, kind):
        attempts.append(family)
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(socket, "socket", refuse)
    SystemdNotifier({"NOTIFY_SOCKET": "/run/systemd/notify"}).ready()
    assert attempts == [socket.AF_UNIX]


def test_record_of_a_later_release_is_read(machine):
    switched.save(machine)
    switched.RECORD_FILE.write_text(switched.RECORD_FILE.read_text().replace("{", '{"later": 1,', 1))
    assert switched.read() == machine


def test_drop_in_leaves_no_directory_behind_although_its_first_write_was_killed(tmp_path):
    path = tmp_path / "consul.service.d" / "pyconsul.conf"
    with patch("os.replace"):
        switched.write_file(path, "[Service]\n")
    switched.write_file(path, "[Service]\n")
    consul_unit.remove_drop_in(path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("text", [b"#!/home/consul/libexec/consul -P\n", b"\xff" * 10_000, b""])
def test_no_path_is_taken_from_a_changed_launcher(machine, text):
    (release := releases.RELEASES_DIR / "1").mkdir(parents=True)
    releases.COMMAND_PATH.symlink_to(release / "bin/pyconsul")
    launcher.write_launchers(machine, release)
    launcher.LAUNCHER.write_bytes(text)
    assert launcher.launched_release() == release


def test_units_that_stop_with_the_agent_start_again_although_the_command_is_repeated(system, monkeypatch):
    active = {"ActiveState": "active", "CanStart": "yes"}
    units = {
        "consul.service": active
        | {"BoundBy": "sidecar.service off.service job.service", "RequiredBy": "vault.service"},
        "sidecar.service": active | {"RequiredBy": "app.service consul.service"},
        "app.service": active,
        "job.service": active | {"CanStart": "no"},
        "off.service": active | {"ActiveState": "inactive"},
    }
    commands = []
    monkeypatch.setattr(systemd, "run_program", lambda *words: commands.append(words))
    monkeypatch.setattr(
        systemd,
        "show_units",
        lambda names, wanted: [{name: value for name, value in units[names[0]].items() if name in wanted}],
    )
    consul_unit.hold("consul.service")
    units["sidecar.service"]["ActiveState"] = "inactive"
    consul_unit.hold("consul.service")
    consul_unit.start("consul.service")
    assert commands[-1] == ("systemctl", "start", "--no-block", "app.service", "sidecar.service")


def test_start_that_is_under_way_is_ended_too(system, monkeypatch):
    idle = {"MainPID": "0", "ControlPID": "0", "ActiveState": "activating"}
    states = iter(
        [
            idle | {"SubState": "start-pre", "ControlPID": "7"},
            idle | {"SubState": "start", "ControlPID": "6"},  # a script that forks
            idle | {"SubState": "start", "MainPID": "8"},
            idle | {"SubState": "stop-post", "ControlPID": "9", "ActiveState": "deactivating"},
            idle | {"SubState": "dead", "ActiveState": "inactive"},
        ]
    )
    killed_pids = []
    monkeypatch.setattr(systemd, "show_units", lambda *_: [next(states)])
    monkeypatch.setattr(os, "kill", lambda pid, _: killed_pids.append(pid))
    consul_unit.end("consul.service")
    assert (killed_pids, list(states)) == ([7, 6, 8], [])
