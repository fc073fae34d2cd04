"""An agent on 0.0.0.0 serves ::1 and the IPv6 address that it advertises, and no other IPv6 address."""

import socket
import subprocess

import pytest

from tests.support.processes import OURS
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_network")]

ADVERTISED, OTHER = "fd00:5::1", "fd00:5::2"
WILDCARDS = ("-bind=0.0.0.0", "-client=0.0.0.0", "-server", "-bootstrap")
CONSUL_SOA_QUERY = bytes.fromhex("1a2b 0100 0001 0000 0000 0000 06 636f6e73756c 00 0006 0001")


@pytest.fixture(autouse=True)
def addresses(own_network):
    for address in (ADVERTISED, OTHER):
        subprocess.run(["ip", "address", "add", address, "dev", "lo", "nodad"], check=True)
    yield
    for address in (ADVERTISED, OTHER):
        subprocess.run(["ip", "address", "del", f"{address}/128", "dev", "lo"], check=True)


def open_ports(host):
    def accepts(port):
        with socket.socket(socket.AF_INET6) as sock:
            return sock.connect_ex((host, port)) == 0

    return set(filter(accepts, (8300, 8301, 8302, 8500, 8502, 8600)))


def test_only_loopback_and_the_advertised_address_are_served(start):
    server = start(OURS, "server", "127.0.0.1", *WILDCARDS, f"-advertise={ADVERTISED}", "-grpc-port=8502")
    server.wait_leader()
    assert open_ports("::1") == {8500, 8502, 8600}
    assert open_ports(ADVERTISED) == {8300, 8301, 8302}
    assert open_ports(OTHER) == set()
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as udp:
        udp.settimeout(10)
        udp.sendto(CONSUL_SOA_QUERY, ("::1", 8600))
        assert udp.recv(4096)[:2] == CONSUL_SOA_QUERY[:2]

    ports = ("-serf-lan-port=9301", "-http-port=-1", "-dns-port=-1")
    start(OURS, "client", "127.0.0.2", f"-bind={OTHER}", *ports, f"-retry-join=[{ADVERTISED}]:8301")
    # Only the responses to its UDP probes give a client a coordinate.
    wait_for(lambda: server.peek("/v1/coordinate/node/client"), "the client has probed the server", timeout_s=90)


def test_agent_starts_if_the_ipv6_port_is_taken(start):
    with socket.create_server(("::1", 8500), family=socket.AF_INET6):
        server = start(OURS, "server", "127.0.0.1", *WILDCARDS, "-advertise=127.0.0.1")
        server.wait_leader()
    assert "cannot serve an IPv6 address" in server.out + server.err


def test_loopback_may_be_listed_after_the_wildcard(start):
    start(OURS, "server", "127.0.0.1", *WILDCARDS, "-advertise=127.0.0.1", "-client=0.0.0.0 ::1").wait_leader()
    assert open_ports("::1") == {8500, 8600}
