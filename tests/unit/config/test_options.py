# ruff: noqa: E501
"""Configuration: what files may hold, how sources merge, what is refused and with which words."""

import json

import pytest

from pyconsul_agent.config.addresses import private_ipv4, public_ipv6
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.merge import merge
from pyconsul_agent.config.sources import Sources, load
from pyconsul_agent.config.templates import expand
from pyconsul_agent.config.validate import decode_key, start_warnings
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.errors import ConfigError

LOOPBACK = InterfaceAddress("lo", "127.0.0.1", is_loopback=True)
ETH0 = InterfaceAddress("eth0", "172.17.0.2", is_loopback=False, is_default_route=True)
ETH1 = InterfaceAddress("eth1", "10.1.0.2", is_loopback=False)
PUBLIC = InterfaceAddress("eth2", "8.8.4.4", is_loopback=False)


class Disk:
    """The part of Files that configuration reads."""

    def __init__(self, **files):
        self.files = {name: text.encode() if isinstance(text, str) else text for name, text in files.items()}

    def exists(self, path):
        return path in self.files or self.is_dir(path)

    def is_dir(self, path):
        return any(name.startswith(path.rstrip("/") + "/") for name in self.files)

    def list_dir(self, path):
        return sorted({name[len(path.rstrip("/")) + 1 :].split("/")[0] for name in self.files if name.startswith(path)})

    def size(self, path):
        return len(self.read(path))

    def is_file(self, path):
        return path in self.files

    def read(self, path, *, bytes_max=None):
        if path not in self.files:
            raise FileNotFoundError(path)
        return self.files[path][:bytes_max]


def make_options(flags=None, *, files=None, interfaces=(LOOPBACK, ETH0), **sources):
    flags = {"data_dir": "/d", **(flags or {})}
    return configure(
        Sources(flags=flags, **sources), files=Disk(**(files or {})), interfaces=list(interfaces), hostname="host1"
    )


def read(**files):
    return load(Sources(paths=tuple(files)), Disk(**files))


# --- sources -------------------------------------------------------------------------------------------------------


def test_client_options_have_expected_defaults():
    result = make_options()
    assert (result.node_name, result.datacenter, result.domain) == ("host1", "dc1", "consul.")
    assert (result.leave_on_terminate, result.skip_leave_on_interrupt) == (True, False)
    assert result.resolved.advertise == "172.17.0.2"
    assert result.resolved.http == ("127.0.0.1",)
    assert result.performance.raft_heartbeat_timeout_s == 5.0


def test_server_does_not_leave_on_signals_by_default():
    result = make_options({"server": True})
    assert (result.leave_on_terminate, result.skip_leave_on_interrupt) == (False, True)


def test_dev_mode_allows_only_bootstrap_expect_1():
    assert make_options({"bootstrap_expect": 1}, dev_mode=True).bootstrap
    with pytest.raises(ConfigError, match="not allowed in dev mode"):
        make_options({"bootstrap_expect": 3}, dev_mode=True)


def test_flags_win_over_files_and_list_flags_come_first():
    files = {
        "a.json": '{"node_name": "a", "retry_join": ["2"], "ports": {"http": 1, "dns": 2}}',
        "b.hcl": 'ports { http = 3 } retry_join = ["3"]',
    }
    result = make_options({"node_name": "f"}, files=files, paths=("a.json", "b.hcl"), list_flags={"retry_join": ["1"]})
    assert result.node_name == "f"
    assert result.retry_join == ("1", "2", "3")
    assert (result.ports.http, result.ports.dns) == (3, 2)


def test_config_directory_is_read_in_name_order_and_skips_other_extensions():
    files = {
        "c/b.json": '{"domain": "b"}',
        "c/a.json": '{"domain": "a"}',
        "c/x.txt": "?",
        "c/sub/z.json": "?",
        "c/e.json": " ",
    }
    result = load(Sources(paths=("c/",)), Disk(**files))
    assert result.domain == "b"
    assert result.warnings == ("skipping file c/x.txt, extension must be .hcl or .json, or config format must be set",)


def test_log_format_variable_overrides_files_but_not_flags():
    files = {"a.json": '{"log_format": "classic"}'}
    assert (
        make_options(files=files, paths=("a.json",), environ={"PYCONSUL_LOG_FORMAT": "modern"}).log_format == "modern"
    )
    flags = {"log_format": "json"}
    assert make_options(flags, files=files, paths=("a.json",), environ={"PYCONSUL_LOG_FORMAT": "modern"}).log_json


def test_hcl_fragment_has_highest_precedence():
    assert make_options({"ports": {"dns": 1}}, fragments=("ports { dns = 2 }",)).ports.dns == 2


def test_service_and_services_keys_are_merged():
    assert merge([{"service": [{"name": "a"}]}, {"services": [{"name": "b"}], "service": {"name": "c"}}]) == {
        "services": [{"name": "a"}, {"name": "b"}, {"name": "c"}]
    }


def test_keys_are_case_insensitive():
    assert read(**{"a.json": '{"LOG_LEVEL": "warn", "Ports": {"DNS": 53}}'}).ports.dns == 53


def test_legacy_image_config_is_accepted():
    text = json.dumps(
        {
            "data_dir": "/data", "ui_dir": "/ui", "client_addr": "0.0.0.0", "ports": {"dns": 53, "rpc": 8400},
            "recursor": "8.8.8.8", "disable_update_check": True, "atlas_token": "x", "statsd_addr": "s:1",
        }
    )  # fmt: skip
    result = make_options(files={"consul.json": text}, paths=("consul.json",))
    assert result.recursors == ("8.8.8.8",)
    assert (result.ports.dns, result.ports.rpc) == (53, 8400)
    assert result.telemetry.statsd_address == "s:1"
    assert (result.ui_config.enabled, result.ui_config.dir) == (True, "")
    assert '"atlas_token" has no effect in this agent' in result.warnings


def test_dev_mode_defaults_to_server_with_fast_timing():
    result = make_options({"data_dir": ""}, dev_mode=True)
    assert result.dev_mode
    assert result.server
    assert result.ports.grpc == 8502
    assert result.performance.raft_heartbeat_timeout_s == 0.035
    assert result.gossip_lan.probe_interval == 0.1


def test_durations_are_parsed_to_seconds():
    result = read(
        **{"a.json": '{"performance": {"leave_drain_time": "500ms"}, "dns_config": {"service_ttl": {"*": "1m"}}}'}
    )
    assert result.performance.leave_drain_time == 0.5
    assert result.dns_config.service_ttl == {"*": 60.0}


# --- refusals ------------------------------------------------------------------------------------------------------

BAD_FILES = [
    ("a.json", '{"servr": true}', "failed to parse a.json: 1 error occurred:\n\t* invalid config key servr\n\n"),
    ("a.json", '{"ports": {"x": 1}, "y": 1}', "failed to parse a.json: 2 errors occurred:\n\t* invalid config key ports.x\n\t* invalid config key y\n\n"),
    ("a.json", '{"server": tr', None),
    ("a.json", '{"server": true', "failed to parse a.json: unexpected end of JSON input"),
    ("a.json", '{"leave_on_terminate": "true"}', "failed to parse a.json: 1 error(s) decoding:\n\n* 'leave_on_terminate' expected type 'bool', got unconvertible type 'string', value: 'true'"),
    ("a.json", '{"retry_join": "x"}', "failed to parse a.json: 1 error(s) decoding:\n\n* 'retry_join': source data must be an array or slice, got string"),
    ("a.json", '{"retry_interval": 5}', "failed to parse a.json: 1 error(s) decoding:\n\n* 'retry_interval' expected type 'string', got unconvertible type 'int', value: '5'"),
    ("a.json", "[" * 100_000, None),
    ("a.hcl", 'service { name = "a" }\nservice { name = "b" }', "failed to parse a.hcl: 1 error(s) decoding:\n\n* 'service' expected a map, got 'slice'"),
    ("a.hcl", "a: 1", None),
    ("missing.json", None, "config: Open failed on missing.json. open missing.json: no such file or directory"),
    ("missing", None, "config: Open failed on missing. open missing: no such file or directory"),
]  # fmt: skip


@pytest.mark.parametrize(("name", "text", "error"), BAD_FILES)
def test_file_errors_match_consul(name, text, error):
    with pytest.raises(ConfigError) as caught:
        load(Sources(paths=(name,)), Disk(**({} if text is None else {name: text})))
    if error is not None:
        assert str(caught.value) == error


INVALID_CONFIGS = [
    ({"data_dir": ""}, "data_dir cannot be empty"),
    ({"datacenter": "dc 1"}, 'datacenter can only contain lowercase alphanumeric, - or _ characters. received: "dc 1"'),
    ({"bootstrap": True}, "'bootstrap = true' requires 'server = true'"),
    ({"bootstrap_expect": 3}, "'bootstrap_expect > 0' requires 'server = true'"),
    (
        {"server": True, "bootstrap": True, "bootstrap_expect": 3},
        "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive",
    ),
    ({"bootstrap_expect": -1}, "bootstrap_expect cannot be -1. Must be greater than or equal to zero"),
    ({"performance": {"raft_multiplier": 11}}, "performance.raft_multiplier cannot be 11. Must be between 1 and 10"),
    ({"raft_protocol": 2}, "raft_protocol version 2 is not supported by this version of Consul"),
    ({"protocol": 1}, "Protocol version '1' too low. Must be in range: [2, 3]"),
    ({"encrypt": "!"}, "encrypt has invalid key: illegal base64 data at input byte 0"),
    ({"retry_interval": "5"}, '1 error occurred:\n\t* retry_interval: invalid duration: "5": time: missing unit in duration "5"\n\n'),
    ({"advertise_addr": "0.0.0.0"}, "Advertise address cannot be 0.0.0.0, :: or [::]"),
    ({"bind_addr": "300.1.1.1"}, "bind_addr cannot be empty"),
    ({"bind_addr": '{{ GetInterfaceIP "eth9" }}'}, 'bind_addr cannot be empty: {{ GetInterfaceIP "eth9" }} matches no address'),
    ({"bind_addr": "1.1.1.1 1.1.1.2"}, "bind_addr cannot contain multiple addresses. Use 'addresses.{dns,http,https}' instead."),
    ({"addresses": {"dns": "unix:///x"}}, "DNS address cannot be a unix socket"),
    ({"ports": {"dns": 70000}}, "ports.dns: invalid port: 70000"),
    ({"ports": {"http": 8600}}, "HTTP address 127.0.0.1:8600 already configured for DNS"),
    (
        {"bind_addr": "127.0.0.9", "client_addr": "127.0.0.9", "ports": {"http": 8301}},
        "Serf Advertise LAN address 127.0.0.9:8301 already configured for HTTP",
    ),
    ({"recursors": ["0.0.0.0"]}, "DNS recursor address cannot be 0.0.0.0, :: or [::]"),
    ({"alt_domain": "node.x"}, "alt_domain cannot start with {service,connect,node,query,addr,dc1}"),
    ({"log_level": "loud"}, "Invalid log level: loud. Valid log levels are: [TRACE DEBUG INFO WARN ERR ERROR]"),
    (
        {"node_meta": {"consul-x": "1"}},
        "node_meta invalid: Couldn't load metadata pair ('consul-x', '1'): "
        "Key prefix 'consul-' is reserved for internal use",
    ),
    ({"cache": {"entry_fetch_rate": -1}}, "cache.entry_fetch_rate must be strictly positive, was: -1"),
    ({"cache": {"entry_fetch_max_burst": 0}}, "cache.entry_fetch_max_burst must be strictly positive, was: 0"),
    ({"tls_ignored": 1, "verify_incoming": True}, "VerifyIncoming set but no CA certificates were provided"),
    ({"server": True, "auto_encrypt": {"tls": True}}, "auto_encrypt.tls can only be used on a client."),
]  # fmt: skip


@pytest.mark.parametrize(("flags", "error"), INVALID_CONFIGS, ids=[row[1][:40] for row in INVALID_CONFIGS])
def test_config_errors_match_consul(flags, error):
    with pytest.raises(ConfigError) as caught:
        make_options(flags)
    assert str(caught.value) == error


def test_warning_order_matches_consul():
    assert start_warnings(make_options({"server": True, "bootstrap_expect": 1})) == [
        "BootstrapExpect is set to 1; this is the same as Bootstrap mode.",
        "bootstrap = true: do not enable unless necessary",
    ]
    assert start_warnings(make_options({"server": True, "bootstrap_expect": 3})) == [
        "bootstrap_expect > 0: expecting 3 servers"
    ]
    assert "will not be discoverable via DNS" in start_warnings(make_options({"node_name": "has space!"}))[0]


def test_gossip_key_length_is_validated():
    assert len(decode_key("pUqJrVyVRj5jsiYEkM/tFQ==")) == 16
    with pytest.raises(ConfigError, match="key size must be 16, 24 or 32 bytes"):
        decode_key("YWJj")


# --- addresses -----------------------------------------------------------------------------------------------------


def test_private_address_selection_prefers_default_route():
    assert private_ipv4([LOOPBACK]) == "127.0.0.1"
    assert private_ipv4([LOOPBACK, ETH0]) == "172.17.0.2"
    assert private_ipv4([LOOPBACK, ETH1, ETH0, PUBLIC]) == "172.17.0.2", "the default route decides"
    with pytest.raises(ConfigError, match=r"^No private IPv4 address found\. .* -bind$"):
        private_ipv4([LOOPBACK, PUBLIC])
    with pytest.raises(ConfigError, match=r"^Multiple private IPv4 addresses found\. Please configure one with"):
        private_ipv4([ETH1, InterfaceAddress("eth3", "10.2.0.2", is_loopback=False)])


@pytest.mark.parametrize("ip", ["2600::1", "2002:c000:204::1", "fd00::2", "2001:db8::1", "64:ff9b:1::1"])
def test_ipv6_is_public_unless_link_local_or_loopback(ip):
    non_public = [InterfaceAddress("eth0", other, is_loopback=False) for other in ("fe80::1", "fc00::1", "10.0.0.1")]
    non_public.append(InterfaceAddress("lo", "::1", is_loopback=True))
    assert public_ipv6([*non_public, InterfaceAddress("eth0", ip, is_loopback=False)]) == ip
    with pytest.raises(ConfigError, match="No public IPv6 address found"):
        public_ipv6(non_public)
    with pytest.raises(ConfigError, match="Multiple public IPv6 addresses found"):
        public_ipv6([InterfaceAddress("eth0", address, is_loopback=False) for address in (ip, "2600::2")])


TEMPLATES = [
    ("{{ GetPrivateIP }}", "172.17.0.2"),
    ("{{ GetPrivateIPs }}", "172.17.0.2 10.1.0.2"),
    ('{{ GetInterfaceIP "eth1" }}', "10.1.0.2"),
    ('{{ GetInterfaceIP "lo" }}', ""),
    ("{{GetPublicIP}}", "8.8.4.4"),
    ('{{ GetAllInterfaces | include "name" "^eth" | sort "-name" | limit 1 | attr "address" }}', "8.8.4.4"),
    ('{{ GetPrivateInterfaces | exclude "network" "10.0.0.0/8" | join "address" " " }} 1.2.3.4', "172.17.0.2 1.2.3.4"),
    ("no template", "no template"),
    ('{{ GetAllInterfaces | include "network" "10.1.0.77/24" | attr "address" }}', "10.1.0.2"),
    (' {{- GetInterfaceIP "eth1" -}} :8301 {{ GetPublicIP }}', "10.1.0.2:8301 8.8.4.4"),
    ('{{ GetAllInterfaces | include "name" "^br" | sort "-size" | limit 1 | attr "address" }}', "10.9.0.5"),
    ('{{ GetAllInterfaces | include "name" "^br" | sort "size" | join "address" " " }}', "10.8.0.5 10.9.0.5"),
    ('{{ GetInterfaceIP "br0" }}', "10.8.0.5"),
    ('{{ GetAllInterfaces | include "name" "^br" | offset -1 | attr "address" }}', "10.8.0.5"),
    ('{{ GetAllInterfaces | include "name" "^br" | unique "name" | join "name" " " }}', "br0"),
    ('{{ GetAllInterfaces | include "name" "^br" | limit 1 | math "network" "+1" | attr "address" }}', "10.9.0.1"),
    ('{{ GetAllInterfaces | include "name" "^br" | limit 1 | math "address" "-2" | attr "address" }}', "10.9.0.3"),
    ('{{ GetAllInterfaces | exclude "flags" "forwardable" | join "address" " " }}', "127.0.0.1"),
]
ROUTED_ADDRESSES = [("10.7.0.1", 32), ("fd00::5", 64)]
BRIDGE = [
    InterfaceAddress("br0", "10.9.0.5", is_loopback=False, prefix_length=24),
    InterfaceAddress("br0", "10.8.0.5", is_loopback=False, prefix_length=16),
]


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ('{{ GetInterfaceIP "lo" }}', "10.7.0.1"),
        ("{{ GetPrivateIPs }}", "10.7.0.1 fd00::5"),
        ('{{ GetAllInterfaces | include "flag" "forwardable" | attr "address" }}', "10.7.0.1"),
        ('{{ GetPrivateInterfaces | sort "size" | attr "address" }}', "10.7.0.1"),
        ('{{ GetPrivateInterfaces | sort "-size" | attr "address" }}', "10.7.0.1"),
    ],
)
def test_templates_handle_dual_stack_loopback_on_routed_host(template, text):
    routed_addresses = [
        InterfaceAddress("lo", ip, is_loopback=True, prefix_length=bits) for ip, bits in ROUTED_ADDRESSES
    ]
    assert expand(template, [LOOPBACK, *routed_addresses]) == text


def test_unknown_function_in_bind_addr_template_raises_config_error():
    with pytest.raises(ConfigError, match=r'bind_addr: .* function "GetPrivatIP" not defined'):
        make_options({"bind_addr": "{{ GetPrivatIP }}"})


@pytest.mark.parametrize(("template", "text"), TEMPLATES)
def test_address_template_is_evaluated(template, text):
    extra_interfaces = BRIDGE if "br" in template else []
    assert expand(template, [LOOPBACK, ETH1, ETH0, PUBLIC, *extra_interfaces]) == text


@pytest.mark.parametrize(
    "template",
    ["{{ Nope }}", '{{ GetPrivateIP | attr "x" }}', "{{ | }}", '{{ GetAllInterfaces | include "name" "(" }}'],
)
def test_bad_template_is_refused(template):
    with pytest.raises(ConfigError, match="unable to parse template"):
        expand(template, [ETH0])


def test_template_error_names_option_and_function():
    for key in ("client_addr", "advertise_addr", "serf_wan"):
        with pytest.raises(ConfigError) as caught:
            make_options({key: "{{ GetFoo }}"})
        assert str(caught.value) == (
            f'1 error occurred:\n\t* {key}: error parsing "{{{{ GetFoo }}}}": unable to parse template '
            '"{{ GetFoo }}": template: sockaddr.Parse:1: function "GetFoo" not defined\n\n'
        )


def test_invalid_or_multiple_addresses_raise_error_naming_key():
    for key in ("client_addr", "advertise_addr", "advertise_addr_ipv4", "serf_lan"):
        with pytest.raises(ConfigError, match=rf"\* {key}: invalid ip address: node1\.example\n"):
            make_options({key: "node1.example"})
    with pytest.raises(ConfigError, match=r"\* serf_lan: multiple addresses found: 10\.0\.0\.1 10\.0\.0\.2"):
        make_options({"serf_lan": "10.0.0.1 10.0.0.2"})


def test_unmatched_advertise_template_uses_private_address():
    parsed = make_options({"advertise_addr": '{{ GetInterfaceIP "eth7" }}'})
    assert parsed.resolved.advertise == "172.17.0.2"
    assert 'advertise_addr: {{ GetInterfaceIP "eth7" }} matches no address, so the default is used' in parsed.warnings


def test_unmatched_advertise_template_warns_and_uses_bind_address():
    parsed = make_options({"advertise_addr": '{{ GetInterfaceIP "eth7" }}', "bind_addr": "10.1.0.2"})
    assert parsed.resolved.advertise == "10.1.0.2"
    assert 'advertise_addr: {{ GetInterfaceIP "eth7" }} matches no address, so 10.1.0.2 is used' in parsed.warnings


def test_templates_work_in_lists():
    parsed = make_options({"recursors": ["{{ GetPrivateIP }}"], "retry_join": ["a", '{{ GetInterfaceIP "eth7" }}']})
    assert (parsed.recursors, parsed.retry_join) == (("172.17.0.2",), ("a",))
