"""The image's entry point: which agent, and which user, the ways of starting a container lead to."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyconsul_agent.cli.command_table import COMMANDS
from pyconsul_agent.cli.commands.agent import FLAGS
from pyconsul_agent.cli.container.hints import BITNAMI
from pyconsul_agent.cli.container.host import SETGID, SETUID
from pyconsul_agent.cli.container.host import Host as RealHost
from pyconsul_agent.cli.container.local_config import remove_copy, write_copy
from pyconsul_agent.cli.container.main import require_writable, write_local_config
from pyconsul_agent.cli.container.plan import User, make_plan
from pyconsul_agent.cli.container.run_line import docker_run_line
from pyconsul_agent.cli.failures import Failure
from tests.support.platforms import needs_proc

ROOT = Path(__file__).resolve().parents[3]
IMAGE_CONFIG = {"pyconsul.json": (ROOT / "docker" / "config" / "pyconsul.json").read_text()}
ALL_CAPABILITIES = (1 << 40) - 1


class Host:
    """A container as the entry point sees it."""

    def __init__(self, environ=None, *, uid=850, capabilities=0, is_init=False, configs=None, files=(), docker=None):
        self.environ = environ or {}
        self.uid, self.capabilities, self.is_init = uid, capabilities, is_init
        self._configs = {"/config": IMAGE_CONFIG} if configs is None else configs
        self._files, self._docker = files, docker
        self.groups = {uid}
        self.only_for_root = ()
        self.owners = {}
        self.resolv_conf = "nameserver 10.0.0.53\n"
        self.is_main_process = is_init
        self.working_dir = "/"

    def user(self, name):
        if name != "pyconsul":
            raise Failure(f"no user {name}")
        return 850, 850

    id_from_variable = RealHost.id_from_variable

    def denies(self, path, access, uid, groups):
        return path in self.only_for_root

    def interface_address(self, name):
        return {"eth0": "10.1.0.2", "eth1": "10.2.0.2"}[name]

    def config_texts(self, folder):
        return self._configs.get(os.path.normpath(folder), {})

    def resolver_config(self):
        return self.resolv_conf

    def has_address(self, address):
        return address == "10.1.0.2"

    def owner_unless_empty(self, directory):
        return self.owners.get(directory)

    def exists(self, path):
        return os.path.normpath(path) in self._files

    def is_read_only(self, path):
        return path == "/read-only"

    def is_program(self, name):
        return name in ("sh", "/bin/ls")

    def socket_group(self, path):
        return self._docker

    def gateway(self):
        return "172.17.0.1"


def command(*words, **facts):
    return make_plan(list(words), Host(**facts)).command


def test_leading_flags_select_legacy_image_mode():
    assert command("-server", "-bootstrap") == [
        "pyconsul", "agent", "-config-dir=/config", "-recursor=10.0.0.53", "-server", "-bootstrap"
    ]  # fmt: skip
    assert command() == ["pyconsul", "agent", "-config-dir=/config", "-recursor=10.0.0.53"]


def test_agent_command_selects_official_image_mode():
    assert command("agent", "-server", "-ui") == [
        "pyconsul", "agent", "-config-file=/opt/pyconsul/official.json", "-config-dir=/consul/config",
        "-data-dir=/consul/data", "-server", "-ui",
    ]  # fmt: skip


def test_dev_mode_persists_nothing():
    assert "-data-dir=/consul/data" not in command("agent", "-dev", "-client=0.0.0.0")
    assert "-data-dir=/data" not in command("-dev", configs={})


def test_agent_command_finds_older_release_data():
    assert "-config-dir=/config" in command("agent", "-server", files=("/data/node-id",))
    config_files = {**IMAGE_CONFIG, "web.json": "{}"}
    assert "-config-dir=/config" in command("agent", "-server", configs={"/config": config_files})
    argv = command("agent", files=("/data/node-id", "/consul/data/node-id"))
    assert "-config-dir=/consul/config" in argv


def test_agent_command_warns_when_using_legacy_data_dir():
    def warning(line, **environ):
        return "".join(make_plan(line.split(), Host(environ, configs={"/config": {"web.json": "{}"}})).warnings)

    assert "state goes to /data, not to /consul/data" in warning("agent -server")
    assert "state goes to /data, not to /srv/state" in warning("agent -server", CONSUL_DATA_DIR="/srv/state")
    assert warning("agent -server", CONSUL_DATA_DIR="/data/") == ""
    assert warning("agent -dev") == warning("agent -data-dir=/consul/data") == warning("-server") == ""
    assert make_plan(["agent", "-server"], Host()).warnings == ()
    assert make_plan(["agent", "-server"], Host(files=("/data/node-id",))).warnings == ()


def test_mounted_config_still_gets_data_dir():
    assert "-data-dir=/data" in command("-server", configs={"/config": {"a.json": '{"server": true}'}})
    assert "-data-dir=/data" not in command("-server", configs={"/config": {"a.hcl": 'data_dir = "/data/x"'}})


def test_legacy_mode_reads_image_config_first():
    """It has the folder for the state and the ports. An earlier `agent -config-dir` did without it."""

    def folders(*words, **facts):
        return [word for word in command(*words, **facts) if "config-dir" in word]

    assert folders("-server", "-config-dir=/etc/consul.d") == ["-config-dir=/config", "-config-dir=/etc/consul.d"]
    assert folders("agent", "-config-dir=/etc/consul.d", files=("/data/node-id",)) == ["-config-dir=/etc/consul.d"]


def test_interface_variables_set_addresses_and_flags_override_them():
    words = command(
        "agent", "-bind=10.9.9.9", environ={"CONSUL_BIND_INTERFACE": "eth1", "CONSUL_CLIENT_INTERFACE": "eth0"}
    )
    assert words[-3:] == ["-bind=10.2.0.2", "-client=10.1.0.2", "-bind=10.9.9.9"]


def test_environment_config_is_read_after_directory():
    words = command("agent", environ={"CONSUL_LOCAL_CONFIG": ' {"datacenter": "x"}'})
    folder = words.index("-config-dir=/consul/config")
    assert words[folder + 1] == "-config-file=/dev/shm/pyconsul-local.json"
    assert "-config-file=/dev/shm/pyconsul-local.hcl" in command(environ={"CONSUL_LOCAL_CONFIG": 'datacenter = "x"'})


def test_explicit_recursor_replaces_defaults():
    def named(**facts):
        return [word for word in command(*facts.pop("words", ()), **facts) if "recursor" in word]

    assert named(environ={"PYCONSUL_RECURSORS": "none"}) == []
    assert named(environ={"PYCONSUL_RECURSORS": "10.0.0.2,10.0.0.3"}) == ["-recursor=10.0.0.2", "-recursor=10.0.0.3"]
    assert named(words=("-recursor=10.0.0.2",)) == ["-recursor=10.0.0.2"]
    assert named(configs={"/config": {**IMAGE_CONFIG, "x.json": '{"recursors": ["10.0.0.2"]}'}}) == []
    assert named(words=("agent",)) == []
    config_dirs = {"/config": IMAGE_CONFIG, "/etc/c": {"x.hcl": 'recursors = ["10.0.0.2"]', "y.hcl": ""}}
    assert named(words=("-config-dir", "/etc/c", "-config-dir=/etc/d"), configs=config_dirs) == []
    assert named(words=("-config-file=/etc/c/x.hcl",), configs=config_dirs) == []
    assert named(words=("-config-file=/etc/c/y.hcl",), configs=config_dirs) == ["-recursor=10.0.0.53"]


@pytest.mark.parametrize(
    ("resolv_conf", "recursors"),
    [
        ("", []),
        ("search lan\n#nameserver 10.0.0.9\nnameserver 10.0.0.2\nnameserver fd00::2", ["10.0.0.2", "[fd00::2]:53"]),
        ("nameserver 172.17.0.1\nnameserver 10.0.0.2", ["10.0.0.2"]),
        ("nameserver 127.0.0.1\nnameserver ::1\nnameserver 10.1.0.2\nnameserver fe80::1%eth0", []),
        ("nameserver 10.0.0.7\nnameserver 10.0.0.70", ["10.0.0.70"]),
        ("nameserver 127.0.0.11\n# ExtServers: [10.0.0.2 host(10.0.0.3)]", ["127.0.0.11"]),
        ("nameserver 127.0.0.11\n# ExtServers: [host(127.0.0.53)]", ["127.0.0.11"]),
        ("nameserver 127.0.0.11\n# ExtServers: [host(127.0.0.1)]", []),
        ("nameserver 127.0.0.11\n# ExtServers: [172.17.0.1 10.0.0.2]", []),
        ("nameserver 127.0.0.11", []),
    ],
)
def test_default_recursors_are_the_containers_servers_that_do_not_lead_back(resolv_conf, recursors):
    host = Host()
    host.resolv_conf = resolv_conf
    words = make_plan(["-advertise", "10.0.0.7"], host).command
    assert [word.removeprefix("-recursor=") for word in words if "recursor" in word] == recursors


@pytest.mark.parametrize(
    ("owner", "environ", "words", "user"),
    [
        ((100, 1000), {}, "agent", User(100, 1000, [850, 1000])),
        ((100, 0), {}, "agent", User(100, 850, [850])),
        ((100, 1000), {}, "agent -dev", User(850, 850, [850])),
        ((100, 1000), {"CONSUL_UID": "7"}, "agent", User(7, 850, [850])),
        ((100, 1000), {"PYCONSUL_RUN_AS": "pyconsul"}, "agent", User(850, 850, [850])),
        ((0, 0), {}, "agent", User(850, 850, [850])),
        ((850, 1000), {}, "agent", User(850, 850, [850])),
        (None, {}, "agent", User(850, 850, [850])),
    ],
)
def test_agent_runs_as_the_owner_of_existing_data(owner, environ, words, user):
    host = Host(environ, uid=0, capabilities=ALL_CAPABILITIES)
    host.owners = {"/consul/data": owner}
    assert make_plan(words.split(), host).user == user


@needs_proc
def test_only_a_directory_with_files_has_an_owner(tmp_path):
    host = RealHost({})
    assert host.owner_unless_empty(str(tmp_path)) is host.owner_unless_empty(str(tmp_path / "missing")) is None
    (tmp_path / "node-id").touch()
    assert host.owner_unless_empty(str(tmp_path)) == (os.geteuid(), tmp_path.stat().st_gid)


def test_root_drops_privileges_and_keeps_port_53():
    launch = make_plan(["-server"], Host(uid=0, capabilities=ALL_CAPABILITIES, is_init=True, docker=998))
    assert launch.command[:6] == [
        "setpriv", "--reuid=850", "--regid=850", "--groups=850,998", "--inh-caps=-all,+net_bind_service",
        "--ambient-caps=-all,+net_bind_service",
    ]  # fmt: skip
    assert launch.command[6:9] == ["pyconsul-init", "pyconsul", "agent"]
    assert (launch.owned_dirs, launch.user, launch.warnings) == (("/data", "/config"), User(850, 850, [850, 998]), ())


def test_missing_capabilities_skip_caps_flags_or_warn_about_running_as_root():
    minimal_caps = SETUID | SETGID
    assert not [word for word in command(uid=0, capabilities=minimal_caps) if "caps" in word]
    launch = make_plan([], Host(uid=0, capabilities=SETUID))
    assert launch.command[0] == "pyconsul"
    assert launch.warnings[0].startswith("not permitted to become pyconsul, running as root: use --user 850")


def test_privilege_drop_can_be_disabled():
    launch = make_plan(["-server"], Host({"PYCONSUL_RUN_AS": "root"}, uid=0, capabilities=ALL_CAPABILITIES))
    assert launch.command[0] == "pyconsul"
    assert not launch.warnings


def test_chown_can_be_disabled():
    environ = {"CONSUL_DISABLE_PERM_MGMT": "true"}
    assert make_plan([], Host(environ, uid=0, capabilities=ALL_CAPABILITIES)).owned_dirs == ()


def test_image_exposes_every_cli_command():
    for name in COMMANDS.keys() - {"agent"}:
        assert command(*name.split()) == ["pyconsul", *name.split()]
    assert command("kv", "get", "a b") == ["pyconsul", "kv", "get", "a b"]
    assert command("-version") == ["pyconsul", "version"]
    assert command("-help") == ["pyconsul", "agent", "-help"]


def test_other_programs_run_directly_and_unknown_ones_fail():
    assert command("sh", "-c", "echo $PATH") == ["sh", "-c", "echo $PATH"]
    with pytest.raises(Failure, match="serve is neither a pyconsul command nor a program in this image"):
        command("serve")


def test_cmd_run_generates_docker_run_command_line():
    ports = " ".join(
        f"-p 10.0.1.1:{port}"
        for port in ["8300:8300", "8301:8301", "8301:8301/udp", "8302:8302", "8302:8302/udp", "8400:8400", "8500:8500"]
    )
    dns = "-p 172.17.0.1:53:53 -p 172.17.0.1:53:53/udp"
    head = f"eval docker run --name consul -h $HOSTNAME {ports} {dns}"
    host = Host()
    assert docker_run_line(["10.0.1.1", "-d", "-v", "/mnt:/data"], host) == (
        f"{head} -d -v /mnt:/data pyconsul -server -advertise 10.0.1.1 -bootstrap-expect 3"
    )
    assert docker_run_line(["10.0.1.1::10.0.1.2"], host) == (
        f"{head} pyconsul -server -advertise 10.0.1.1 -join 10.0.1.2"
    )
    assert docker_run_line(["10.0.1.1::10.0.1.2::client"], host) == (
        f"{head} pyconsul -advertise 10.0.1.1 -join 10.0.1.2"
    )
    assert docker_run_line(["10.0.1.1"], Host({"EXPECT": "5"})).endswith("-bootstrap-expect 5")
    with pytest.raises(Failure, match="usage: cmd:run"):
        docker_run_line([], host)


def test_unwritable_directory_is_rejected(tmp_path):
    tmp_path.chmod(0o755)
    owner = os.stat(tmp_path).st_uid
    with pytest.raises(Failure, match=rf"{tmp_path} belongs to uid {owner} and is not writable for uid 4321"):
        require_writable(str(tmp_path), 4321, [4321], overrides_modes=False)
    require_writable(str(tmp_path), owner, [4321], overrides_modes=False)
    require_writable(str(tmp_path), 4321, [4321], overrides_modes=True)
    with pytest.raises(Failure, match="cannot be used: No such file or directory"):
        require_writable(str(tmp_path / "none"), 4321, [4321], overrides_modes=True)


def test_group_writable_directory_is_accepted(tmp_path):
    group = tmp_path.stat().st_gid
    tmp_path.chmod(0o775)
    require_writable(str(tmp_path), 4321, [4321, group], overrides_modes=False)
    tmp_path.chmod(0o755)
    with pytest.raises(Failure, match="is not writable for uid 4321"):
        require_writable(str(tmp_path), 4321, [4321, group], overrides_modes=False)


def test_agent_keeps_supplementary_groups_except_root():
    host = Host(uid=0, capabilities=ALL_CAPABILITIES)
    host.groups = {0, 2000}
    plan = make_plan(["-server"], host)
    assert "--groups=850,2000" in plan.command
    assert plan.user.groups == [850, 2000]


def test_read_only_directory_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(Failure, match=f"{tmp_path} is read-only: mount it without :ro"):
        require_writable(str(tmp_path), 0, [0], overrides_modes=True)


def test_secret_config_is_readable_only_by_agent(tmp_path):
    path = tmp_path / "local.json"
    path.write_text("old")
    path.chmod(0o644)
    write_local_config(str(path), '{"encrypt": "x"}', None)
    assert json.loads(path.read_text()) == {"encrypt": "x"}
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.skipif(os.geteuid() != 0, reason="only root writes for another user")
def test_environment_config_needs_no_chown(monkeypatch):
    def refused(*_):
        raise PermissionError

    monkeypatch.setattr(os, "fchown", refused)
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o1777)  # as /dev/shm is
        write_local_config(f"{folder}/local.json", "{}", User(850, 851, []))
        file_stat = os.stat(f"{folder}/local.json")
    assert (file_stat.st_uid, file_stat.st_mode & 0o777, os.geteuid()) == (850, 0o600, 0)


@needs_proc
def test_error_is_one_line_with_exit_code_1():
    done = subprocess.run(
        [sys.executable, ROOT / "docker" / "start", "no-such-program"],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "start: no-such-program is neither a pyconsul command nor a program in this image\n"


@pytest.mark.parametrize("before", [(), ("consul",), ("pyconsul",)])
def test_command_is_wrapped_in_init_when_pid_1(before):
    assert command(*before, "monitor", is_init=True) == ["pyconsul-init", "pyconsul", "monitor"]


def test_agent_started_by_program_name_reads_environment_config():
    host = Host({"CONSUL_LOCAL_CONFIG": '{"acl": {"enabled": true}}'})
    launch = make_plan(["consul", "agent", "-config-dir=/consul/config"], host)
    assert launch.local_config_path == "/dev/shm/pyconsul-local.json"
    assert launch.command == [
        "pyconsul", "agent", "-config-file=/opt/pyconsul/official.json", "-config-dir=/consul/config",
        f"-config-file={launch.local_config_path}",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("line", "is_used"),
    [
        ("-server", True),
        ("agent -server", True),
        ("agent -dev -data-dir /consul/data/", True),
        ("agent -dev", False),
        ("agent -data-dir /srv", False),
        ("-server --data-dir=/srv", False),
    ],
)
def test_volume_must_be_writable_only_when_used(line, is_used):
    assert make_plan(line.split(), Host()).uses_data_dir == is_used


def test_missing_command_hints_at_dev_mode():
    assert "agent -dev -client=0.0.0.0" in make_plan([], Host()).warnings[0]
    assert make_plan(["-server"], Host()).warnings == ()
    assert make_plan([], Host(configs={"/config": {"mine.json": "{}"}})).warnings == ()


def test_bitnami_variables_get_flag_hints_without_values():
    host = Host({"CONSUL_BOOTSTRAP_EXPECT": "3", "CONSUL_GOSSIP_ENCRYPTION_KEY": "HUSH"})
    with pytest.raises(Failure, match=r"^CONSUL_BOOTSTRAP_EXPECT, CONSUL_GOSSIP\w+: .* -bootstrap-expect, -encrypt$"):
        make_plan([], host)
    warning = make_plan(["agent", "-bootstrap-expect=3"], host).warnings[0]
    assert warning == "CONSUL_GOSSIP_ENCRYPTION_KEY: bitnami's variables have no effect; use `agent` with -encrypt"
    assert {flag[1:] for flag in BITNAMI.values()} <= {flag.name for flag in FLAGS}


def root_host(environ, **facts):
    return Host(environ, uid=0, capabilities=ALL_CAPABILITIES, **facts)


def test_address_variables_hold_flags_and_override_the_interfaces():
    environ = {"CONSUL_BIND": "-bind 10.9.9.9", "CONSUL_BIND_INTERFACE": "eth1", "CONSUL_CLIENT": "-client=0.0.0.0"}
    assert command("agent", environ=environ)[-3:] == ["-bind", "10.9.9.9", "-client=0.0.0.0"]
    plan = make_plan(["agent", "-server"], Host({"CONSUL_BIND": "10.9.9.9"}))
    assert "10.9.9.9" not in plan.command
    assert plan.warnings == ("CONSUL_BIND has no effect: it must be a whole flag, such as -bind=10.0.0.1",)


@pytest.mark.parametrize("line", ["agent -server", "-server", "consul agent -server", "members", "consul members"])
def test_id_variables_choose_the_user(line):
    plan = make_plan(line.split(), root_host({"CONSUL_UID": "1234", "CONSUL_GID": "99"}))
    assert plan.command[:4] == ["setpriv", "--reuid=1234", "--regid=99", "--groups=99"]


@pytest.mark.parametrize("line", ["consul agent -server", "members", "sh"])
def test_other_commands_stay_root_without_id_variables(line):
    assert make_plan(line.split(), root_host({})).user is None


def test_unusable_id_variables_are_reported():
    with pytest.raises(Failure, match="CONSUL_UID=-1 is neither a number nor a name"):
        make_plan(["agent"], root_host({"CONSUL_UID": "-1"}))
    plan = make_plan(["agent", "-server"], Host({"CONSUL_UID": "1234"}))
    assert plan.warnings == ("CONSUL_UID has no effect, because the container starts as uid 850",)


@pytest.mark.parametrize("value", ["", "true"])
@pytest.mark.parametrize("path", ["/consul/data", "/consul/config/acl.json"])
def test_without_permission_management_agent_stays_root_only_if_it_must(path, value):
    host = root_host({"CONSUL_DISABLE_PERM_MGMT": value}, configs={"/consul/config": {"acl.json": "{}"}})
    plan = make_plan(["agent"], host)
    assert (plan.user.uid, plan.owned_dirs) == (850, ())
    host.only_for_root = (path,)
    assert make_plan(["agent"], host).user is None


def test_unread_configuration_is_reported():
    def warnings(line, configs, **facts):
        return make_plan(line.split(), Host(configs=configs, **facts)).warnings

    mine = {"acl.json": "{}"}
    unread = "the files in {0} are not read: to use them, add -config-dir={0}".format
    assert warnings("-server", {"/consul/config": mine}) == (unread("/consul/config"),)
    assert warnings("consul agent", {"/consul/config": mine}) == (unread("/consul/config"),)
    assert warnings("agent", {"/consul/config": mine, "/config": mine}) == (unread("/config"),)
    moved = {"environ": {"CONSUL_CONFIG_DIR": "/etc/c"}, "files": ("/data/node-id",)}
    assert warnings("agent -server", {"/etc/c": mine}, **moved) == (unread("/etc/c"),)
    assert warnings("consul agent -config-file /consul/config/acl.json", {"/consul/config": mine}) == ()


@pytest.mark.parametrize(
    ("line", "copies"),
    [
        ("sh", True),
        ("validate /consul/config/", True),
        ("validate x", False),
        ("version", False),
        ("agent", False),
        ("-ui", False),
    ],
)
def test_environment_config_is_copied_unless_the_agent_gets_it_by_flag(line, copies):
    assert make_plan(line.split(), Host({"CONSUL_LOCAL_CONFIG": "{}"})).copies_local_config == copies
    assert not make_plan(line.split(), Host()).copies_local_config


@needs_proc
def test_copy_of_environment_config_is_replaced_and_is_not_the_users_file(tmp_path):
    write_copy(str(tmp_path), 'datacenter = "old"')
    write_copy(str(tmp_path), '{"datacenter": "new"}')
    assert {path.name: path.read_text() for path in tmp_path.glob("local*")} == {"local.json": '{"datacenter": "new"}'}
    assert [path.name for path in tmp_path.iterdir() if path.is_file()] == ["local.json"]
    assert RealHost({}).config_texts(str(tmp_path)) == {}


def test_copy_of_environment_config_keeps_the_users_local_json(tmp_path):
    (tmp_path / "local.json").write_text("mine")
    write_copy(str(tmp_path), "{}")
    assert [path.read_text() for path in sorted(tmp_path.glob("*.json"))] == ["mine", "{}"]
    remove_copy(str(tmp_path))
    assert [path.name for path in tmp_path.iterdir()] == ["local.json"]


@needs_proc
def test_one_off_command_that_is_terminated_exits_with_143(tmp_path):
    program = tmp_path / "pyconsul"
    program.write_text("#!/bin/sh\nkill -TERM $$\n")
    program.chmod(0o755)
    variables = {"PATH": str(tmp_path), "CONSUL_LOCAL_CONFIG": "{}", "CONSUL_CONFIG_DIR": str(tmp_path)}
    start = "import sys; from pyconsul_agent.cli.container.main import main; sys.exit(main(sys.argv[1:]))"
    done = subprocess.run([sys.executable, "-c", start, "validate", tmp_path], env=os.environ | variables)
    assert done.returncode == 143
    assert list(tmp_path.iterdir()) == [program]


def test_script_runs_unchanged_under_init():
    script = ["sh", "-c", "consul agent -dev"]
    assert command(*script, is_init=True) == ["pyconsul-init", "--script", *script]


@pytest.mark.parametrize(
    ("working_dir", "flag", "files", "expected"),
    [
        ("/", "-ui", [], "/consul/data"),
        ("/", "-config-file=etc/web.json", ["/etc/web.json"], "/"),
        ("/", "-data-dir=data", ["/data"], "/consul/data"),
        ("/", "-config-dir=../config", ["/consul/config", "/config"], "/consul/data"),
        ("/app", "-pid-file=pid", [], "/app"),
        ("/app", "-data-dir=state", ["/consul/data/state/node-id"], "/consul/data"),
        ("/app", "-config-file=web.json", ["/app/web.json", "/consul/data/web.json"], "/consul/data"),
        ("/app", '-hcl=ca_file = "ca.pem"', ["/consul/data/ca.pem"], "/consul/data"),
        ("/app", '-hcl=check { args = ["sh", "./up"] }', ["/consul/data/up"], "/consul/data"),
        ("/root", "-pid-file=pid", [], "/consul/data"),
        ("/read-only", "-pid-file=pid", [], "/consul/data"),
        ("/read-only", "-config-dir=.", ["/read-only/tls.json", "/consul/data/acl-tokens.json"], "/read-only"),
        ("/read-only", "-config-dir=/read-only", ["/read-only/ca.pem"], "/read-only"),
    ],
)
def test_agent_runs_where_its_relative_paths_lead(working_dir, flag, files, expected):
    configs = {
        "/read-only": {"tls.json": '{"server": true, "ca_file": "ca.pem"}'},
        "/consul/data": {"acl-tokens.json": "{}"},
    }
    host = Host(files=files, configs=configs)
    host.working_dir = working_dir
    host.only_for_root = ("/root",)
    assert make_plan(["agent", flag], host).working_dir == expected
