"""The protocol of a peering stream, and the commands that store what arrives on it."""

import pytest

from pyconsul_agent.server.peering import stream as protocol
from pyconsul_agent.server.peering.instances import import_commands
from pyconsul_agent.server.peering.stream import HEARTBEAT_S, SILENCE_TIMEOUT_S, PeerStream, StreamError
from pyconsul_agent.state import imports
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.catalog import Node, NodeService, Weights
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.wire.go.gojson import render
from pyconsul_agent.wire.peering import (
    ADDRESSES_TYPE_URL,
    PEERING,
    SERVICE_LIST_TYPE_URL,
    SERVICE_TYPE_URL,
    STREAM_MESSAGE,
    EmptyMessage,
    StreamMessage,
)
from pyconsul_agent.wire.protobuf import bytes_field, number_field

DB, WEB, LIST = (SERVICE_TYPE_URL, "db"), (SERVICE_TYPE_URL, "web"), (SERVICE_LIST_TYPE_URL, "")
HEARTBEAT = STREAM_MESSAGE.encode(StreamMessage(heartbeat=EmptyMessage()))


def deliver(sender, receiver, now=0.0):
    for message in sender.take_outgoing():
        receiver.receive(message, now)


@pytest.fixture
def ends():
    acceptor, dialer = PeerStream("", 0.0), PeerStream("id", 0.0)
    deliver(acceptor, dialer)
    deliver(dialer, acceptor)
    return acceptor, dialer


def test_service_list_is_sent_first_and_addresses_only_to_dialer(ends):
    for end in ends:
        for key in (DB, LIST, (ADDRESSES_TYPE_URL, ""), DB):
            end.mark(key)
    assert list(iter(ends[0].next_changed, None)) == [(ADDRESSES_TYPE_URL, ""), LIST, DB]
    assert list(iter(ends[1].next_changed, None)) == [LIST, DB]


def test_updates_are_deduplicated_and_coalesced(ends):
    sender, receiver = ends
    for key, payload in ((DB, b"1"), (WEB, b"1"), (WEB, b"1"), (LIST, b"l"), (DB, b"2")):
        sender.publish(key, payload)
    assert len(sender._outgoing) == 4
    deliver(sender, receiver)
    batches = [[(resource.name, resource.payload) for resource in receiver.take_resources(10)] for _ in range(4)]
    assert batches == [[("web", b"1")], [("", b"l")], [("db", b"2")], []]


def test_nacked_update_is_resent(ends):
    sender, receiver = ends
    for error, expected_refusals in (("disk full", {DB: "disk full"}), ("", {})):
        sender.publish(DB, b"1")
        deliver(sender, receiver)
        [resource] = receiver.take_resources(10)
        receiver.acknowledge(resource, error)
        deliver(receiver, sender)
        assert sender.refused == expected_refusals
        sender.tick(0.0 if error else HEARTBEAT_S)
        assert sender.next_changed() == (DB if error else None)


def test_idle_stream_times_out_unless_reading_is_paused(ends, monkeypatch):
    acceptor, dialer = ends
    acceptor.tick(SILENCE_TIMEOUT_S - 1)
    with pytest.raises(StreamError, match="no heartbeat"):
        acceptor.tick(SILENCE_TIMEOUT_S)
    monkeypatch.setattr(protocol, "INBOX_BYTES_MAX", 10)
    acceptor.publish(DB, b"x" * 11)
    deliver(acceptor, dialer)
    assert dialer.is_full and dialer.tick(10 * SILENCE_TIMEOUT_S)


def test_flooding_stream_is_closed(monkeypatch):
    monkeypatch.setattr(protocol, "MESSAGES_BURST", 100.0)
    stream = PeerStream("", 0.0)
    with pytest.raises(StreamError, match="messages a second"):
        for _ in range(101):
            stream.receive(HEARTBEAT, 0.0)


def test_stalled_peer_loses_stream(ends, monkeypatch):
    monkeypatch.setattr(protocol, "UNSENT_MESSAGES_MAX", 10)
    sender, receiver = ends
    with pytest.raises(StreamError, match="not reading"):
        for number in range(20):
            sender.publish(DB, b"%d" % number)
            deliver(sender, receiver)


def test_node_rename_keeps_services_in_any_update_order():
    store = Store()

    def arrives(service, node_name):
        node = Node(node=node_name, id="00000000-0000-0000-0000-000000000001", peer_name="east")
        instance = NodeService(id=service, service=service, peer_name="east", weights=Weights(passing=1, warning=1))
        commands = list(import_commands(store.tables, "east", {service: [(node, instance, None)]}))
        with store.begin(store.index("peer.east:nodes") + 1) as txn:
            for command in commands:
                (imports.register if isinstance(command, RegisterRequest) else imports.deregister)(txn, command)
        return commands

    for service, node_name in (("db", "old"), ("web", "old"), ("db", "new"), ("web", "old"), ("web", "new")):
        arrives(service, node_name)
    assert [(row.node, row.service.id) for row in store.tables.imported_services.scan()] == [
        ("new", "db"),
        ("new", "web"),
    ]
    assert arrives("db", "new") == []


def test_zero_time_of_a_stream_that_has_received_nothing_is_decoded():
    """Consul sends Go's zero time for such a stream, which is a negative number of seconds."""
    last_receive = bytes_field(4, number_field(1, -62135596800))
    peering = PEERING.decode(bytes_field(13, last_receive))
    assert render(peering.stream_status)["LastReceive"] == "0001-01-01T00:00:00Z"
