"""Which address and names an enrolled machine starts with after its host has changed."""

import pytest

from pyconsul_agent.config.addresses import private_ipv4
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.known_address import ADDRESS_FILE, store_address
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.enrollment import Authority, Grant, Identity, Trust
from pyconsul_agent.wire.enrollment import encode_identity
from pyconsul_agent.wire.join_token import JoinToken

TOKEN = JoinToken("client", "ab" * 32, bytes(24)).text()


def host(text):
    """Parse `eth0=10.0.0.1* eth1=...`. The star marks the default route."""
    interfaces = [InterfaceAddress("lo", "127.0.0.1", is_loopback=True, prefix_length=8)]
    for word in text.split():
        name, _, ip = word.rstrip("*").partition("=")
        interfaces.append(InterfaceAddress(name, ip, False, is_default_route=word.endswith("*"), prefix_length=24))
    return interfaces


def enroll(directory, servers=()):
    trust = Trust(datacenter="east", domain="corp", authorities=(Authority(),), gossip_keys=("00" * 32,))
    identity = Identity(name="db1", grant=Grant(role="client", trust=trust), servers=servers)
    (directory / "enrollment.json").write_bytes(encode_identity(identity)[0])


def start(directory, interfaces, join_token=None, **flags):
    """Return the options of a start, which stores its address unless it must wait."""
    sources = Sources(flags={"data_dir": str(directory), **flags}, join_token=join_token)
    options = configure(sources, files=RealFiles(), interfaces=host(interfaces), hostname="renamed")
    if not options.resolved.missing_network:
        store_address(RealFiles(), options, host(interfaces))
    return options


def test_names_come_from_the_enrollment_and_cannot_be_overridden(tmp_path):
    enroll(tmp_path)
    options = start(tmp_path, "")
    assert (options.node_name, options.datacenter, options.domain) == ("db1", "east", "corp.")
    with pytest.raises(ConfigError, match="enrolled with -node=db1"):
        start(tmp_path, "", node_name="other")


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param("eth0=10.0.0.5", "br0=192.168.9.1 eth0=10.0.0.5", "10.0.0.5", id="a new bridge"),
        pytest.param("eth0=10.0.0.5*", "tun0=10.8.0.2* eth0=10.0.0.5", "10.0.0.5", id="a VPN takes the route"),
        pytest.param("eth0=10.0.0.5", "eth0=10.0.0.99 eth0=10.0.0.5", "10.0.0.5", id="a floating address"),
        pytest.param("eth0=10.0.0.5", "eth0=10.3.0.6 br0=192.168.9.1", "10.3.0.6", id="a new lease"),
        pytest.param("eth0=10.0.0.5", "eth0=10.9.0.2 eth1=10.0.0.6", "10.0.0.6", id="swapped interfaces"),
        pytest.param("eth0=10.0.0.5*", "ens3=10.3.0.6*", "10.3.0.6", id="a moved disk"),
        pytest.param("eth0=10.0.0.5", "", None, id="no network"),
        pytest.param("eth0=10.0.0.5", "eth0=fe80::1 eth0=169.254.3.3", None, id="no lease yet"),
        pytest.param("eth0=10.0.0.5", "docker0=172.17.0.1", None, id="only Docker"),
        pytest.param("eth0=203.0.113.5* wg0=10.0.0.5", "eth0=203.0.113.5*", None, id="only the public network"),
    ],
)
def test_advertise_address_is_chosen_only_from_previously_used_network(tmp_path, before, after, expected):
    enroll(tmp_path)
    start(tmp_path, before)
    resolved = start(tmp_path, after).resolved
    assert (None if resolved.missing_network else resolved.advertise) == expected


def test_bind_address_is_remembered_until_overridden(tmp_path):
    enroll(tmp_path)
    two_interfaces = "eth0=192.168.1.5* eth1=10.0.0.5"
    start(tmp_path, two_interfaces, bind_addr="10.0.0.5")
    assert "10.0.0.5 on eth1" in start(tmp_path, "eth0=192.168.1.5*").resolved.missing_network
    assert start(tmp_path, two_interfaces).resolved.bind == "10.0.0.5"
    resolved = start(tmp_path, two_interfaces, bind_addr="0.0.0.0").resolved
    assert (resolved.bind, resolved.advertise) == ("0.0.0.0", "10.0.0.5")
    assert start(tmp_path, two_interfaces, bind_addr="192.168.1.5").resolved.advertise == "192.168.1.5"


@pytest.mark.parametrize("flags", [{}, {"bind_addr": "127.0.0.2"}, {"advertise_addr": "203.0.113.5"}])
def test_loopback_and_foreign_addresses_are_not_remembered(tmp_path, flags):
    enroll(tmp_path)
    start(tmp_path, "", **flags)
    assert start(tmp_path, "eth0=10.0.0.5").resolved.advertise == "10.0.0.5"


@pytest.mark.parametrize("stored", ["", "[]", '{"ip": "x"}'])
def test_machine_without_stored_address_waits_for_server_network(tmp_path, stored):
    enroll(tmp_path, servers=("10.0.0.1:8300",))
    (tmp_path / ADDRESS_FILE).write_text(stored)
    assert start(tmp_path, "docker0=172.17.0.1").resolved.missing_network
    assert start(tmp_path, "docker0=172.17.0.1 eth0=10.0.0.5").resolved.advertise == "10.0.0.5"


@pytest.mark.parametrize(("server", "waits"), [("10.0.0.1", True), ("s1.example", True), ("127.0.0.1:9301", False)])
def test_first_start_waits_for_route_to_server(tmp_path, server, waits):
    assert bool(start(tmp_path, "", TOKEN, retry_join=[server]).resolved.missing_network) == waits


@pytest.mark.parametrize("quote", "\"'")
def test_join_token_may_be_quoted(tmp_path, quote):
    assert start(tmp_path, "", f"{quote}{TOKEN}{quote}\r\n").enrolled.role == "client"


@pytest.mark.parametrize(
    ("interfaces", "expected", "warns"),
    [
        ("docker0=172.17.0.1 eth0=203.0.113.5*", "203.0.113.5", True),
        ("docker0=172.17.0.1 br-0a1b2c3d4e5f=172.18.0.1 virbr0=192.168.122.1 eth0=10.0.0.5", "10.0.0.5", False),
        ("docker0=172.17.0.1 eth0=203.0.113.5* eth1=10.0.0.5", "10.0.0.5", False),
        ("docker0=172.17.0.1 br0=10.0.0.5*", "10.0.0.5", False),
        ("docker0=172.17.0.1", "172.17.0.1", True),
    ],
)
def test_container_bridge_is_last_choice(interfaces, expected, warns):
    warnings = []
    assert private_ipv4(host(interfaces), warnings.append) == expected
    assert ["-bind" in warning for warning in warnings] == [True] * warns


def test_ambiguous_address_error_lists_candidates():
    with pytest.raises(ConfigError, match=r"-bind with one of 10\.0\.0\.5, 10\.1\.0\.5$"):
        private_ipv4(host("eth0=10.0.0.5 eth1=10.1.0.5 docker0=172.17.0.1"))
