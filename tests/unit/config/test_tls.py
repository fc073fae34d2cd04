"""The settings of TLS: what the keys at the top and the block `tls` mean together, and what is refused."""

import json

import pytest

from pyconsul_agent.app.debug_config import debug_config
from pyconsul_agent.app.settings import tls_settings
from pyconsul_agent.config.banner import banner
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.errors import ConfigError
from tests.support.memory_files import MemoryFiles
from tests.unit.config.tls_support import INTERFACES

FILES = {"ca_file": "ca.pem", "cert_file": "server.pem", "key_file": "server-key.pem"}


def make_options(**keys):
    sources = Sources(flags={"data_dir": "/d"}, fragments=[f"{name} = {_hcl(value)}" for name, value in keys.items()])
    return configure(sources, files=MemoryFiles(), interfaces=INTERFACES, hostname="h")


def _hcl(value):
    if isinstance(value, dict):
        return "{" + " ".join(f"{name} = {_hcl(inner)}" for name, inner in value.items()) + "}"
    return json.dumps(value)


def verify_flags(agent_options):
    """(8300 incoming, HTTPS incoming, outgoing, names)."""
    rpc, https, _ = tls_settings(agent_options)
    return rpc.verify_incoming, https.verify_incoming, rpc.verify_outgoing, rpc.verify_server_hostname


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, (False, False, False, False)),
        ({"verify_incoming": True}, (True, True, False, False)),
        ({"verify_incoming_rpc": True}, (True, False, False, False)),
        ({"verify_incoming_https": True}, (False, True, False, False)),
        ({"verify_incoming": True, "verify_incoming_rpc": False}, (True, True, False, False)),
        ({"verify_outgoing": True}, (False, False, True, False)),
        ({"verify_server_hostname": True}, (False, False, True, True)),
        ({"tls": {"defaults": {"verify_incoming": True}}}, (True, True, False, False)),
        ({"tls": {"internal_rpc": {"verify_incoming": True}}}, (True, False, False, False)),
        ({"tls": {"https": {"verify_incoming": True}}}, (False, True, False, False)),
        (
            {"tls": {"defaults": {"verify_incoming": True}, "https": {"verify_incoming": False}}},
            (True, False, False, False),
        ),
        ({"tls": {"defaults": {"verify_outgoing": True}}}, (False, False, True, False)),
        ({"tls": {"internal_rpc": {"verify_server_hostname": True}}}, (False, False, True, True)),
        ({"tls": {"defaults": {"verify_server_hostname": True}}}, (False, False, True, True)),
        ({"verify_incoming": True, "tls": {"defaults": {"verify_incoming": False}}}, (False, False, False, False)),
        ({"verify_incoming_rpc": True, "tls": {"internal_rpc": {"verify_incoming": False}}}, (False,) * 4),
        ({"verify_incoming_rpc": True, "tls": {"defaults": {"verify_incoming": False}}}, (True, False, False, False)),
    ],
    ids=str,
)
def test_legacy_keys_and_tls_block_set_verification(keys, expected):
    assert verify_flags(make_options(**FILES, **keys)) == expected


def test_tls_settings_can_differ_per_port():
    block = {
        "defaults": {**FILES, "tls_min_version": "TLSv1_3"},
        "https": {"cert_file": "api.pem", "key_file": "api-key.pem", "ca_path": "cas", "tls_min_version": "TLSv1_2"},
    }
    rpc, https, _ = tls_settings(make_options(tls=block))
    assert (rpc.ca_file, rpc.cert_file, rpc.key_file, rpc.min_version) == (*FILES.values(), "tls13")
    assert (https.cert_file, https.key_file, https.min_version) == ("api.pem", "api-key.pem", "tls12")
    assert (https.ca_file, https.ca_path) == ("", "cas")


def test_cipher_suites_are_parsed_from_string():
    suites = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
    for agent_options in (
        make_options(tls_cipher_suites=suites),
        make_options(tls={"defaults": {"tls_cipher_suites": suites}}),
    ):
        assert tls_settings(agent_options)[0].cipher_suites == tuple(suites.split(", "))


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"verify_incoming": True}, "VerifyIncoming set but no CA certificates were provided"),
        ({"verify_incoming_https": True}, "VerifyIncoming set but no CA certificates were provided"),
        ({"verify_outgoing": True}, "VerifyOutgoing set, and no CA certificate provided!"),
        ({"verify_server_hostname": True}, "VerifyOutgoing set, and no CA certificate provided!"),
        ({"tls": {"https": {"verify_incoming": True}}}, "VerifyIncoming set but no CA certificates were provided"),
        ({"tls_min_version": "tls9"}, "value tls9 not supported, please specify one of [tls10, tls11, tls12, tls13]"),
        (
            {"tls": {"https": {"tls_min_version": "TLSv9"}}},
            "value TLSv9 not supported, please specify one of [TLSv1_0, TLSv1_1, TLSv1_2, TLSv1_3]",
        ),
        ({"tls": {"https": {"tls_ecdh_curves": "X25519, P-255"}}}, 'tls_ecdh_curves: unsupported curve "P-255"'),
        ({"tls_cipher_suites": "A,B"}, 'tls_cipher_suites: invalid tls cipher suites: unsupported cipher "A"'),
        ({"tls": {"https": {"verify_server_hostname": True}}}, "invalid config key tls.https.verify_server_hostname"),
        ({"tls": {"defaults": {"verify_incoming": "yes"}}}, "'tls.defaults.verify_incoming' expected type 'bool'"),
    ],
    ids=str,
)
def test_invalid_tls_settings_are_rejected(keys, text):
    with pytest.raises(ConfigError) as exc_info:
        make_options(**keys)
    assert text in str(exc_info.value)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({}, None),
        ({"cert_file": "x"}, "cert_file is set without key_file"),
        ({"key_file": "x"}, "key_file is set without cert_file"),
        (FILES, "calls to servers are not encrypted: set verify_outgoing"),
        ({**FILES, "verify_outgoing": True}, "any certificate from the CA can be used to impersonate a server"),
        ({**FILES, "verify_server_hostname": True}, None),
        ({**FILES, "verify_server_hostname": True, "server": True}, "this server accepts calls without TLS"),
        ({**FILES, "verify_server_hostname": True, "server": True, "verify_incoming": True}, None),
    ],
    ids=str,
)
def test_weak_settings_give_one_line_warning(keys, words):
    warnings = make_options(**keys).warnings
    assert len(warnings) == (words is not None)
    assert words is None or words in warnings[0]


def test_grpc_verify_incoming_is_enabled_only_by_tls_block():
    assert not make_options(**FILES, verify_incoming=True).tls.grpc.verify_incoming
    for block in ("defaults", "grpc"):
        grpc = make_options(**FILES, tls={block: {"verify_incoming": True}}).tls.grpc
        assert (grpc.verify_incoming, grpc.cert_file) == (True, FILES["cert_file"])


@pytest.mark.parametrize("keys", [{"verify_incoming": True}, {"tls": {"defaults": {"verify_incoming": True}}}], ids=str)
def test_banner_and_api_show_effective_settings(keys):
    agent_options = make_options(**FILES, verify_server_hostname=True, **keys)
    screen = banner(agent_options, node_id="id", encrypted=False)
    assert "Internal RPC TLS: Verify Incoming: true, Verify Outgoing: true (Verify Hostname: true)" in screen
    debug_fields = debug_config(agent_options, "id")["TLS"]["InternalRPC"]
    names = ("CAFile", "VerifyIncoming", "VerifyOutgoing", "VerifyServerHostname", "KeyFile")
    assert [debug_fields[name] for name in names] == ["ca.pem", True, True, True, "hidden"]


@pytest.mark.parametrize(("version", "port"), [("1.10.11", 8503), ("1.16.4", -1), ("latest", -1)])
def test_nomad_finds_the_tls_port_under_the_key_of_the_reported_version(version, port):
    debug_fields = debug_config(make_options(**FILES, present_version=version, ports={"grpc_tls": 8503}), "id")
    assert (debug_fields["GRPCPort"], debug_fields["GRPCTLSPort"]) == (port, 8503)
