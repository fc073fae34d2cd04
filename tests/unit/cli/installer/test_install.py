"""`install` against a stand-in for systemd. tests/integration/test_install.py has the real one."""

import os
import signal
import stat
from contextlib import suppress

import pytest

from pyconsul_agent.cli.commands.troubleshoot import Outcome
from pyconsul_agent.cli.installer import containers, releases, service, systemd
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.wire.join_token import JoinToken
from tests.support.platforms import needs_proc
from tests.support.processes import ROOT
from tests.unit.cli.installer.systemd_support import (
    OBSERVATIONS,
    PROGRAM,
    command,
    enroll,
    fake_system,
    first_start_files,
)

TOKEN = JoinToken("client", "ab" * 32, bytes(24)).text()
JOIN = ("-retry-join=10.0.0.1", f"-join-token={TOKEN}")


@pytest.fixture
def system(tmp_path, monkeypatch):
    return fake_system(tmp_path, monkeypatch)


def run(*words, environ=None, own=("-node=n1", "-bind=10.0.0.9")):
    return command("install", *own, *words, environ=environ)


def refusal(*words, **kwargs):
    code, out, err = run(*words, **kwargs)
    assert (code, out, err.count("\n")) == (1, "", 1)
    assert TOKEN not in err
    return err


def test_example_unit_matches_generated_unit():
    example = (ROOT / "examples/systemd/pyconsul.service").read_text()
    text = systemd.Unit(
        ("/usr/bin/pyconsul",), (f"-config-dir={service.CONFIG_DIR}", f"-data-dir={service.DATA_DIR}")
    ).text()
    assert example[example.index("[Unit]") :] == text.removeprefix(systemd.GENERATED_MARKER)


@pytest.mark.parametrize(
    ("word", "written"),
    [
        ("a b", '"a b"'),
        ("%h$HOME${A}", '"%%h$$HOME$${A}"'),
        ("\"'\\x22", '"\\"\'\\x5cx22"'),
        ("a\nUser=root", '"a\\x0aUser=root"'),
        (";", '";"'),
    ],
)
def test_unit_arguments_are_escaped(word, written):
    unit = systemd.Unit(("/p",), (word, "é\\"), "/identity", "docker", ("-node=n1",))
    assert f"\nExecStart=/p agent {written} " in unit.text()
    assert systemd.parse_unit(unit.text()) == unit


def test_first_server_prints_join_commands(system):
    code, out, _ = run("-init", "-datacenter=east", "-server-port=9300")
    flags = "-retry-join 10.0.0.9 -server-port 9300 -datacenter east -join-token-file /dev/stdin"
    assert code == 0
    assert out.splitlines() == [
        "Cluster east is running, with TLS, ACLs and gossip encryption. To add machines within 24 hours:",
        f"  a server:  echo PYC1-server-x | sudo pyconsul install {flags}",
        f"  a client:  echo PYC1-client-x | sudo pyconsul install {flags}",
        "The first command adds 2 servers. For each further one, run `sudo pyconsul cluster token -server -uses 1`.",
        f"Keep a copy of {service.DATA_DIR}/backup.key: you need it to restore backups.",
    ]
    assert " -init\n" in system.starts[0][0]
    assert " -init" not in systemd.UNIT_FILE.read_text()


@pytest.mark.parametrize("way", ["flag", "file", "variable"])
def test_join_token_is_passed_in_temporary_file(system, tmp_path, way):
    (tmp_path / "token").write_text(TOKEN)
    words = {"flag": JOIN, "file": (JOIN[0], f"-join-token-file={tmp_path}/token"), "variable": JOIN[:1]}[way]
    result = run(*words, environ={"PYCONSUL_JOIN_TOKEN": TOKEN} if way == "variable" else {})
    assert result == (0, "n1 is running as a client of dc1, a cluster of 1.\n", "")
    ((drop_in, files),) = system.starts
    assert files == {"join-token": (TOKEN, 0o640)}
    assert f"-join-token-file={service.FIRST_START_DIR}/join-token" in drop_in
    assert TOKEN not in drop_in
    assert "join-token" not in systemd.UNIT_FILE.read_text()
    assert f"AssertPathExists={service.DATA_DIR}/enrollment.json" in systemd.UNIT_FILE.read_text()
    assert not service.FIRST_START_DIR.exists() and not service.DROP_IN.exists()


@pytest.mark.parametrize("flag", service.FIRST_START_FILE_FLAGS)
def test_first_start_file_is_passed_as_copy(system, tmp_path, flag):
    (tmp_path / "mine").write_text("content")
    words = list(service._first_start_flags({flag: str(tmp_path / "mine")}, ""))
    assert words == [f"-{flag}={service.FIRST_START_DIR}/{flag}.mine"]
    assert [(path.read_text(), stat.S_IMODE(path.stat().st_mode)) for path in first_start_files()] == [
        ("content", 0o640)
    ]
    assert list(service.permanent_flags({flag: "mine"})) == []


def test_reinstall_restarts_only_on_changed_flags(system):
    assert [run(*words)[0] for words in ([], [], ["-log-level=debug"])] == [0, 0, 0]
    assert len(system.starts) == 2


def test_lost_enrollment_does_not_yield_unsecured_agent(system):
    run(*JOIN)
    assert "has lost its enrollment" in refusal()


def test_relative_flag_paths_become_absolute_in_unit(system, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.hcl").write_text("")
    out = run("-dry-run", "-config-file=a.hcl", "-log-file=logs/", "-node-meta=a:b", "-rejoin=false")[1]
    assert f" -config-file={tmp_path}/a.hcl -log-file={tmp_path}/logs/ -node-meta=a:b -rejoin=false\n" in out


def test_dry_run_is_unprivileged_read_only_and_hides_token(system, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    before = sorted(tmp_path.rglob("*"))
    code, out, _ = run("-dry-run", *JOIN)
    assert (code, system.starts, sorted(tmp_path.rglob("*"))) == (0, [], before)
    assert f"ExecStart={PROGRAM} agent" in out and TOKEN not in out
    assert "needs root" in refusal(*JOIN)


def test_rejected_token_shows_agent_error_and_cleans_up(system):
    system.after_start, system.log = "activating auto-restart", "[WARN] a warning\n==> cannot enroll: it has expired\n"
    assert refusal(*JOIN) == "Error: cannot enroll: it has expired\n"
    assert system.state == "inactive dead"
    assert not any(path.exists() for path in (systemd.UNIT_FILE, service.DROP_IN, service.FIRST_START_DIR))


def test_unready_agent_restores_previous_unit(system):
    run()
    before = systemd.UNIT_FILE.read_text()
    system.after_start = "activating start"
    assert "not ready after 0s" in refusal("-wait=0s", "-log-level=debug")
    assert (systemd.UNIT_FILE.read_text(), len(system.starts)) == (before, 3)


def test_broken_cluster_is_not_reported_as_running(system):
    system.outcome = Outcome(replace(OBSERVATIONS, leader=""), ["there is no leader"])
    code, out, err = run("-init", "-wait=0s")
    assert (code, out, system.state) == (1, "", "active running")
    assert err.startswith("there is no leader\n")


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ([TOKEN], "pass a join token with -join-token"),
        ([f"-join-token={TOKEN[:-3]}"], "the join token is not valid"),
        (["-init", "-data-dir=/nowhere"], "omit -data-dir"),
        (["-remove"], "cannot be combined with agent flags"),
    ],
)
def test_bad_flags_change_nothing(system, words, cause):
    assert cause in refusal(*words)
    assert not service.CONFIG_DIR.exists()


def test_install_is_refused_without_systemd(system, monkeypatch, tmp_path):
    monkeypatch.setattr(systemd, "SYSTEMD_RUN_DIR", tmp_path / "none")
    assert "does not use systemd" in refusal("-init")
    assert "a container needs no `install`" in refusal("-init", environ={"PYCONSUL_ADDRESS_FILE": ""})


def test_executable_unusable_by_service_is_rejected(system, monkeypatch):
    monkeypatch.setattr(service, "_is_run_by_user", lambda _: False)
    assert f"the user pyconsul cannot run {PROGRAM}" in refusal("-init")


def test_strict_umask_keeps_files_readable_by_service(system, monkeypatch):
    earlier_umask = os.umask(0o077)
    try:
        (releases.INSTALL_DIR / "bin").mkdir(parents=True)
        (releases.INSTALL_DIR / "bin" / "pyconsul").touch(0o777)
        (releases.INSTALL_DIR / "module.py").touch()
        monkeypatch.setattr(service, "own_program", lambda: releases.release_program(releases.INSTALL_DIR))
        assert run(*JOIN)[0] == 0
    finally:
        os.umask(earlier_umask)
    paths = (
        releases.INSTALL_DIR,
        releases.INSTALL_DIR / "bin/pyconsul",
        releases.INSTALL_DIR / "module.py",
        service.CONFIG_DIR,
    )
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o755, 0o755, 0o644, 0o750]


@pytest.mark.parametrize("way", ["flag", pytest.param("pipe", marks=needs_proc)])
def test_server_token_restarts_client_for_promotion(system, way):
    token = JoinToken("server", "ab" * 32, bytes(24)).text()
    enroll("client")
    run(JOIN[0])
    reading, writing = os.pipe()
    os.write(writing, token.encode())
    os.close(writing)
    result = run(JOIN[0], f"-join-token={token}" if way == "flag" else f"-join-token-file=/dev/fd/{reading}")
    os.close(reading)
    assert result == (0, "n1 is running as a server of dc1, a cluster of 1.\n", "")
    assert [files for _, files in system.starts] == [{}, {"join-token": (token, 0o640)}]
    assert "join-token" not in systemd.UNIT_FILE.read_text()


def test_join_token_is_ignored_until_enrolled_client_is_retired(system):
    enroll("client")
    assert "The join token is ignored" in run(*JOIN)[2]
    (service.DATA_DIR / "enrollment.next-key").touch()
    assert run(*JOIN)[2] == ""
    assert [files for _, files in system.starts] == [{}, {"join-token": (TOKEN, 0o640)}]


def test_second_signal_does_not_interrupt_rollback(system, monkeypatch):
    def signalled(program, verb, *args):
        if system.starts:
            signal.raise_signal(signal.SIGTERM)
        return system(program, verb, *args)

    system.after_start = "activating start"
    monkeypatch.setattr(service, "run_program", signalled)
    monkeypatch.setattr(systemd, "run_program", signalled)
    with suppress(KeyboardInterrupt):
        run(*JOIN)
    assert (len(system.starts), system.state) == (1, "inactive dead")
    assert not systemd.UNIT_FILE.exists() and not service.FIRST_START_DIR.exists()


def test_repeated_init_creates_no_join_token(system):
    enroll("server")
    code, out, _ = run("-init")
    assert code == 0
    assert "PYC1" not in out and "cluster token" in out


def test_container_registration_gets_socket_group_and_token(system, tmp_path, monkeypatch):
    socket, flags = tmp_path / "docker.sock", (*JOIN, "-register-containers=published")
    monkeypatch.setattr(containers, "DOCKER_SOCKET", socket)
    assert "config_file_service_registration" in refusal(*flags)
    service.CONFIG_DIR.mkdir()
    (service.CONFIG_DIR / "token.hcl").write_text('acl { tokens { config_file_service_registration = "secret" } }')
    assert "start Docker" in refusal(*flags)
    socket.touch(0o600)
    assert "only root may use" in refusal(*flags)
    socket.chmod(0o660)
    if os.getuid() == 0:
        os.chown(socket, -1, 54321)
    code, _, err = run(*flags)
    group = systemd.installed_unit().docker_group
    assert code == 0 and group and f"the group {group}" in err


def test_foreign_unit_is_not_replaced_or_removed(system, tmp_path):
    system.fragment = tmp_path / "packaged.service"
    for path in (system.fragment, systemd.UNIT_FILE):
        path.write_text("[Unit]\n")
        assert f"{path} was not written by install" in refusal("-init")
        assert f"{path} was not written by install" in refusal("-remove", own=())
        assert path.read_text() == "[Unit]\n"


def test_uninstall_keeps_data_and_is_idempotent(system):
    run()
    service.DATA_DIR.mkdir()
    assert run("-remove", "-dry-run", own=())[0] == 0
    assert systemd.UNIT_FILE.exists()
    assert [run("-remove", own=())[1].split()[0] for _ in range(2)] == ["Removed", "Nothing"]
    assert (system.state, systemd.UNIT_FILE.exists(), service.DATA_DIR.exists()) == ("inactive dead", False, True)


@pytest.mark.parametrize("name", ["consul.service", "consul.service.d"])
def test_unit_has_consuls_name_only_while_that_is_free(system, tmp_path, name):
    link = systemd.UNIT_FILE.with_name("consul.service")
    for _ in range(2):
        assert run()[0] == 0
        assert link.resolve() == systemd.UNIT_FILE
    (tmp_path / name).touch()
    assert run()[0] == 0
    assert not link.is_symlink()
    assert "Alias=" not in systemd.UNIT_FILE.read_text()


def test_unit_forms_no_ordering_cycle(system):
    system.after = {systemd.UNIT: "certs.service", "certs.service": "vault.service", "vault.service": "consul.service"}
    assert run()[0] == 0
    assert "\nBefore=nomad.service patroni.service\n" in systemd.UNIT_FILE.read_text()
    assert "Alias=" not in systemd.UNIT_FILE.read_text()


def test_unit_leaves_room_for_an_earlier_unit_that_is_not_installed_yet(system):
    system.after = {systemd.UNIT: "vault.service"}
    system.load_states = {"vault.service": "not-found"}
    assert run()[0] == 0
    assert "\nBefore=nomad.service patroni.service\n" in systemd.UNIT_FILE.read_text()


def test_alias_is_added_only_while_the_agent_is_stopped(system, monkeypatch):
    link = systemd.UNIT_FILE.with_name("consul.service")
    links_at_signal = []

    def exit_on_signal(pid, number):
        links_at_signal.append(link.is_symlink())
        system.state = "inactive dead"

    assert run()[0] == 0
    link.unlink()
    monkeypatch.setattr("os.kill", exit_on_signal)
    assert run()[0] == 0
    assert (links_at_signal, link.is_symlink(), system.state) == ([False], True, "active running")


@pytest.mark.parametrize(
    ("flag", "key"),
    [
        (f"-encrypt=tiger{'A' * 38}=", "encrypt"),
        ('-hcl=acl { tokens { agent = "tiger" } }', "acl.tokens.agent"),
        ('-hcl=acl_agent_token = "tiger"', "acl_agent_token"),
        ('-hcl=services = [{ name = "web", token = "tiger" }]', "services.token"),
        ('-hcl=heartbeat { url = "https://ping.example/tiger" }', "heartbeat.url"),
        ('-hcl=check { name = "a", http = "http://u:tiger@db/", interval = "9s" }', "check.http"),
        ("-retry-join=provider=aws tag_key=a tag_value=b access_key_id=c secret_access_key=tiger", "retry_join"),
    ],
)
def test_secret_in_a_flag_is_kept_out_of_the_unit(system, flag, key):
    code, _, err = run("-server", flag)
    assert (code, f"cannot set {key}:" in err, "tiger" in err) == (1, True, False), err
    assert not systemd.UNIT_FILE.exists()


def test_flags_that_only_mention_secrets_are_installed(system):
    acl = '-hcl=acl { token_ttl = "30s", enable_token_persistence = true }'
    watch = '-hcl=watches = [{ type = "key", key = "app/token", args = ["true"] }]'
    assert run(acl, watch, "-retry-join=provider=aws tag_key=a tag_value=b")[0] == 0


def test_snapshots_ca_key_is_passed_to_the_first_start(system, tmp_path):
    (tmp_path / "a.snap").write_text("archive")
    (tmp_path / "consul-ca.key").write_text("key")
    assert run("-init", f"-restore={tmp_path}/a.snap", "-skip-encrypted-ca")[0] == 0
    ((drop_in, files),) = system.starts
    assert files == {"restore.a.snap": ("archive", 0o640), "consul-ca.key": ("key", 0o640)}
    assert ("-skip-encrypted-ca" in drop_in, "-skip" in systemd.UNIT_FILE.read_text()) == (True, False)
