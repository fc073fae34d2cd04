"""Services and checks, by every way in: what is read, what is refused, and in which words (Consul 1.10)."""

import json

import pytest

from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.config.validate import start_warnings
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import ServiceAddress, ServiceDefinition, Upstream, Weights
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.service_rules import definition_checks, definition_faults

INTERFACES = [InterfaceAddress("eth0", "10.0.0.1", is_loopback=False, is_default_route=True)]


class OneFile:
    """A file system with one file."""

    def __init__(self, content):
        self.content = content

    def is_dir(self, path):
        return False

    def exists(self, path):
        return not path.endswith("/enrollment.json")

    def read(self, path, *, bytes_max):
        return self.content


def load_options(text, kind="json", **flags):
    """The options of one file, judged as at the start of an agent."""
    content = text if isinstance(text, str) else json.dumps(text)
    sources = Sources(paths=(f"x.{kind}",), flags={"data_dir": "/d", **flags})
    return configure(sources, files=OneFile(content.encode()), interfaces=INTERFACES, hostname="h")


def service(block, kind="json", **flags):
    text = f"service {{ {block} }}" if kind == "hcl" else {"service": block}
    (definition,) = load_options(text, kind, **flags).services
    return definition


def refusal(text, kind="json", **flags):
    with pytest.raises(ConfigError) as caught:
        load_options(text, kind, **flags)
    return str(caught.value)


# --- names ---------------------------------------------------------------------------------------------------------


def test_keys_are_case_insensitive_and_user_keys_preserved():
    definition = service(
        {"Name": "web", "PORT": 80, "Check": {"HTTP": "http://h", "Interval": "10s"}, "Meta": {"build_Id": "7"}}
    )
    assert (definition.name, definition.port, definition.meta) == ("web", 80, {"build_Id": "7"})
    assert definition_checks(definition) == (CheckType(http="http://h", interval=duration(10)),)


def test_legacy_check_keys_are_accepted():
    block = {"name": "c", "ScriptArgs": ["a"], "dockercontainerid": "d", "tlsskipverify": True, "ServiceID": "web",
             "deregistercriticalserviceafter": "2m", "interval": "10s"}  # fmt: skip
    (check,) = load_options({"service": {"name": "web"}, "check": block}).checks
    assert (check.script_args, check.docker_container_id, check.tls_skip_verify) == (("a",), "d", True)
    assert (check.service_id, check.deregister_critical_service_after) == ("web", duration(120))


def test_service_check_ignores_service_and_token_fields():
    for key in ("service_id", "ServiceID", "serviceid", "token"):
        definition = service({"name": "web", "check": {"ttl": "10s", key: "x"}})
        assert definition_checks(definition) == (CheckType(ttl=duration(10)),)


@pytest.mark.parametrize(
    ("block", "keys"),
    [
        ({"prot": 1, "check": {"scripts": "x"}}, ["service.prot", "service.check.scripts"]),
        ({"EnableTagOverride": True}, ["service.EnableTagOverride"]),
        ({"Name": "twice"}, ["service.Name"]),
        ({"connect": {"foo": 1}}, ["service.connect.foo"]),
        ({"proxy": {"expose": {"paths": [{"parsed": True}]}}}, ["service.proxy.expose.paths[0].parsed"]),
        ({"check": {"script_args": ["x"]}}, ["service.check.script_args"]),
    ],
)  # fmt: skip
def test_unknown_key_error_includes_path(block, keys):
    text = refusal({"service": {"name": "web", **block}})
    count = "1 error" if len(keys) == 1 else f"{len(keys)} errors"
    assert text.startswith(f"failed to parse x.json: {count} occurred:\n")
    assert sorted(text.split()[-len(keys) * 5 :][4::5]) == sorted(keys)


# --- types ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("block", "text"),
    [
        ({"port": "80"}, "'service.port' expected type 'int', got unconvertible type 'string', value: '80'"),
        ({"port": True}, "'service.port' expected type 'int', got unconvertible type 'bool', value: 'true'"),

        ({"id": 5}, "'service.id' expected type 'string', got unconvertible type 'int', value: '5'"),
        ({"tags": "x"}, "'service.tags': source data must be an array or slice, got string"),
        ({"meta": {"v": 1}}, "'service.meta[v]' expected type 'string'"),
        ({"checks": {"ttl": "10s"}}, "'service.checks': source data must be an array or slice, got map"),
        ({"enable_tag_override": "true"}, "'service.enable_tag_override' expected type 'bool'"),
        ({"tagged_addresses": {"lan": "1.2.3.4"}}, "'service.tagged_addresses[lan]' expected a map, got 'string'"),
        ({"check": {"ttl": 10}}, "'service.check.ttl' expected type 'string'"),
        ({"check": {"ttl": "10"}}, 'service.check.ttl: invalid duration: "10": time: missing unit in duration "10"'),
        ({"check": {"ttl": ""}}, 'service.check.ttl: invalid duration: "": time: invalid duration ""'),
        ({"check": {"http": "x", "header": {"Y": "b"}}}, "'service.check.header[Y]': source data must be an array"),
    ],
)  # fmt: skip
def test_field_of_wrong_type_is_rejected_without_conversion(block, text):
    error = refusal({"service": {"name": "web", **block}})
    assert error.startswith("failed to parse x.json: 1 error(s) decoding:\n\n* ")
    assert text in error


def test_null_means_unset():
    definition = service({"name": "web", "check": None, "checks": None, "meta": {"owner": None}, "tags": ["a", None]})
    assert (definition_checks(definition), definition.meta, definition.tags) == ((), {"owner": ""}, ("a", ""))
    options = load_options('{"service": null, "check": null, "services": null}')
    assert (options.services, options.checks) == ((), ())


def test_integer_may_have_decimal_point():
    assert service({"name": "web", "port": 80.0}).port == 80


def test_single_element_list_is_unwrapped():
    assert service({"name": ["web"], "meta": [{"v": ["1"]}]}).meta == {"v": "1"}
    assert "got unconvertible type '[]interface {}'" in refusal({"service": {"name": ["a", "b"]}})


def test_weights_default_to_one():
    assert service({"name": "web", "weights": {"warning": 5}}).weights == Weights(passing=1, warning=5)
    assert service({"name": "web", "weights": {}}).weights == Weights(passing=1, warning=1)


# --- HCL -----------------------------------------------------------------------------------------------------------


def test_hcl_blocks_decode_as_objects():
    definition = service(
        """
        name = "web"
        connect { sidecar_service { proxy {
            upstreams { destination_name = "a" local_bind_port = 1 mesh_gateway { mode = "local" } }
            upstreams { destination_name = "b" local_bind_port = 2 config { limits { max = 3 } } }
        } } }
        meta { zone = "a" }
        weights { passing = 2, warning = 1 }
        tagged_addresses { lan { address = "10.0.0.1", port = 80 } }
        checks { ttl = "10s" }
        checks { ttl = "20s" }
        """,
        "hcl",
    )
    first, second = definition.connect.sidecar_service.proxy.upstreams
    assert (first.mesh_gateway.mode, second.config) == ("local", {"limits": {"max": 3}})
    assert (definition.meta, definition.weights.passing) == ({"zone": "a"}, 2)
    assert definition.tagged_addresses == {"lan": ServiceAddress(address="10.0.0.1", port=80)}
    assert [check.ttl for check in definition_checks(definition)] == [duration(10), duration(20)]


def test_nested_proxy_config_blocks_are_unwrapped():
    text = 'name = "gw" kind = "mesh-gateway" port = 1 proxy { config { a { b { c = 1 } } d = [1, 2] } }'
    assert service(text, "hcl").proxy.config == {"a": {"b": {"c": 1}}, "d": [1, 2]}


@pytest.mark.parametrize("key", ["service", "check"])
def test_duplicate_singleton_block_is_rejected(key):
    text = f'{key} {{ name = "a" }}\n{key} {{ name = "b" }}'
    assert f"'{key}' expected a map, got 'slice'" in refusal(text, "hcl")
    assert "'service.check' expected a map" in refusal('service { name = "a" check {} check {} }', "hcl")


# --- judgment ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("block", "text"),
    [
        ({"port": 1}, 'services[0]: Failed to register service "": Service name missing (x.json:1)'),
        ({"name": "a", "weights": {"passing": 0}}, "Invalid weight definition for service a: Passing must be gr"),
        (
            {"name": "a", "port": 1, "connect": {"sidecar_service": {"meta": {"consul-x": "1"}}}},
            "invalid meta for the sidecar of service a: Couldn't load metadata pair ('consul-x',",
        ),
        ({"name": "a", "meta": {"a b": "1"}}, "invalid meta for service a: Couldn't load metadata pair ('a b',"),
        ({"name": "a", "check": {}}, 'Failed to validate checks for service "a": TTL must be > 0 for TTL checks'),
        ({"name": "a", "port": 1, "socket_path": "/s"}, "service a cannot have both socket path /s and address/port"),
        ({"name": "a", "kind": "connect-proxy", "port": 1}, 'service "a": Proxy.DestinationServiceName must be'),
        ({"name": "a", "tagged_addresses": {"lan_ipv4": {"address": "::1"}}}, '"lan_ipv4" must be a valid ipv4'),
        ({"name": "a", "connect": {"sidecar_service": {"id": "x"}}}, "A SidecarService cannot specify an ID"),
        ({"name": "a", "connect": {"sidecar_service": {"check": {"tcp": "x:1"}}}}, "Interval must be > 0"),
    ],
)  # fmt: skip
def test_invalid_definitions_fail_validation(block, text):
    assert text in refusal({"service": block})


@pytest.mark.parametrize(
    ("block", "text"),
    [
        ({"ttl": "10s"}, "Failed to register check '': CheckID missing"),
        ({"name": "c"}, "Failed to register check 'c': Check is not valid: TTL must be > 0 for TTL checks"),
        ({"id": "c", "http": "x"}, "Failed to register check 'c': Check is not valid: Interval must be > 0"),
    ],
)
def test_invalid_check_definition_is_rejected_with_reason(block, text):
    assert text in refusal({"check": block})


def test_all_errors_are_reported_with_locations():
    text = refusal('{"services": [{"port": 1},\n{"name": "a", "weights": {"passing": 0}}]}')
    assert text.startswith("2 errors occurred:\n\t* services[0]: ")
    assert "(x.json:1)" in text and "(x.json:2)" in text


def test_undefined_service_and_disabled_scripts_are_startup_warnings():
    options = load_options(
        {"checks": [{"name": "c", "ttl": "1s", "service_id": "db"}, {"name": "s", "args": ["x"], "interval": "1s"}]}
    )
    assert start_warnings(options) == [
        "check 'c': no file defines the service \"db\"",
        "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or "
        "'enable_local_script_checks' to true",
    ]


# --- files from before 1.0 -------------------------------------------------------------------------------------------


def test_script_runs_in_shell_when_enabled():
    block = {"name": "web", "check": {"script": "curl x | grep ok", "interval": "10s"}}
    options = load_options({"service": block}, enable_local_script_checks=True)
    assert definition_checks(options.services[0])[0].script_args == ("/bin/sh", "-c", "curl x | grep ok")
    assert '"service.check.script" is deprecated, use "args"' in options.warnings
    assert "invalid config key service.check.script" in refusal({"service": block})


# --- HTTP bodies -----------------------------------------------------------------------------------------------------


def test_upstream_is_parsed_from_file():
    up = {"destination_name": "db", "local_bind_port": 5, "local_bind_socket_mode": "0600"}
    definition = service(
        {
            "name": "p",
            "kind": "connect-proxy",
            "port": 1,
            "proxy": {"destination_service_name": "web", "upstreams": [up]},
        }
    )
    assert definition.proxy.upstreams == (
        Upstream(destination_name="db", local_bind_port=5, local_bind_socket_mode="0600"),
    )
    assert list(definition_faults(definition)) == []


@pytest.mark.parametrize(("kind", "words"), [("mesh-gateway", "WAN federation"), ("", "reserved for internal use")])
def test_federation_key_is_refused_with_its_reason(kind, words):
    definition = ServiceDefinition(name="gateway", kind=kind, port=8443, meta={"consul-wan-federation": "1"})
    (fault,) = definition_faults(definition)
    assert words in str(fault)
