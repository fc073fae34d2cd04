"""The settings that Consul 1.16.4 warns about as unsafe get a warning here too."""

import pytest

from pyconsul_agent.config.validate import start_warnings
from tests.unit.config.option_table_support import load_options

SCRIPTS = {"enable_script_checks": True}
ISSUER = {"server": True, "auto_encrypt": {"allow_tls": True}, "ca_file": "ca", "cert_file": "crt", "key_file": "key"}


@pytest.mark.parametrize(
    ("key", "config", "is_warned"),
    [
        ("enable_script_checks", SCRIPTS, True),
        ("enable_script_checks", SCRIPTS | {"acl": {"enabled": True}}, False),
        ("enable_script_checks", SCRIPTS | {"http_config": {"allow_write_http_from": ["127.0.0.0/8"]}}, False),
        ("enable_script_checks", {"enable_local_script_checks": True}, False),
        ("auto_encrypt.allow_tls", ISSUER, True),
        ("auto_encrypt.allow_tls", ISSUER | {"verify_incoming_rpc": True}, False),
        ("client_addr", {"client_addr": ""}, True),
        ("client_addr", {}, False),
    ],
)
def test_unsafe_setting_gets_a_warning(key, config, is_warned):
    assert any(text.startswith(key) for text in start_warnings(load_options(config))) == is_warned
