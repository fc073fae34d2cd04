"""A real agent's sockets pass to its next process, or close at the deadline. It survives HUP and USR1."""

import http.client
import json
import signal
import socket
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.wire import dns
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.platforms import needs_proc
from tests.support.processes import DNS_PORT, HTTP_PORT
from tests.support.waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.process


@pytest.fixture
def agent(tmp_path_factory):
    """Provide a server with the environment of our unit. A Unix socket's path must be short."""
    folder = tmp_path_factory.mktemp("r")
    server = Agent(folder, worker_ip("127.0.184.2"), "a", "-server", "-bootstrap")
    server.environ |= {"NOTIFY_SOCKET": str(folder / "notify"), "PYCONSUL_CLEAN_STOP": "1"}
    with closing(server.start()):
        yield server


def connect(agent):
    return closing(http.client.HTTPConnection(agent.ip, HTTP_PORT, timeout=PATIENCE_S))


def stop_with_open_connection(agent, connection):
    agent.wait_leader()
    connection.request("PUT", "/v1/kv/color", b"blue")
    assert connection.getresponse().read() == b"true"
    agent.signal(signal.SIGUSR2)
    assert agent.ended() == 0
    connection.request("GET", "/v1/kv/color?raw")


@pytest.mark.gate
def test_requests_between_two_processes_are_served(agent):
    with connect(agent) as old, connect(agent) as new, socket.socket(type=socket.SOCK_DGRAM) as resolver:
        wait_for(lambda: agent.peek("/v1/catalog/nodes"), "the leader has registered its node")
        stop_with_open_connection(agent, old)
        new.request("GET", "/v1/kv/color?raw")
        resolver.settimeout(PATIENCE_S)
        resolver.sendto(packet({"name": "a.node.consul.", "type": "A"}), (agent.ip, DNS_PORT))
        agent.start()
        assert old.getresponse().read() == new.getresponse().read() == b"blue"
        assert dns.parse_message(resolver.recv(512)).answers
    assert "[ERROR]" not in agent.out


@pytest.mark.gate
def test_held_writes_are_dropped_if_their_sender_has_hung_up(agent):
    def hang_up(connection, method, path):
        connection.request(method, path)
        connection.sock.shutdown(socket.SHUT_WR)

    with ExitStack() as stack:
        reader, kept, idle, queued = (stack.enter_context(connect(agent)) for _ in range(4))
        agent.wait_leader()
        kept.connect()
        idle.connect()
        stop_with_open_connection(agent, reader)
        reader.sock.shutdown(socket.SHUT_WR)
        for connection in (kept, queued):
            hang_up(connection, "DELETE", "/v1/kv/color")
        agent.start()
        for connection in (kept, queued):
            response = connection.getresponse()
            assert (response.status, response.read()[:21]) == (500, b"the write was dropped")
        assert reader.getresponse().read() == b"blue"
        hang_up(idle, "PUT", "/v1/kv/color?cas=0")
        assert idle.getresponse().read() == b"false"


def test_held_destruction_of_a_session_outlives_its_sender(agent):
    with connect(agent) as reader, connect(agent) as sender:

        def ask(method, path):
            reader.request(method, path)
            return json.load(reader.getresponse())

        agent.wait_leader()
        session = ask("PUT", "/v1/session/create")["ID"]
        stop_with_open_connection(agent, reader)
        sender.request("PUT", f"/v1/session/destroy/{session}")
        sender.close()
        agent.start()
        assert reader.getresponse().read() == b"blue"
        wait_for(lambda: ask("GET", "/v1/session/list") == [], "the session ends")
    assert "[ERROR]" not in agent.out


def test_connections_that_piled_up_do_not_count_toward_their_clients_limit(agent):
    with ExitStack() as stack:
        holder, late, *others = (stack.enter_context(connect(agent)) for _ in range(252))
        stop_with_open_connection(agent, holder)
        for connection in others:
            connection.request("GET", "/v1/kv/color?raw")
        agent.start()
        assert {connection.getresponse().read() for connection in (holder, *others)} == {b"blue"}
        late.request("GET", "/v1/kv/color?raw")
        assert late.getresponse().read() == b"blue"


@pytest.mark.parametrize("flags", [["-http-port=8501"], ["-http-port=-1", "-https-port=8500"], ["-client=127.0.184.9"]])
def test_connection_that_the_new_configuration_would_not_accept_is_closed(agent, flags):
    with connect(agent) as connection:
        stop_with_open_connection(agent, connection)
        agent.start(*flags)
        with pytest.raises(ConnectionError):
            connection.getresponse()
        wait_for(lambda: agent.out.count("Consul agent running!") == 2, "the start")


def test_callers_get_an_error_if_the_next_start_fails_and_a_late_start_works(agent):
    with connect(agent) as connection:
        stop_with_open_connection(agent, connection)
        assert agent.start("-encrypt=short").ended() == 1
        with pytest.raises(ConnectionError):
            connection.getresponse()
    agent.start().wait_leader()


@needs_proc
def test_early_reload_signal_and_metrics_signal_are_acted_on(agent):
    def catches_hangup():
        status = Path(f"/proc/{agent.pid}/status").read_text()
        return int(status.partition("SigBlk:")[2].split()[0], 16) & 1 or "Consul agent running!" in agent.out

    wait_for(catches_hangup, "the first lines of Python", every_s=0.005)
    agent.signal(signal.SIGHUP)
    wait_for(lambda: "hangup" in agent.out.partition("Consul agent running!")[2], "the reload")
    # If an interval ended during startup, the last complete one has no gauges yet.
    wait_for(lambda: b"runtime.alloc_bytes" in agent.call("GET", "/v1/agent/metrics").body, "an interval with gauges")
    agent.signal(signal.SIGUSR1)
    wait_for(lambda: "[G] 'consul.runtime.alloc_bytes': " in agent.err, "the metrics")
    assert agent.wait_leader()


@pytest.mark.gate
def test_consuls_unit_keeps_sockets_and_consuls_exit_code(tmp_path_factory):
    agent = Agent(tmp_path_factory.mktemp("r"), worker_ip("127.0.184.2"), "a", "-server", "-bootstrap")
    agent.environ |= {"PYCONSUL_PLANNED_RESTARTS": "1"}
    with closing(agent.start()), connect(agent) as connection:
        stop_with_open_connection(agent, connection)
        agent.start()
        assert connection.getresponse().read() == b"blue"
        agent.signal(signal.SIGTERM)
        assert agent.ended() == 1
