"""What replaces the calls and addresses that only Linux has."""

import ctypes
import errno
import fcntl
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from pyconsul_agent.env import descriptors, durable, real_udp_server
from pyconsul_agent.env.embedded.loopback import pick_free_address
from pyconsul_agent.env.interfaces import network_of

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = """
from pyconsul_agent.sync import Agent, Cluster
with Agent(enable_script_checks=True, data_dir="data") as agent, Cluster(servers=3, clients=1) as cluster:
    agent.service("job", status="critical", check={"Args": ["true"], "Interval": "1s"}).until("passing")
    cluster.partition(cluster.leader)
    cluster.until_leader().kv.put("a", "b")
    print(*{member.http.host for member in (agent, *cluster.agents)})
"""


@pytest.mark.heavy
def test_agents_run_without_linux_specific_features(tmp_path):
    search_path = [f"{ROOT}/tests/support/not_linux", str(ROOT), os.environ.get("PYTHONPATH")]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, search_path))}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120
    )
    assert (done.stdout, done.stderr) == ("127.0.0.1\n", "")


def test_ports_picked_on_same_address_are_unique():
    places = [pick_free_address({"http": 8500, "server": 8300}, {"PYCONSUL_LOOPBACK": "127.0.0.1"}) for _ in range(200)]
    assert {binding.address for binding in places} == {"127.0.0.1"}
    assert len({port for binding in places for port in binding.ports.values()}) == 400


@pytest.mark.parametrize(
    ("address", "netmask"),
    [
        ([2, 0, 0, 0, 10, 1, 2, 3], [2, 0, 0, 0, 255, 255, 0, 0]),
        ([16, 2, 0, 0, 10, 1, 2, 3], [6, 0, 0, 0, 255, 255, 7, 7]),  # the last two are beyond its length
    ],
)
def test_sockaddr_parses_with_and_without_length_byte(address, netmask):
    buffers = [ctypes.create_string_buffer(bytes(raw)) for raw in (address, netmask)]
    assert network_of(*map(ctypes.addressof, buffers)) == ("10.1.2.3", 16)


def test_reply_source_defaults_to_header_address():
    kind = (socket.IPPROTO_IP, real_udp_server.IP_PKTINFO)
    address = bytes([10, 1, 2, 3])
    assert real_udp_server.source_address_cmsg([(*kind, bytes(8) + address)]) == [
        (*kind, bytes(4) + address + bytes(4))
    ]


def test_full_fsync_is_preferred_and_errors_propagate(monkeypatch):
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=[0, OSError(errno.ENOTSUP, ""), OSError(errno.EIO, "disk")]))
    monkeypatch.setattr(os, "fsync", fsync := Mock())
    durable.fsync(7)
    durable.fsync(8)
    with pytest.raises(OSError, match="disk"):
        durable.fsync(9)
    fsync.assert_called_once_with(8)


def test_rejected_descriptor_limit_is_retried_lower(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit := Mock(side_effect=[ValueError, None]))
    descriptors.raise_limit()
    setrlimit.assert_called_with(resource.RLIMIT_NOFILE, (10_240, resource.RLIM_INFINITY))
