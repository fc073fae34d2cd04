"""Configurations that start Consul 1.16.4 are honored, or get a warning."""

from operator import attrgetter

import pytest

from pyconsul_agent.app.preflight import check_options
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.errors import ConfigError
from tests.support.memory_files import MemoryFiles
from tests.unit.config.option_table_support import load_options, nest_key

HONORED = [
    ('tls { defaults { tls_min_version = "TLS_AUTO" } }', "tls.https.tls_min_version", "tls12"),
    ('dns_config { recursor_strategy = "" }', "dns_config.recursor_strategy", "sequential"),
    ('limits { request_limits { mode = "" } }', "limits.request_limits.mode", "disabled"),
    ('serf_wan_allowed_cidrs = [" 127.0.0.0/8"]', "serf_wan_allowed_cidrs", ("127.0.0.0/8",)),
    ('bind_addr = ["10.0.0.1"]', "resolved.bind", "10.0.0.1"),
    ("config_entries { Bootstrap = [] }", "config_entries", {"Bootstrap": []}),
    ("protocol = 0", "protocol", 2),
    ("performance { raft_multiplier = 1.5 }", "performance.raft_multiplier", 1),
    ('alt_domain = "service"', "alt_domain", "service."),
    ('recursors = ["localhost:5353"]', "recursors", ("127.0.0.1:5353",)),
    ('recursors = ["", "127.0.0.53"]', "recursors", ("127.0.0.53",)),
    ('recursors = [""]', "recursors", ()),
    ('http_config { block_endpoints = [""] }', "http_config.block_endpoints", ("",)),
    ('unix_sockets { user = "nobody-has-this-name" }', "resolved.http", ("127.0.0.1",)),
    ('addresses { dns = "unix://dns.sock" } ports { dns = -1 }', "ports.dns", -1),
    (
        'serf_lan = "{{ GetAllInterfaces | include `rfc` `6598|1918` | attr `address` }}"',
        "resolved.serf_lan_bind",
        "10.0.0.1",
    ),
]
REPLACED = [
    ('gossip_lan { probe_timeout = "3s" }', "gossip_lan.probe_timeout", 1),
    ('gossip_wan { probe_interval = "1s" }', "gossip_wan.probe_timeout", 1),
    ('gossip_wan { probe_interval = "0s" }', "gossip_wan.probe_interval", 5),
    ("gossip_lan { gossip_nodes = 0 }", "gossip_lan.gossip_nodes", 3),
    ('telemetry { dogstatsd_addr = "unix:///absent.sock" }', "telemetry.dogstatsd_addr", ""),
    ('telemetry { statsd_address = "localhost" }', "telemetry.statsd_address", ""),
    ('telemetry { statsite_address = "localhost" }', "telemetry.statsite_address", ""),
    ('auto_encrypt { ip_san = ["y", "10.0.0.9"] }', "auto_encrypt.ip_san", ("10.0.0.9",)),
    ('auto_encrypt { dns_san = ["*.a.example", "b,c"] }', "auto_encrypt.dns_san", ("*.a.example",)),
    ("server = true auto_encrypt { allow_tls = true }", "auto_encrypt.allow_tls", False),
    ('start_join = ["provider=absent"]', "start_join", ()),
]


def start_with(text):
    sources = Sources(flags={"data_dir": "/d"}, fragments=[text])
    interfaces = [InterfaceAddress("eth0", "10.0.0.1", is_loopback=False)]
    options = configure(sources, files=MemoryFiles(), interfaces=interfaces, hostname="host")
    check_options(options, {})
    return options


@pytest.mark.parametrize(("text", "key", "value"), HONORED)
def test_setting_is_honored(text, key, value):
    options = start_with(text)
    assert attrgetter(key)(options) == value
    assert not options.warnings


@pytest.mark.parametrize(("text", "key", "value"), REPLACED)
def test_unusable_setting_is_replaced_with_a_warning(text, key, value):
    options = start_with(text)
    assert attrgetter(key)(options) == value
    assert [warning.split()[0] for warning in options.warnings] == [key]


def test_bootstrap_goes_with_expecting_one_server():
    options = start_with("server = true bootstrap = true bootstrap_expect = 1")
    assert options.bootstrap
    assert options.bootstrap_expect == 0


def test_service_may_have_a_fractional_port_and_an_unused_expose_port():
    [service] = start_with('service { name = "web" port = 80.5 proxy { expose { port = 1 } } }').services
    assert service.port == 80


@pytest.mark.parametrize(
    "key", ["serf_lan_allowed_cidrs", "serf_wan_allowed_cidrs", "http_config.allow_write_http_from"]
)
def test_empty_network_is_refused_because_an_empty_list_allows_everyone(key):
    with pytest.raises(ConfigError, match="invalid CIDR"):
        load_options(nest_key(key, [""]))
