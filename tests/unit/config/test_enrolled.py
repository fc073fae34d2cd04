"""The options of an enrolled agent, and the text of join tokens."""

import tarfile

import pytest

from pyconsul_agent.app.unsupported import ignored_option_warnings
from pyconsul_agent.cli.commands.agent import sources_from_flags
from pyconsul_agent.config.configure import configure
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError, DecodeError
from pyconsul_agent.wire.join_token import JoinToken, parse_join_token
from tests.support.processes import ROOT

INTERFACES = [InterfaceAddress("eth0", "10.0.0.1", is_loopback=False, is_default_route=True)]
TOKEN = JoinToken("server", "ab" * 32, bytes(range(24))).text()


@pytest.fixture
def options(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_text(f"{TOKEN}\n")

    def read(given, environ=None):
        sources = sources_from_flags({"data-dir": str(tmp_path), **given}, environ or {})
        return configure(sources, files=RealFiles(), interfaces=INTERFACES, hostname="h")

    return read


@pytest.mark.parametrize(
    ("given", "environ"),
    [
        ({"join-token": TOKEN}, {"PYCONSUL_JOIN_TOKEN": "loses"}),
        ({"join-token-file": "token"}, {}),
        ({}, {"PYCONSUL_JOIN_TOKEN": TOKEN}),
        ({}, {"PYCONSUL_JOIN_TOKEN_FILE": "token"}),
    ],
)
def test_join_token_from_any_source_sets_role(options, given, environ):
    parsed = options(given, environ)
    assert (parsed.server, parsed.enrolled.join_token.strip(), parsed.warnings) == (True, TOKEN, ())
    assert TOKEN not in repr(parsed)


def test_tls_ports_of_enrolled_agent_need_no_certificate_file(options):
    ports = {"hcl": ["ports { https = 8501, grpc_tls = 8503 }"]}
    assert ignored_option_warnings(options({"join-token": TOKEN, **ports})) == []
    assert len(ignored_option_warnings(options(ports))) == 2


@pytest.mark.parametrize("key", ["node_name", "datacenter", "domain"])
def test_name_mismatch_error_has_file_and_line(options, tmp_path, key):
    with tarfile.open(ROOT / "conformance/released/0.3.0/i.tar.gz") as archive:
        (tmp_path / "enrollment.json").write_bytes(archive.extractfile("data/enrollment.json").read())
    assert options({}).enrolled.role == "server"
    (tmp_path / "names.hcl").write_text(f'{key} = "other"\n')
    with pytest.raises(ConfigError, match=f'{key} is "other", but this machine is enrolled with') as exc_info:
        options({"paths": ["names.hcl"]})
    assert "names.hcl:1" in str(exc_info.value)


def test_defaults_are_secure_and_overridable(options):
    parsed = options({"init": True})
    rpc = parsed.tls.internal_rpc
    assert (rpc.verify_incoming, rpc.verify_outgoing, rpc.verify_server_hostname) == (True, True, True)
    assert (parsed.acl.enabled, parsed.acl.default_policy, parsed.resolved.http) == (True, "deny", ("127.0.0.1",))
    assert parsed.performance.raft_multiplier == 1
    assert options({"init": True, "hcl": ["performance { raft_multiplier = 3 }"]}).performance.raft_multiplier == 3
    assert options({}).enrolled is None


@pytest.mark.parametrize(
    ("given", "ports"),
    [({"init": True}, ""), ({"init": True, "client": "0.0.0.0"}, "grpc_tls = -1"), ({"dev": True}, "")],
    ids=["enrolled", "plain text is accepted", "-dev"],
)
def test_https_keeps_the_default_grpc_port(options, given, ports):
    parsed = options({**given, "hcl": [f"ports {{ https = 8501 {ports} }}"]})
    assert (parsed.ports.grpc, parsed.ports.grpc_tls) == (8502, -1)


@pytest.mark.parametrize("given", [{"init": True}, {"dev": True}], ids=["enrolled", "-dev"])
def test_https_refuses_a_plain_grpc_port_on_the_network(options, given):
    with pytest.raises(ConfigError, match=r"ports\.grpc is not encrypted.* ports\.grpc_tls = -1"):
        options({**given, "client": "0.0.0.0", "hcl": ["ports { https = 8501 }"]})


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"join-token": TOKEN[:-1]}, "the token is truncated: copy everything"),
        ({"join-token": TOKEN[1:]}, "does not begin with PYC1-"),
        ({"join-token": TOKEN.replace("server", "client")}, "the token contains a typo"),
        ({"join-token": ""}, "it is empty"),
        ({"join-token-file": "nowhere"}, "open nowhere: no such file"),
        ({"join-token-file": TOKEN}, "instead of a file name"),
        ({"join-token": TOKEN, "init": True}, "use only one"),
        ({"join-token": TOKEN, "server": False}, "enrolled as a server"),
        ({"join-token": TOKEN, "bootstrap": True}, "bootstrap cannot be combined"),
        ({"init-file": "f"}, "-init-file requires a file name, and can only be used with -init"),
        ({"init": True, "init-file": "f", "restore": "a"}, "-init without -init-file"),
        ({"init": True, "backup-key-file": "k"}, "only be used with -restore"),
        ({"init": True, "hcl": ["backup { retain = 0 }"]}, "backup.retain must be"),
        ({"init": True, "hcl": ['backup { interval = "-1h" }']}, "backup.interval at least"),
        ({"init": True, "encrypt": "x"}, "encrypt cannot be combined"),
        ({"init": True, "data-dir": ""}, "need -data-dir"),
        ({"init": True, "hcl": ['enrollment { certificate_ttl = "29s" }']}, "between 30s and"),
    ],
)
def test_invalid_input_gives_one_line_error_without_secret(options, given, cause):
    with pytest.raises(ConfigError, match=cause) as exc_info:
        options(given)
    assert "\n" not in str(exc_info.value)
    assert TOKEN[-40:-10] not in str(exc_info.value)


def test_unenrolled_data_dir_and_corrupt_enrollment_file_are_rejected(options, tmp_path):
    (tmp_path / "raft").mkdir()
    with pytest.raises(ConfigError, match="a cluster that does not use enrollment"):
        options({"init": True})
    (tmp_path / "enrollment.json").write_text('{"Grant": ')
    with pytest.raises(ConfigError, match="is damaged"):
        options({})


def test_join_token_typo_is_detected_at_any_position():
    for position, character in enumerate(TOKEN):
        with pytest.raises(DecodeError):
            parse_join_token(TOKEN[:position] + ("a" if character != "a" else "b") + TOKEN[position + 1 :])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_windows_encoded_token_file_is_accepted(options, tmp_path, encoding):
    (tmp_path / "token").write_text(f"{TOKEN}\r\n", encoding)
    assert options({"join-token-file": "token"}).enrolled.join_token.strip() == TOKEN
