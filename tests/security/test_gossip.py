"""The rules for gossip, one group for each: the bytes go to running agents, which must stay as they were.

Two members without a key (`server`, `client`) and a lone server with one. After each test they still answer pings and
HTTP, list the same members with the same tags, and have not grown.
"""

from __future__ import annotations

import base64
import os
import socket
import struct
import time

import msgpack
import pytest

from pyconsul_agent.runtime.gossip.cipher import AESCipher
from pyconsul_agent.wire.gossip import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Suspect,
    UserMessage,
    decode_message,
    encode_message,
)
from pyconsul_agent.wire.gossip_crypto import NONCE_LENGTH, seal_packet, seal_stream
from pyconsul_agent.wire.gossip_packet import add_crc, compress_message, open_packet_body, pack_compounds
from pyconsul_agent.wire.gossip_stream import StreamReader
from pyconsul_agent.wire.serf import JoinIntent, LeaveIntent, UserEventMessage, encode, encode_tags
from tests.integration.bad_input_support import lzw_bomb
from tests.security.gossip_peer import LAN_PORT, SILENCE_S, Stranger, exchange
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.sockets import dial
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

SERVER, CLIENT, SEALED, STRANGER = (worker_ip(f"127.0.48.{number}") for number in (1, 2, 3, 9))
KEY, WRONG_KEY = bytes(range(32)), bytes(range(1, 33))
GROWTH_MAX = 48 * 1024 * 1024
"""One decompressed stream may be 40 MiB."""
FAST_RAFT_FLAGS = ("-hcl", "performance { raft_multiplier = 1 }")
PATIENT = ("-hcl", 'gossip_lan { probe_interval = "30s" probe_timeout = "15s" }')
"""A busy machine must not make the client suspect: its name could then be taken."""
PROCESSOR_S_MAX = 3.0
"""What one test may cost an agent."""
VERSIONS = bytes((1, 5, 2, 2, 5, 4))
MIB = 1024 * 1024


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gossip")
    secret = base64.b64encode(KEY).decode()
    by_name = {
        "server": Agent(folder, SERVER, "server", "-server", "-bootstrap", *FAST_RAFT_FLAGS, *PATIENT),
        "client": Agent(folder, CLIENT, "client", "-retry-join", SERVER, "-retry-interval", "1s"),
        "sealed": Agent(folder, SEALED, "sealed", "-server", "-bootstrap", "-encrypt", secret, *FAST_RAFT_FLAGS),
    }
    for agent in by_name.values():
        agent.start()
    wait_for(lambda: len(view(by_name["server"])) == 2, what="two members")
    wait_for(lambda: len(view(by_name["client"])) == 2, what="two members")
    for agent in by_name.values():
        agent.wait_leader()
    yield by_name
    for agent in by_name.values():
        agent.close()
    for agent in by_name.values():
        agent.assert_clean()


def view(agent: Agent) -> dict[str, tuple[object, ...]]:
    """Name -> (status, address, port, tags)."""
    rows = agent.get("/v1/agent/members")
    return {row["Name"]: (row["Status"], row["Addr"], row["Port"], tuple(sorted(row["Tags"].items()))) for row in rows}


@pytest.fixture
def stranger():
    peer = Stranger(STRANGER)
    yield peer
    peer.close()


@pytest.fixture
def insider():
    """One that has the key."""
    peer = Stranger(STRANGER, KEY)
    yield peer
    peer.close()


@pytest.fixture(autouse=True)
def unharmed(agents):
    """Before and after are equal, and each agent answers on both ports."""
    views = {name: view(agent) for name, agent in agents.items()}
    memory = {name: agent.rss() for name, agent in agents.items()}
    used_s = {name: agent.cpu_s() for name, agent in agents.items()}
    yield
    for name, agent in agents.items():
        other = Stranger(STRANGER, KEY if name == "sealed" else None)
        assert other.is_answered(agent.ip, name), name
        other.close()
        assert agent.cpu_s() - used_s[name] < PROCESSOR_S_MAX, name
        wait_for(lambda n=name, a=agent: view(a) == views[n], what=f"the members of {name}")
        wait_for(lambda a=agent, m=memory[name]: a.rss() - m < GROWTH_MAX, what=f"the memory of {name}")


def pack_fields(**fields: object) -> bytes:
    return msgpack.packb(fields, use_bin_type=False)


def corrupt_last_byte(data: bytes) -> bytes:
    return data[:-1] + bytes((data[-1] ^ 1,))


def push_pull(nodes: int, user_bytes: int, rest: bytes = b"") -> bytes:
    return b"\x06" + pack_fields(Nodes=nodes, UserStateLen=user_bytes, Join=True) + rest


# --- ML-357: counts of a push/pull ------------------------------------------------------------------------------------

COUNTS = [
    (0x7FFFFFFF, 0),
    (-1, 0),
    (2**63 - 1, 0),
    (-(2**63), 0),
    (1_048_577, 0),
    (0, -1),
    (0, 2**31),
    (0, 20 * MIB + 1),
]


@pytest.mark.parametrize(("nodes", "user_bytes"), COUNTS)
@pytest.mark.parametrize("finish", [True, False])
def test_push_pull_with_bogus_counts_gets_no_reply(agents, nodes, user_bytes, finish):
    message = push_pull(nodes, user_bytes)
    assert len(message) <= 40, "what ends Consul 1.10.11 is as short as this"
    assert exchange(SERVER, message, finish=finish) == b""


def test_node_count_does_not_preallocate(agents):
    assert exchange(SERVER, push_pull(1_000_000, 20 * MIB)) == b""


def test_server_survives_concurrent_oversized_push_pulls(agents):
    sockets = []
    for _ in range(200):
        connection = dial(SERVER, LAN_PORT)
        connection.sendall(push_pull(1_000_000, 20 * MIB))
        sockets.append(connection)
    assert view(agents["server"])
    for connection in sockets:
        connection.close()


# --- ML-361: length of a user message ---------------------------------------------------------------------------------


@pytest.mark.parametrize("length", [-1, 20 * MIB + 1, 0x7FFFFFFF, 2**63 - 1])
def test_user_message_with_bogus_length_closes_stream(agents, length):
    assert exchange(SERVER, b"\x08" + pack_fields(UserMsgLen=length), finish=False) == b""


def test_incomplete_user_message_is_freed_on_close(agents):
    assert exchange(SERVER, b"\x08" + pack_fields(UserMsgLen=20 * MIB) + b"x" * MIB) == b""


def test_slow_streams_time_out_without_blocking(agents, stranger):
    """120 of them say a byte each second; each has 10 s in all."""
    started_at = time.monotonic()
    slow = [dial(SERVER, LAN_PORT) for _ in range(120)]
    for connection in slow:
        connection.sendall(push_pull(1000, 0))
        connection.setblocking(False)
    left, ping_results = slow, []
    while left and time.monotonic() - started_at < 30:
        ping_results.append(stranger.is_answered(SERVER, "server", 7))
        left = [connection for connection in left if not is_closed(connection)]
        time.sleep(1)
    for connection in slow:
        connection.close()
    assert not left, f"{len(left)} streams are open after 30 s"
    assert time.monotonic() - started_at > 8, "they had their time"
    assert all(ping_results)


def is_closed(connection: socket.socket) -> bool:
    """Say one byte more; whether the agent has closed."""
    try:
        connection.send(b"\x80")
        return connection.recv(10) == b""
    except BlockingIOError:
        return False
    except OSError:
        return True


# --- ML-363: compression ----------------------------------------------------------------------------------------------

BOMBS = {
    "a bomb of 100 MiB": lzw_bomb(100 * MIB),
    "a bomb of 41 MiB": lzw_bomb(41 * MIB),
    "compressed in compressed": compress_message(compress_message(b"\x00" + pack_fields(SeqNo=1, Node="server"))),
    "nothing inside": compress_message(b""),
    "an unknown algorithm": b"\x09" + pack_fields(Algo=1, Buf=b"\x00\x01"),
    "a buffer that is nil": b"\x09" + pack_fields(Algo=0, Buf=None),
    "garbage": b"\x09" + pack_fields(Algo=0, Buf=b"\x55" * 900),
}


@pytest.mark.parametrize("name", BOMBS)
def test_decompression_is_bounded_on_streams(agents, name):
    assert exchange(SERVER, BOMBS[name]) == b""


@pytest.mark.parametrize("name", BOMBS)
def test_decompression_is_bounded_in_packets(agents, stranger, name):
    for _ in range(20):
        stranger.send(SERVER, BOMBS[name][:60_000])
    assert stranger.is_answered(SERVER, "server")


def test_compound_parts_share_decompression_limit(agents, stranger):
    (packet,) = pack_compounds([lzw_bomb(60 * 1024)] * 100)
    for _ in range(10):
        stranger.send(SERVER, packet[:60_000])
    assert stranger.is_answered(SERVER, "server")


# --- ML-336: missing fields -------------------------------------------------------------------------------------------

HOST = socket.inet_aton(STRANGER)
INCOMPLETE = {
    "no Vsn": pack_fields(Incarnation=1, Node="ghost", Addr=HOST, Port=8301, Meta=None),
    "Vsn of five": pack_fields(Incarnation=1, Node="ghost", Addr=HOST, Port=8301, Meta=None, Vsn=VERSIONS[:5]),
    "Vsn that is nil": pack_fields(Incarnation=1, Node="ghost", Addr=HOST, Port=8301, Meta=None, Vsn=None),
    "Vsn that cannot be": pack_fields(
        Incarnation=1, Node="ghost", Addr=HOST, Port=8301, Meta=None, Vsn=b"\5\1\2\2\5\4"
    ),
    "no name": pack_fields(Incarnation=1, Addr=HOST, Port=8301, Meta=None, Vsn=VERSIONS),
    "no address": pack_fields(Incarnation=1, Node="ghost", Port=8301, Meta=None, Vsn=VERSIONS),
    "an address of three": pack_fields(Incarnation=1, Node="ghost", Addr=b"abc", Port=8301, Meta=None, Vsn=VERSIONS),
    "meta of 513": pack_fields(Incarnation=1, Node="ghost", Addr=HOST, Port=8301, Meta=b"x" * 513, Vsn=VERSIONS),
    "a negative incarnation": pack_fields(Incarnation=-1, Node="ghost", Addr=HOST, Port=8301, Meta=None, Vsn=VERSIONS),
    "a port of 65536": pack_fields(Incarnation=1, Node="ghost", Addr=HOST, Port=65536, Meta=None, Vsn=VERSIONS),
    "nothing": pack_fields(),
    "no map": b"\xc0",
}


@pytest.mark.parametrize("name", INCOMPLETE)
def test_malformed_alive_adds_no_member(agents, stranger, name):
    stranger.send(SERVER, b"\x04" + INCOMPLETE[name])
    assert stranger.is_answered(SERVER, "server")


@pytest.mark.parametrize("kind", [0, 1, 2, 3, 5, 8, 11, 13])
def test_messages_without_fields_are_dropped(agents, stranger, kind):
    for body in (b"\x80", b"\xc0", b"", pack_fields(Unknown=1)):
        stranger.send(SERVER, bytes((kind,)) + body)
    assert stranger.is_answered(SERVER, "server")


@pytest.mark.parametrize("name", [*INCOMPLETE])
def test_malformed_push_pull_merges_nothing(agents, name):
    state = msgpack.unpackb(INCOMPLETE[name], raw=True) or {}
    name_and_state = {b"Name": state.pop(b"Node", b""), b"State": 0, **state}
    valid_node = pack_fields(Name="other", Addr=HOST, Port=8301, Meta=None, Incarnation=1, State=0, Vsn=VERSIONS)
    exchange(SERVER, push_pull(2, 0, msgpack.packb(name_and_state, use_bin_type=False) + valid_node[:-1]))


# --- ML-compound ------------------------------------------------------------------------------------------------------


def test_compound_truncation_keeps_complete_parts(agents, stranger):
    number, ping = stranger.ping("server")
    stranger.send(SERVER, struct.pack(">BBHH", 7, 2, len(ping), 500) + ping + b"\x04\x80")
    assert stranger.hears_ack(number)


@pytest.mark.parametrize("count", [1, 2, 255])
def test_compound_with_truncated_lengths_is_dropped(agents, stranger, count):
    number, ping = stranger.ping("server")
    stranger.send(SERVER, bytes((7, count)) + ping[: 2 * count - 1])
    assert not stranger.hears_ack(number, SILENCE_S)


def test_compound_nesting_is_rejected(agents, stranger):
    number, ping = stranger.ping("server")
    (inner,) = pack_compounds([ping])
    (outer,) = pack_compounds([inner])
    stranger.send(SERVER, outer)
    assert not stranger.hears_ack(number, SILENCE_S)


def test_compound_of_255_parts_requires_valid_crc(agents, stranger):
    number, ping = stranger.ping("server")
    (packet,) = pack_compounds([b"\x03\x80"] * 254 + [ping])
    stranger.send(SERVER, corrupt_last_byte(add_crc(packet)))
    assert not stranger.hears_ack(number, SILENCE_S)
    stranger.send(SERVER, add_crc(packet))
    assert stranger.hears_ack(number)


# --- ML-label/key -----------------------------------------------------------------------------------------------------


def encrypt_packet(plain: bytes, key: bytes = KEY, version: int = 1) -> bytes:
    return seal_packet(plain, AESCipher(key), os.urandom(NONCE_LENGTH), version=version)


def test_plaintext_packets_are_dropped_when_encryption_is_on(agents, stranger):
    _, ping = stranger.ping("sealed")
    for packet in (ping, add_crc(ping), compress_message(ping), *pack_compounds([ping]), lzw_bomb(MIB)[:60_000]):
        stranger.send(SEALED, packet)
    assert stranger.datagrams(SILENCE_S) == []
    assert "decompress" not in agents["sealed"].out


FORGED_PACKETS = {
    "another key": lambda ping: encrypt_packet(ping, WRONG_KEY),
    "version 2": lambda ping: b"\x02" + encrypt_packet(ping)[1:],
    "version 255": lambda ping: b"\xff" + encrypt_packet(ping)[1:],
    "version 0 of a block of version 1": lambda ping: b"\x00" + encrypt_packet(ping)[1:],
    "a tag cut short": lambda ping: encrypt_packet(ping)[:-1],
    "a bit turned": lambda ping: (
        encrypt_packet(ping)[:-20] + bytes((encrypt_packet(ping)[-20] ^ 1,)) + encrypt_packet(ping)[-19:]
    ),
    "no block": lambda ping: encrypt_packet(ping)[:28],
    "a label": lambda ping: b"\xf4\x01x" + encrypt_packet(ping),
}


@pytest.mark.parametrize("name", FORGED_PACKETS)
def test_undecryptable_messages_are_dropped(agents, insider, name):
    _, ping = insider.ping("sealed")
    insider.send(SEALED, FORGED_PACKETS[name](ping))
    assert insider.datagrams(SILENCE_S) == []


def test_both_encryption_versions_are_accepted_and_replies_encrypted(agents, insider):
    for version in (0, 1):
        number, ping = insider.ping("sealed")
        insider.send(SEALED, encrypt_packet(ping, version=version))
        (answer,) = insider.datagrams(SILENCE_S, at_least=1)
        assert answer[0] == 1
        assert b"SeqNo" not in answer
        messages = open_packet_body(insider.seal.unpack(answer)).messages
        ack = decode_message(messages[0])  # queued broadcasts may follow it
        assert isinstance(ack, Ack)
        assert ack.sequence_number == number


def stream(message: bytes, key: bytes) -> bytes:
    return seal_stream(message, AESCipher(key), os.urandom(NONCE_LENGTH))


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (push_pull(0, 0), "Encryption is configured but remote state is not encrypted"),
        (lzw_bomb(MIB), "Encryption is configured but remote state is not encrypted"),
        (stream(push_pull(0, 0), WRONG_KEY), "No installed keys could decrypt the message"),
        (corrupt_last_byte(stream(push_pull(0, 0), KEY)), "No installed keys could decrypt the message"),
    ],
    ids=["plain", "plain and compressed", "another key", "damaged"],
)
def test_unencrypted_stream_gets_encrypted_error(agents, request_, error):
    answer = exchange(SEALED, request_, finish=False)
    assert answer[0] == 10
    assert error.encode() not in answer
    message = StreamReader((AESCipher(KEY),), verify_incoming=True, opened=True).feed(answer)
    assert error in message.error


@pytest.mark.parametrize("length", [0, 28, 20 * MIB + 1, 0xFFFFFFFF])
def test_bogus_encrypted_stream_length_gets_no_plaintext_reply(agents, length):
    answer = exchange(SEALED, b"\x0a" + struct.pack(">I", length) + b"x" * 100)
    assert answer == b"" or answer[0] == 10


def test_nonce_is_unique_per_message(agents, insider):
    for _ in range(200):
        insider.send(SEALED, insider.seal.packet(insider.ping("sealed")[1]))
    answers = insider.datagrams(SILENCE_S, at_least=101)
    assert len({answer[1 : 1 + NONCE_LENGTH] for answer in answers}) == len(answers)


# --- ML-replay --------------------------------------------------------------------------------------------------------

OLD = {
    "dead of an incarnation that is over": Dead(0, "client", "server"),
    "suspicion of an incarnation that is over": Suspect(0, "client", "server"),
    "a leave of an incarnation that is over": Dead(0, "client", "client"),
    "dead of nobody": Dead(4_000_000_000, "ghost", "server"),
    "suspicion of nobody": Suspect(4_000_000_000, "ghost", "server"),
    "an old alive with other tags": Alive(
        0, "client", socket.inet_aton(CLIENT), 8301, encode_tags({"role": "node", "dc": "dc1"}), VERSIONS
    ),
    "an intent of nobody to leave": UserMessage(encode(LeaveIntent(ltime=1, node="ghost"))),
    "an old intent to leave": UserMessage(encode(LeaveIntent(ltime=0, node="client"))),
    "an old intent to join": UserMessage(encode(JoinIntent(ltime=0, node="client"))),
}


@pytest.mark.parametrize("name", OLD)
def test_stale_and_unknown_node_messages_are_ignored(agents, stranger, name):
    for _ in range(3):
        stranger.send(SERVER, encode_message(OLD[name]))
    assert stranger.is_answered(SERVER, "server")


@pytest.mark.parametrize("kind", [Dead, Suspect])
def test_agent_stays_alive_after_forged_suspect_or_dead_message(agents, stranger, kind):
    for incarnation in (1, 7, 1000):
        stranger.send(SERVER, encode_message(kind(incarnation, "server", "client")))
        assert stranger.is_answered(SERVER, "server")
        assert view(agents["server"])["server"][0] == 1
        wait_for(lambda: view(agents["client"])["server"][0] == 1, what="the other sees it alive")


def test_forged_death_is_refuted(agents, stranger):
    stranger.send(SERVER, encode_message(Dead(1, "client", "client")))
    assert stranger.is_answered(SERVER, "server")
    wait_for(lambda: view(agents["server"])["client"][0] == 1, what="it is alive again")


def test_duplicate_event_is_delivered_once(agents, stranger):
    server = agents["server"]
    assert server.ask("PUT", "/v1/event/fire/once", b"")[0] == 200
    (event,) = wait_for(lambda: server.get("/v1/event/list?name=once"), what="the event")
    payload = msgpack.packb({"ID": event["ID"], "n": "once", "v": 1}, use_bin_type=True)
    duplicate = UserEventMessage(ltime=event["LTime"], name="consul:event:once", payload=payload, coalesce=False)
    for _ in range(5):
        stranger.send(SERVER, encode_message(UserMessage(encode(duplicate))))
    assert stranger.is_answered(SERVER, "server")
    assert len(server.get("/v1/event/list?name=once")) <= 2, "the stranger's own copy, at most, but not five"


def test_relays_do_not_amplify_traffic(agents, stranger):
    """An indirect ping makes one small packet; nothing else goes where the stranger says."""
    host, port = stranger.socket.getsockname()
    inner = b"\x08" + bytes((3,)) + pack_fields(LTime=1, Name="x", Payload=b"x" * 400, CC=False)
    relay = (
        b"\x09" + pack_fields(DestAddr={"IP": socket.inet_aton(host), "Port": port, "Zone": ""}, DestName="x") + inner
    )
    stranger.send(SERVER, encode_message(UserMessage(relay)))
    assert stranger.datagrams(SILENCE_S) == []
    request = encode_message(IndirectPing(9, socket.inet_aton(host), port, "nobody", False))
    stranger.send(SERVER, request)
    assert sum(map(len, stranger.datagrams(SILENCE_S))) < 1400


# --- ML-name ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("own_id", [True, False])
def test_forged_alive_cannot_hijack_live_member_name(agents, stranger, own_id):
    """Whether the stranger copies the member's ID or has its own."""
    tags = dict(view(agents["server"])["client"][3])
    if not own_id:
        tags["id"] = "11111111-2222-3333-4444-555555555555"
    claim = Alive(4_000_000_000, "client", HOST, 8301, encode_tags(tags), VERSIONS)
    for _ in range(10):
        stranger.send(SERVER, encode_message(claim))
        assert view(agents["server"])["client"][:3] == (1, CLIENT, 8301)
        time.sleep(0.2)
    wait_for(lambda: "Conflicting address for node" in agents["server"].out, what="the conflict in the log")


def test_name_of_local_agent_cannot_be_taken(agents, stranger):
    tags = dict(view(agents["server"])["server"][3])
    stranger.send(SERVER, encode_message(Alive(4_000_000_000, "server", HOST, 8301, encode_tags(tags), VERSIONS)))
    assert stranger.is_answered(SERVER, "server")


def test_member_of_other_datacenter_is_rejected(agents, stranger):
    tags = {"role": "node", "dc": "dc9", "id": "11111111-2222-3333-4444-555555555555", "build": "1.10.11:"}
    stranger.send(SERVER, encode_message(Alive(1, "ghost", HOST, 8301, encode_tags(tags), VERSIONS)))
    assert stranger.is_answered(SERVER, "server")


# --- MP ---------------------------------------------------------------------------------------------------------------

VALUES = {
    "array of 4 G": b"\xdd\xff\xff\xff\xff",
    "map of 4 G": b"\xdf\xff\xff\xff\xff",
    "text of 4 GiB": b"\xdb\xff\xff\xff\xff",
    "bytes of 4 GiB": b"\xc6\xff\xff\xff\xff",
    "extension of 4 GiB": b"\xc9\xff\xff\xff\xff\x01",
    "array nested 20,000 deep": b"\x91" * 20_000,
    "map nested 10,000 deep": b"\x81\xa1a" * 10_000,
    "a map as key": b"\x81\x80\x01",
    "a number as key": b"\x81\x01\x01",
    "bad UTF-8": b"\x82\xa4Node\xa2\xff\xfe\xa5SeqNo\x01",
    "a key twice": b"\x83\xa4Node\xa1a\xa4Node\xa6server\xa5SeqNo\x01",
    "a reserved byte": b"\xc1",
    "wrong types": pack_fields(SeqNo="x", Node=1, Incarnation=1.5, Addr=[], Port={}, Nodes="x", UserStateLen=[]),
}


@pytest.mark.parametrize("name", VALUES)
def test_server_survives_malformed_msgpack_packets(agents, stranger, name):
    for kind in (*range(14), 244):
        stranger.send(SERVER, bytes((kind,)) + VALUES[name])
    for kind in range(10):  # inside a user message: serf's own
        stranger.send(SERVER, bytes((8, kind)) + VALUES[name])
    assert stranger.is_answered(SERVER, "server")


@pytest.mark.parametrize("name", VALUES)
def test_server_survives_malformed_msgpack_streams(agents, name):
    for kind in (0, 6, 8, 9):
        exchange(SERVER, bytes((kind,)) + VALUES[name])


@pytest.mark.parametrize("name", VALUES)
def test_push_pull_with_malformed_serf_state_gets_reply(agents, name):
    state = b"\x02" + VALUES[name]
    server_node = pack_fields(
        Name="server", Addr=socket.inet_aton(SERVER), Port=8301, Meta=None, Incarnation=0, State=0, Vsn=VERSIONS
    )
    answer = exchange(SERVER, push_pull(1, len(state), server_node + state))
    assert answer, "the agent tells its own state before it judges the other's"
