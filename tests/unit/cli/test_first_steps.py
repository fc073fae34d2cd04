"""The command line helps a newcomer: the top-level help, a missing agent, and tokens that it can find."""

import re

import pytest

from pyconsul_agent.cli.command_table import COMMANDS
from pyconsul_agent.cli.failures import NO_AGENT_ADVICE
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.golden_support import CLOSED


def test_top_level_help_groups_each_command_once():
    code, out, _, _ = run_command(["-help"])
    assert code == 0
    assert sorted(re.findall(r"^    (\S+)", out, re.MULTILINE)) == sorted(name for name in COMMANDS if " " not in name)
    assert "Run an agent:\n    agent " in out


@pytest.mark.parametrize(
    "command",
    ["status", "members", "kv put a b", "ui", "history", "catalog services", "acl token list", "peering list"],
)
@pytest.mark.parametrize("address", [CLOSED, "unix:///nonexistent/agent.sock"])
def test_unreachable_agent_error_includes_hint(command, address):
    code, _, err, _ = run_command(command.split(), CONSUL_HTTP_ADDR=address)
    assert code == 1
    assert err.endswith(f"\n{NO_AGENT_ADVICE}\n")


def test_remote_connection_error_has_no_local_hint():
    code, _, err, _ = run_command(["join", "node2"], lambda *_: (500, "dial tcp: connect: connection refused"))
    assert code == 1
    assert NO_AGENT_ADVICE not in err


@pytest.mark.parametrize("addresses", [f"{CLOSED},{CLOSED}", f"http://me:hush@{CLOSED}, http://{CLOSED}"])
def test_address_list_is_rejected(addresses):
    code, _, err, _ = run_command(["members"], CONSUL_HTTP_ADDR=addresses)
    assert code == 1
    assert "CONSUL_HTTP_ADDR lists 2 agents" in err
    assert "hush" not in err


@pytest.mark.parametrize(
    "command", ["write -", "list -kind=mesh", "read -kind=mesh -name=m", "delete -kind=mesh -name=m"]
)
def test_config_commands_find_the_admin_token_of_a_server(command, tmp_path, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.cli.recovery_token.DEFAULT_DATA_DIRS", (str(tmp_path),))
    (tmp_path / "admin.token").write_text("admin\n")
    tokens = []

    def respond(method, target, body, headers):
        tokens.append(headers.get("X-Consul-Token"))
        return 200, True if method != "GET" else {"Kind": "mesh"} if target.endswith("/m") else []

    assert run_command(["config", *command.split()], respond, stdin=b'Kind = "mesh"')[0] == 0
    assert tokens == ["admin"]


@pytest.fixture
def archive_but_no_token(tmp_path, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.cli.recovery_token.DEFAULT_DATA_DIRS", ())
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old.snap").write_bytes(b"archive")


REFUSED_COMMANDS = [
    "notify test",
    "status",
    "history",
    "kv export",
    "export out",
    "acl token list",
    "snapshot save new.snap",
    "snapshot restore old.snap",
]


@pytest.mark.usefixtures("archive_but_no_token")
@pytest.mark.parametrize("command", [*REFUSED_COMMANDS, "cluster machines"])
def test_missing_leader_is_explained_once(command):
    code, _, err, _ = run_command(command.split(), lambda *_: (500, b"No cluster leader"))
    assert (code, err.count("`troubleshoot` to see why")) == (1, 1)


@pytest.mark.usefixtures("archive_but_no_token")
@pytest.mark.parametrize("command", REFUSED_COMMANDS)
@pytest.mark.parametrize(("token", "count"), [("", 1), ("weak", 0)])
def test_missing_token_is_explained_once_on_a_terminal(command, token, count):
    code, _, err, _ = run_command(
        command.split(), lambda *_: (403, b"Permission denied"), is_terminal=True, CONSUL_HTTP_TOKEN=token
    )
    assert (code, err.count("No token was given")) == (1, count)


@pytest.mark.usefixtures("archive_but_no_token")
@pytest.mark.parametrize(("token", "advice"), [("", "admin.token"), ("weak", "acl:write")])
def test_denied_restore_is_explained_without_a_terminal(token, advice):
    arguments = ["snapshot", "restore", "old.snap"]
    _, _, err, _ = run_command(arguments, lambda *_: (403, b"Permission denied"), CONSUL_HTTP_TOKEN=token)
    assert err.startswith("Error restoring snapshot: Unexpected response code: 403 (Permission denied)\n")
    assert advice in err


def test_denied_write_on_an_enrolled_server_names_the_token_file(tmp_path, monkeypatch):
    (tmp_path / "admin.token").write_text("secret")
    monkeypatch.setattr("pyconsul_agent.cli.recovery_token.DEFAULT_DATA_DIRS", (str(tmp_path),))
    code, _, err, requests = run_command(["kv", "put", "a", "b"], lambda *_: (403, b"Permission denied"))
    assert (code, len(requests)) == (1, 1)
    assert f"pass -token-file={tmp_path}/admin.token" in err


@pytest.mark.parametrize(
    ("command", "hint"),
    [("memberz", "Did you mean members?"), ("kv imprt", "Did you mean import?"), ("zzz", "-help` lists the commands.")],
)
def test_unknown_command_prints_a_hint_instead_of_all_commands(command, hint):
    _, _, err, _ = run_command(command.split())
    assert len(err.splitlines()) == 3
    assert err.endswith(f"{hint}\n")


def test_status_without_a_token_says_what_to_do_on_a_client(tmp_path, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.cli.recovery_token.DEFAULT_DATA_DIRS", (str(tmp_path),))
    code, _, err, _ = run_command(["status"], lambda *_: (403, "Permission denied"))
    assert code == 1
    assert "A client has no admin.token. There, pass a token with node:read and service:read" in err


@pytest.mark.parametrize("token", ["", "mine"])
def test_empty_history_without_a_token_names_the_servers_token_file(token, tmp_path, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.cli.recovery_token.DEFAULT_DATA_DIRS", (str(tmp_path),))
    (tmp_path / "admin.token").write_text("admin\n")
    reply = {"Index": 1, "Changes": [], "More": False, "Since": {"Index": 1, "Time": "2027-01-01T00:00:00Z"}}
    code, _, err, _ = run_command(["history"], lambda *_: (200, reply), CONSUL_HTTP_TOKEN=token)
    assert code == 0
    assert (f"add -token-file {tmp_path}/admin.token" in err) == (not token)
