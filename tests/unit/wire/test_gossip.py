import contextlib

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from conformance.vectors.case import DEFAULT_FOLDER, load
from conformance.vectors.check_gossip import Gcm, read_stream
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire import gossip_stream
from pyconsul_agent.wire.gossip import (
    Ack,
    Alive,
    ErrorReply,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
    address_bytes,
    address_text,
    decode_message,
    encode_message,
)
from pyconsul_agent.wire.gossip_crypto import (
    NO_MATCHING_KEY_ERROR,
    REMOTE_ENCRYPTED_ERROR,
    REMOTE_UNENCRYPTED_ERROR,
    StreamRefused,
    open_packet,
    seal_packet,
)
from pyconsul_agent.wire.gossip_packet import (
    add_crc,
    compress_message,
    open_packet_body,
    pack_compounds,
)
from pyconsul_agent.wire.gossip_stream import StreamReader, decode_stream, encode_stream, wrap_stream

BY_NAME = {v["name"]: v for v in load(DEFAULT_FOLDER / "gossip", "messages")["vectors"]}
KEY = bytes(range(32))
NONCE = bytes(12)


# --- single messages ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({"SeqNo": -1, "Node": "x"}, "out of range"),
        ({"SeqNo": 1 << 32}, "out of range"),
        ({"SeqNo": 1.5}, "cannot decode float"),
        ({"SeqNo": 1, "SourcePort": 65536}, "out of range"),
        ({"SeqNo": 1, "Node": 7}, "cannot decode int"),
    ],
)
def test_out_of_range_and_mistyped_fields_are_rejected(body, reason):
    with pytest.raises(DecodeError, match=reason):
        decode_message(b"\x00" + msgpack.packb(body, use_bin_type=False))


def test_unknown_fields_nil_and_trailing_bytes_are_tolerated():
    body = msgpack.packb({"SeqNo": 3, "Node": None, "Later": [1, {"a": 2}]})
    assert decode_message(b"\x00" + body + b"junk") == Ping(3)


def test_msgpack_str8_and_bin_types_are_decoded():
    body = msgpack.packb({"Incarnation": 1, "Node": "n" * 40, "Addr": bytes(4), "Meta": b"m"}, use_bin_type=True)
    assert decode_message(b"\x04" + body) == Alive(1, "n" * 40, bytes(4), 0, b"m", b"")


@pytest.mark.parametrize(
    "data", [b"", b"\x00", b"\x00\x82", b"\x0e\x80", b"\x06\x80", b"\x00\xc1", b"\x00\x81\x80\x01"]
)
def test_malformed_messages_are_refused(data):
    with pytest.raises(DecodeError):
        decode_message(data)


def test_huge_array_length_raises_decode_error():
    with pytest.raises(DecodeError):
        decode_message(b"\x00\x81\xa4Junk\xdd\xff\xff\xff\xff")


@pytest.mark.parametrize("text", ["10.0.0.7", "fd00::17", "255.255.255.255", "::1"])
def test_addresses_have_4_or_16_bytes(text):
    assert address_text(address_bytes(text)) == text


def test_address_text_unmaps_ipv4_and_rejects_invalid_length():
    assert address_text(bytes(10) + b"\xff\xff\x0a\x00\x00\x07") == "10.0.0.7"
    with pytest.raises(DecodeError):
        address_text(b"\x01\x02\x03")


# --- packet wrappers ------------------------------------------------------------------------------------------


def test_truncated_compound_keeps_complete_parts():
    data = bytes.fromhex(BY_NAME["compound-3-user"]["hex"])
    parts = open_packet_body(data[:-1])
    assert len(parts.messages) == 2
    assert parts.truncated == 1
    with pytest.raises(DecodeError, match="lengths"):
        open_packet_body(data[:5])


def test_compound_is_split_above_255_parts():
    packets = pack_compounds([b"\x08x"] * 300)
    assert [packet[1] for packet in packets] == [255, 45]
    assert sum(len(open_packet_body(packet).messages) for packet in packets) == 300


PING = encode_message(Ping(1, "n"))


def test_compressed_message_inside_compound_is_decoded():
    (packet,) = pack_compounds([PING, compress_message(PING)])
    assert open_packet_body(packet).messages == [PING, PING]


@pytest.mark.parametrize(
    ("part", "reason"),
    [
        (pack_compounds([PING, PING])[0], "cannot be nested"),
        (compress_message(compress_message(PING)), "compressed twice"),
        (compress_message(pack_compounds([PING])[0]), "cannot be nested"),
        (add_crc(PING), "type 12"),
        (compress_message(b""), "empty"),
        (b"", "empty"),
    ],
)
def test_misplaced_wrapper_drops_only_its_part(part, reason):
    (packet,) = pack_compounds([part, PING])
    parts = open_packet_body(packet)
    assert parts.messages == [PING]
    assert len(parts.errors) == 1
    assert reason in parts.errors[0]


def test_packet_decompression_bomb_is_rejected():
    with pytest.raises(DecodeError, match="more than 65536 bytes"):
        open_packet_body(compress_message(b"\x08" + bytes(70_000)))


def test_packet_parts_share_decompression_limit():
    part = compress_message(b"\x08" + bytes(40_000))
    (packet,) = pack_compounds([part, part])
    parts = open_packet_body(packet)
    assert len(parts.messages) == 1
    assert len(parts.errors) == 1


@pytest.mark.gate
@given(st.binary(max_size=200))
@settings(max_examples=300, deadline=None)
def test_fuzzed_datagram_raises_only_decode_error(data):
    for plaintext in (data, b"\x07" + data, b"\x09" + data, b"\x04" + data):
        try:
            for body in open_packet_body(plaintext).messages:
                decode_message(body)
        except DecodeError:
            pass
    with contextlib.suppress(DecodeError):
        open_packet(data, [Gcm(KEY)])


# --- encryption -----------------------------------------------------------------------------------------------


def test_plaintext_is_dropped_with_keyring_unless_allowed():
    with pytest.raises(DecodeError):
        open_packet(PING, [Gcm(KEY)])
    assert open_packet(PING, [Gcm(KEY)], verify_incoming=False) == PING


@pytest.mark.parametrize("version", [0, 1])
def test_short_or_unknown_version_ciphertext_is_rejected(version):
    block = seal_packet(b"\x08", Gcm(KEY), NONCE, version=version)
    assert open_packet(block, [Gcm(KEY)]) == b"\x08"
    for invalid_packet in (block[:28], b"\x02" + block[1:], block[:-1] + bytes((block[-1] ^ 1,))):
        with pytest.raises(DecodeError):
            open_packet(invalid_packet, [Gcm(KEY)])


def test_stream_errors_match_memberlist():
    plaintext = encode_stream(Ping(1, "n"))
    ciphertext = wrap_stream(plaintext, Gcm(KEY), NONCE, opens=True)
    assert read_stream(ciphertext, KEY) == Ping(1, "n")
    with pytest.raises(StreamRefused, match=REMOTE_UNENCRYPTED_ERROR):
        read_stream(plaintext, KEY)
    assert read_stream(plaintext, KEY, verify_incoming=False) == Ping(1, "n")
    with pytest.raises(StreamRefused, match=REMOTE_ENCRYPTED_ERROR):
        read_stream(ciphertext)
    with pytest.raises(StreamRefused, match=NO_MATCHING_KEY_ERROR):
        read_stream(ciphertext, bytes(16))


# --- captured traffic -----------------------------------------------------------------------------------------


# --- streams --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wrap", ["plain", "compressed", "sealed", "labelled"])
def test_stream_decodes_bytewise(wrap):
    message = PushPull(
        True, tuple(PushNodeState(f"n{i}", bytes(4), 1, None, 1, 0, bytes(6)) for i in range(5)), b"\x02state"
    )
    ciphers = [Gcm(KEY)] if wrap == "sealed" else []
    label = b"blue" if wrap == "labelled" else b""
    plaintext = encode_stream(message)
    data = wrap_stream(
        plaintext, ciphers[0] if ciphers else None, NONCE, label=label, opens=True, compress=wrap != "plain"
    )
    reader = StreamReader(ciphers, label=label)
    results = [reader.feed(data[i : i + 1]) for i in range(len(data))]
    assert results[-1] == message
    assert results[:-1] == [None] * (len(data) - 1)


def test_messages_on_streams_round_trip():
    for message in (
        Ping(1, "n"),
        Ack(7),
        ErrorReply("no"),
        UserMessage(b"\x01abc"),
        UserMessage(b""),
        PushPull(False, (), b""),
    ):
        assert decode_stream(encode_stream(message)) == message


@pytest.mark.parametrize(
    "header",
    [
        {"Nodes": 0x7FFFFFFF, "UserStateLen": 0, "Join": True},
        {"Nodes": -1, "UserStateLen": 0, "Join": True},
        {"Nodes": 1_048_577, "UserStateLen": 0},
        {"Nodes": 0, "UserStateLen": -1},
        {"Nodes": 0, "UserStateLen": 20 * 1024 * 1024 + 1},
    ],
)
def test_invalid_push_pull_counts_raise_decode_error(header):
    with pytest.raises(DecodeError, match="announce"):
        StreamReader().feed(b"\x06" + msgpack.packb(header))


@pytest.mark.parametrize("length", [-1, 20 * 1024 * 1024 + 1, 0x7FFFFFFF])
def test_invalid_user_message_length_raises_decode_error(length):
    with pytest.raises(DecodeError, match="announced"):
        StreamReader().feed(b"\x08" + msgpack.packb({"UserMsgLen": length}))


def test_encrypted_stream_over_20_mib_is_rejected_at_header():
    with pytest.raises(DecodeError, match="larger than limit"):
        StreamReader([Gcm(KEY)]).feed(b"\x0a\x01\x40\x00\x01")


def test_stream_size_is_limited(monkeypatch):
    monkeypatch.setattr(gossip_stream, "STREAM_BYTES_MAX", 10_000)
    reader = StreamReader()
    assert reader.feed(b"\x06" + msgpack.packb({"Nodes": 1000, "UserStateLen": 0})) is None
    state = msgpack.packb({"Name": "n", "Meta": bytes(500)}, use_bin_type=False)
    with pytest.raises(DecodeError, match="longer than"):
        for _ in range(30):
            reader.feed(state)


@pytest.mark.gate
def test_stream_bomb_and_double_compression_are_rejected():
    with pytest.raises(DecodeError, match="output"):
        decode_stream(compress_message(b"\x08" + bytes(3_000_000)))
    with pytest.raises(DecodeError, match="type 9"):
        decode_stream(compress_message(compress_message(PING)))
    with pytest.raises(DecodeError, match="truncated"):
        decode_stream(compress_message(encode_stream(UserMessage(b"abc"))[:-1]))


@pytest.mark.parametrize("kind", [3, 4, 5, 7, 11, 12, 200])
def test_stream_rejects_non_stream_message_types(kind):
    with pytest.raises(DecodeError, match="invalid stream message type"):
        decode_stream(bytes((kind,)) + msgpack.packb({}))


def test_bytes_after_the_message_are_ignored():
    assert decode_stream(encode_stream(Ping(1, "n")) + b"more") == Ping(1, "n")


@pytest.mark.gate
@given(
    st.binary(max_size=200),
    st.sampled_from([b"", b"\x06", b"\x08", b"\x09", b"\x0a", b"\xf4", b"\x00", b"\x06\x81\xa5Nodes\x05"]),
)
@settings(max_examples=300, deadline=None)
def test_fuzzed_stream_raises_only_decode_error(data, start):
    for ciphers in ([], [Gcm(KEY)]):
        reader = StreamReader(ciphers)
        try:
            for chunk in (start, data[:50], data[50:]):
                if reader.feed(chunk) is not None:
                    break
        except DecodeError:
            pass


names = st.text(max_size=40)
versions = st.binary(min_size=6, max_size=6)


@given(
    st.builds(
        Alive,
        st.integers(0, 2**32 - 1),
        names,
        st.binary(max_size=16),
        st.integers(0, 65535),
        st.none() | st.binary(max_size=600),
        versions,
    )
)
@settings(max_examples=50, deadline=None)
def test_alive_round_trips(message):
    assert decode_message(encode_message(message)) == message


@given(st.builds(Suspect, st.integers(0, 2**32 - 1), names, names))
@settings(max_examples=50, deadline=None)
def test_suspect_round_trips(message):
    assert decode_message(encode_message(message)) == message
