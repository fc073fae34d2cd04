"""Any bytes on any port: logged with the peer's address, closed or dropped, and nobody else is disturbed."""

from __future__ import annotations

import random
import socket
import struct
import threading
import time
import zlib

import pytest

from scripts.lib.host.speed import SLOWNESS
from tests.integration.bad_input_support import LZW_BOMB_INNER, RSS_GROWTH_MAX, lzw_bomb
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.sockets import answer_to, dial, send, until_closed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

IP = worker_ip("127.0.2.21")
SEED = 20260723
LATENCY_MAX_S = 1.0 * SLOWNESS
"""For each of another client's requests during a storm."""
SAMPLES_MIN = 5

GARBAGE_ROUNDS = 150


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    limits = "limits { http_max_conns_per_client = 200 } performance { raft_multiplier = 1 }"
    agent = Agent(tmp_path_factory.mktemp("bad"), IP, "n1", "-server", "-bootstrap", "-hcl", limits).start()
    agent.wait_leader()
    assert agent.put("/v1/kv/x", b"value")
    yield agent
    agent.close()
    agent.assert_clean()


@pytest.fixture
def undisturbed(agent):
    """Around a test: another client is served all the time, and afterwards everything is as before."""
    assert agent.ask("GET", "/v1/kv/x?raw") == (200, b"value")
    rss, descriptors = agent.rss(), agent.descriptors()
    times, errors, stop = [], [], threading.Event()

    def ask() -> None:
        while not stop.wait(0.02):
            begin = time.monotonic()
            try:
                answer = agent.ask("GET", "/v1/kv/x?raw")
                if answer != (200, b"value"):
                    errors.append(answer)
            except OSError as error:
                errors.append(error)
            times.append(time.monotonic() - begin)

    other = threading.Thread(target=ask)
    other.start()
    try:
        yield
        wait_for(lambda: len(times) >= SAMPLES_MIN, "requests of the other client")
    finally:
        stop.set()
        other.join()
    assert not errors
    assert max(times) < LATENCY_MAX_S
    wait_for(lambda: agent.descriptors() <= descriptors + 2, what="descriptors are back")
    assert agent.rss() - rss < RSS_GROWTH_MAX
    assert agent.put("/v1/kv/y", b"written after the storm")
    agent.assert_clean()


def is_logged(agent: Agent, peer: str) -> bool:
    return any(peer in line for line in agent.out.splitlines())


# --- 8300 -------------------------------------------------------------------------------------------------------------


def test_garbage_after_any_protocol_byte_closes_connection(agent, undisturbed):
    rng = random.Random(SEED)
    for first in range(256):
        answer_to(IP, 8300, bytes([first]) + rng.randbytes(rng.choice((0, 1, 12, 300))), finish=True)
    wait_for(lambda: "unrecognized RPC byte" in agent.out, what="a log line")


FRAME = struct.Struct(">BBHII")
RPC_CASES = {
    "unknown byte": b"\x77",
    "HTTP": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "net/rpc garbage": b"\x00" + b"\xff" * 64,
    "net/rpc map of 4 G entries": b"\x00\xdf\xff\xff\xff\xff",
    "net/rpc string of 4 GiB": b"\x00\x82\xa6Method\xdb\xff\xff\xff\xff",
    "net/rpc nesting": b"\x00" + b"\x91" * 200_000,
    "yamux bad version": b"\x04" + FRAME.pack(1, 0, 1, 1, 0),
    "yamux unknown type": b"\x04" + FRAME.pack(0, 9, 1, 1, 0),
    "yamux 2 GiB frame": b"\x04" + FRAME.pack(0, 0, 1, 1, 1 << 31),
    "yamux data on no stream": b"\x04" + FRAME.pack(0, 0, 0, 7, 1 << 20),
    "raft garbage": b"\x01" + b"\xff" * 100,
    "raft unknown type": b"\x01\x63\x80",
    "raft append with a string of 4 GiB": b"\x01\x00\x81\xa7Entries\xdb\xff\xff\xff\xff",
    "snapshot": b"\x05" + b"\xff" * 100,
    "gRPC": b"\x08" + b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "gRPC garbage": b"\x08" + b"\xff" * 100,
    "old multiplex": b"\x02" + b"\xff" * 100,
    "TLS": b"\x03" + b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    "TLS insecure": b"\x07" + b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
}

INCOMPLETE = {
    "gRPC",
    "net/rpc map of 4 G entries",
    "net/rpc string of 4 GiB",
    "raft append with a string of 4 GiB",
    "yamux data on no stream",
}
"""Nothing is wrong with these yet: the rest may come within the time of a request, unless the caller finishes."""


@pytest.mark.parametrize("name", RPC_CASES)
def test_invalid_rpc_bytes_close_connection(agent, undisturbed, name):
    assert len(answer_to(IP, 8300, RPC_CASES[name], finish=name in INCOMPLETE)) < 100


def test_idle_rpc_connection_closes_after_handshake_timeout(agent, undisturbed):
    begin = time.monotonic()
    answer_to(IP, 8300, b"")
    assert 4.0 < time.monotonic() - begin < 5 + 3 * SLOWNESS


def test_yamux_floods_are_bounded(agent, undisturbed):
    opens = b"".join(FRAME.pack(0, 1, 1, number, 0) for number in range(1, 40_001, 2))
    answer_to(IP, 8300, b"\x04" + opens, finish=True)
    pings = FRAME.pack(0, 2, 1, 0, 7) * 100_000
    answer_to(IP, 8300, b"\x04" + pings, finish=True)
    updates = FRAME.pack(0, 1, 1, 1, 0) + FRAME.pack(0, 1, 0, 1, 0xFFFFFFFF) * 1000
    answer_to(IP, 8300, b"\x04" + updates, finish=True)


def test_rpc_port_survives_random_bytes(agent, undisturbed):
    rng = random.Random(SEED)
    for _ in range(GARBAGE_ROUNDS):
        answer_to(IP, 8300, bytes([rng.choice((0, 1, 4, 5))]) + rng.randbytes(rng.randrange(1, 3000)), finish=True)


# --- 8301, 8302 -------------------------------------------------------------------------------------------------------


def pack_int(name: str, value: int) -> bytes:
    kind = b"\xd2" + struct.pack(">i", value) if value < 2**31 else b"\xcf" + struct.pack(">Q", value)
    return bytes([0xA0 | len(name)]) + name.encode() + kind


def push_pull(nodes: int, user_bytes: int, join: bool = True) -> bytes:
    fields = (
        pack_int("Nodes", nodes) + pack_int("UserStateLen", user_bytes) + b"\xa4Join" + (b"\xc3" if join else b"\xc2")
    )
    return b"\x06\x83" + fields


STREAM_CASES = {
    "2 G nodes": push_pull(0x7FFFFFFF, 0),
    "-1 nodes": push_pull(-1, 0),
    "-1 user state": push_pull(0, -1),
    "2 GiB user state": push_pull(0, 0x7FFFFFFF),
    "64-bit nodes": push_pull(2**63, 0),
    "user message of 2 GiB": b"\x08\x81" + pack_int("UserMsgLen", 0x7FFFFFFF),
    "user message of -1": b"\x08\x81" + pack_int("UserMsgLen", -1),
    "compressed, string of 4 GiB": LZW_BOMB_INNER + b"\xc6\xff\xff\xff\xff",
    "compressed garbage": LZW_BOMB_INNER + b"\xc4\x40" + b"\x55" * 64,
    "compression bomb": lzw_bomb(100 * 1024 * 1024),
    "compressed in compressed": lzw_bomb(10),
    "encrypted without a key": b"\x0a\x7f\xff\xff\xff" + b"\x00" * 40,
    "label": b"\xf4\xff" + b"x" * 300,
    "unknown type": b"\xee" + b"\x00" * 100,
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "nesting": b"\x06" + b"\x91" * 100_000,
}


@pytest.mark.parametrize("port", [8301, 8302])
@pytest.mark.parametrize("name", STREAM_CASES)
def test_bad_gossip_streams_are_closed_and_logged(agent, undisturbed, port, name):
    with dial(IP, port) as connection:
        peer = "{}:{}".format(*connection.getsockname())
        send(connection, STREAM_CASES[name], finish=True)
        until_closed(connection)
    wait_for(lambda: is_logged(agent, peer), what="a log line with the address")


def make_bad_packets() -> list[bytes]:
    rng = random.Random(SEED)
    crafted = [
        b"",
        b"\x07",
        b"\x07\xff",
        b"\x07\xff" + b"\xff\xff" * 255,
        b"\x07\x02\x00\x01\x00\x01",
        b"\x07\x01\x00\x06" + b"\x07\x01\x00\x01\x07\xff",
        lzw_bomb(1024 * 1024)[:60_000],
        b"\x09\x82\xa4Algo\x00\xa3Buf\xc4\x00",
        b"\x0c" + struct.pack(">I", 0) + b"\x00\x81",
        b"\x0c" + struct.pack(">I", zlib.crc32(b"\x04\x80")) + b"\x04\x80",
        b"\x00\x80",
        b"\x00\xdf\xff\xff\xff\xff",
        b"\x01\x81\xabSeqNo\xcf",
        b"\x04\x81\xa4Node\xa2n1",
        b"\x04\x83\xa4Node\xa1z\xa4Addr\xc4\x03abc\xa4Port\xcd\xff\xff",
        b"\x03\x83\xabIncarnation\xcf" + b"\xff" * 8 + b"\xa4Node\xa2n1\xa4From\xa1x",
        b"\x08\x00\xff\xff",
        b"\x0a" + b"\x00" * 40,
        b"\xf4\x01x",
        b"\xff" * 1400,
    ]
    fuzz = [bytes([rng.randrange(0, 14)]) + rng.randbytes(rng.randrange(0, 600)) for _ in range(2000)]
    return crafted + fuzz


@pytest.mark.parametrize("port", [8301, 8302])
def test_bad_datagrams_are_dropped_and_logged(agent, undisturbed, port):
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.bind(("127.0.2.99", 0))
        for number, packet in enumerate(make_bad_packets()):
            sender.sendto(packet, (IP, port))
            if number % 100 == 99:
                time.sleep(0.01)
        peer = "{}:{}".format(*sender.getsockname())
    wait_for(lambda: is_logged(agent, peer), what="a log line with the address")
    members = agent.get("/v1/agent/members")
    assert [member["Name"] for member in members if member["Status"] == 1] == ["n1"], members


def test_gossip_port_survives_random_bytes(agent, undisturbed):
    rng = random.Random(SEED)
    for _ in range(GARBAGE_ROUNDS):
        port = rng.choice((8301, 8302))
        answer_to(IP, port, bytes([rng.randrange(0, 14)]) + rng.randbytes(rng.randrange(0, 2000)), finish=True)


# --- 8500 -------------------------------------------------------------------------------------------------------------

HEAD = b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n"
HTTP_CASES = {
    "garbage": (b"\x00\xff\xfe garbage\r\n\r\n", 400),
    "TLS": (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),
    "no Host": (b"GET /v1/status/leader HTTP/1.1\r\n\r\n", 400),
    "two Hosts": (HEAD + b"Host: y\r\n\r\n", 400),
    "two lengths": (HEAD + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", 400),
    "length and chunked": (HEAD + b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
    "space before the colon": (HEAD + b"X-A : b\r\n\r\n", 400),
    "negative length": (HEAD + b"Content-Length: -1\r\n\r\n", 400),
    "huge headers": (HEAD + b"X-A: " + b"a" * 200_000 + b"\r\n\r\n", 431),
    "many headers": (HEAD + b"".join(b"X-%d: a\r\n" % number for number in range(5000)) + b"\r\n", 431),
    "bad chunk": (b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nZZ\r\nabc\r\n", 400),
    "chunk of 2^64": (
        b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + b"f" * 17 + b"\r\n",
        400,
    ),
    "10 GB declared": (b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 10000000000\r\n\r\nabc", 413),
    "zero in the path": (b"GET /v1/kv/%00 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", 400),
    "HTTP/3.9": (b"GET / HTTP/3.9\r\nHost: x\r\n\r\n", 505),
}


@pytest.mark.parametrize("name", HTTP_CASES)
def test_malformed_http_gets_error_and_is_closed(agent, undisturbed, name):
    request, status = HTTP_CASES[name]
    answer = answer_to(IP, 8500, request)
    assert answer[:12] == b"HTTP/1.1 %d" % status, answer[:300]


def test_chunked_body_is_limited(agent, undisturbed):
    head = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunk = b"10000\r\n" + b"x" * 65536 + b"\r\n"
    with dial(IP, 8500) as connection:
        connection.sendall(head)
        sent_bytes = 0
        try:
            for _ in range(1024):
                connection.sendall(chunk)
                sent_bytes += len(chunk)
        except OSError:
            pass
        assert sent_bytes < 48 * 1024 * 1024


def test_http_port_survives_random_bytes(agent, undisturbed):
    rng = random.Random(SEED)
    for _ in range(GARBAGE_ROUNDS):
        answer_to(IP, 8500, rng.randbytes(rng.randrange(1, 2000)) + b"\r\n\r\n", finish=True)


def test_slow_clients_do_not_block_others(agent, undisturbed):
    slow = [dial(IP, 8500) for _ in range(150)]
    for connection in slow:
        connection.sendall(b"GET /v1/kv/x HT")
    time.sleep(1)
    for connection in slow:
        connection.close()


def test_incomplete_header_times_out_after_10s(agent):
    begin = time.monotonic()
    answer = answer_to(IP, 8500, HEAD, timeout_s=19)
    assert 8 < time.monotonic() - begin < 10 + 4 * SLOWNESS
    assert answer.startswith(b"HTTP/1.1 408")


def test_stalled_reader_does_not_grow_memory(agent, undisturbed):
    for number in range(10):  # 5 MB, which are 6.7 MB as an answer
        assert agent.put(f"/v1/kv/big/{number}", b"v" * 500_000)
    rss = agent.rss()
    with socket.socket() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.connect((IP, 8500))
        connection.sendall(b"GET /v1/kv/big?recurse HTTP/1.1\r\nHost: x\r\n\r\n")
        time.sleep(1)
        assert agent.rss() - rss < RSS_GROWTH_MAX
    assert agent.ask("DELETE", "/v1/kv/big?recurse")[0] == 200


# --- exhaustion -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["FIN", "RST"])
def test_abandoned_blocking_queries_are_released(agent, undisturbed, how):
    """That it takes less than a second is shown in virtual time, in tests/unit/interfaces/http/test_transport.py."""
    index = agent.get("/v1/kv/x")[0]["ModifyIndex"]
    before = agent.descriptors()
    connections = []
    for number in range(500):
        connection = dial(IP, 8500, source=f"127.0.3.{number % 5 + 1}")
        connection.sendall(b"GET /v1/kv/x?index=%d&wait=10m HTTP/1.1\r\nHost: x\r\n\r\n" % index)
        connections.append(connection)
    wait_for(lambda: agent.descriptors() >= before + 490, what="all are open")
    time.sleep(0.3)
    for connection in connections:
        if how == "RST":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.close()
    wait_for(lambda: agent.descriptors() <= before + 2, what="descriptors are back", timeout_s=1.5 * SLOWNESS)


@pytest.mark.parametrize(("port", "most"), [(8500, 200), (8300, 100), (8301, 256)])
def test_one_client_cannot_exhaust_connections(agent, undisturbed, port, most):
    crowd = []
    for _ in range(1000):
        crowd.append(dial(IP, port, source="127.0.3.9"))
    assert agent.descriptors() < most + 150
    for connection in crowd:
        connection.close()
