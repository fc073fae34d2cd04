"""Every documented key of today's Consul acts, is said to have no effect, or is refused with the reason."""

import json

import pytest

from pyconsul_agent.app.unsupported import ignored_option_warnings
from pyconsul_agent.config import build
from pyconsul_agent.config.merge import merge
from pyconsul_agent.config.sources import parse_file
from pyconsul_agent.errors import ConfigError
from tests.unit.config.option_table_support import (
    PREREQUISITES,
    ROOT,
    TABLE,
    is_listed,
    load_options,
    nest_key,
    sample_value,
)

LINES = (ROOT / "conformance/golden/config/keys-2.1.txt").read_text().splitlines()
OUTCOMES = dict(line.split() for line in LINES if not line.startswith("#"))
SPELLINGS = {
    **build.MOVED_KEYS,
    "acl.tokens.master": "acl.tokens.initial_management",
    "acl.tokens.agent_master": "acl.tokens.agent_recovery",
    "acl_datacenter": "primary_datacenter",
    "service": "services",
    "check": "checks",
}
VALUES = {"raft_protocol": 3, "disable_update_check": False, "disable_anonymous_signature": False}


def outcome(key):
    option = SPELLINGS.get(key, key)
    block = nest_key(key, VALUES.get(key, sample_value(option) if option in TABLE else True))
    try:
        _, warnings = parse_file("agent.json", json.dumps(block), "json")
        options = load_options(merge([PREREQUISITES.get(option, {}), block]))
    except ConfigError as error:
        return "refused" if f"{key} is set, but this " in str(error) else str(error)
    if no_effect_lines := [line for line in (*warnings, *ignored_option_warnings(options)) if "no effect" in line]:
        (line,) = no_effect_lines
        assert key.startswith(line.split()[0].strip('"')), line
        return "no-effect"
    # unit/config/test_option_table.py shows the effect of each option that the manual does not list as having none.
    return "acts" if option in TABLE and not is_listed(option) else "ignored in silence"


@pytest.mark.parametrize(("key", "expected"), OUTCOMES.items())
def test_documented_key_is_applied_reported_as_ignored_or_rejected(key, expected):
    assert outcome(key) == expected


def test_disabled_security_option_is_accepted():
    parsed, _ = parse_file("a.hcl", "auto_config { enabled = false }", "hcl")
    assert parsed == {}
    with pytest.raises(ConfigError, match=r"a\.hcl: auto_config\.enabled is set"):
        parse_file("a.hcl", 'auto_config { intro_token = "x" }\nauto_config { Enabled = true }', "hcl")


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("limits.request_limits.mode", "on", "Must be one of disabled, permissive, enforcing"),
        ("dns_config.recursor_strategy", "fast", "Must be one of sequential, random"),
        ("default_intention_policy", "Deny", "Must be one of allow, deny"),
        ("http_config.idle_timeout", "9s", "must be at least 10s"),
    ],
)
def test_invalid_value_error_lists_allowed_values(key, value, text):
    with pytest.raises(ConfigError, match=f"{key} .*{text}"):
        load_options(nest_key(key, value))
