"""The programs of one host, which share its loopback address, get more connections than another host."""

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.sockets import dial

pytestmark = pytest.mark.process

IP = worker_ip("127.0.2.122")


def test_loopback_is_not_held_to_200_connections_by_default(tmp_path):
    agent = Agent(tmp_path, IP, "n1", "-server", "-bootstrap").start()
    connections = []
    try:
        agent.wait_leader()
        connections.extend(dial(IP, 8500, source="127.0.0.1") for _ in range(300))
        for connection in connections:
            connection.sendall(b"GET /v1/status/peers HTTP/1.1\r\nHost: x\r\n\r\n")
            assert connection.recv(4096).startswith(b"HTTP/1.1 200 ")
    finally:
        for connection in connections:
            connection.close()
        agent.close()
