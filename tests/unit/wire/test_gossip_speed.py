"""The frequent messages have coders of their own, for speed (`scripts/bench pool`): they say what general ones say."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.gossip import (
    _DECODERS,
    CLASS_BY_TYPE,
    TYPE_BY_CLASS,
    Ack,
    Alive,
    Dead,
    Ping,
    PushNodeState,
    Suspect,
    convert_checked,
    decode_message,
    encode_message,
    encode_state,
)
from pyconsul_agent.wire.gossip_packet import add_crc, open_packet_body, pack_compounds
from pyconsul_agent.wire.msgpack import encode, pack
from pyconsul_agent.wire.serf import encode_tags

PACKET_BYTES = 1400
CLIENT_TAGS = {
    "role": "node", "dc": "dc1", "segment": "", "id": "9f0d3c4e-6d2e-4a6e-8c58-0123456789ab", "vsn": "2",
    "vsn_min": "2", "vsn_max": "3", "build": "1.10.11:3e0b3b0f", "acls": "0",
}  # fmt: skip

text = st.text(max_size=40) | st.binary(max_size=8).map(lambda raw: raw.decode("utf-8", "surrogateescape"))
raw = st.binary(max_size=40)
u32, u16 = st.integers(0, 2**32 - 1), st.integers(0, 2**16 - 1)
messages = (
    st.builds(Suspect, u32, text, text)
    | st.builds(Dead, u32, text, text)
    | st.builds(Alive, u32, text, raw, u16, raw | st.none(), raw)
    | st.builds(Ack, u32, raw | st.none())
    | st.builds(Ping, u32, text, raw, u16, text)
)
odd_values = (
    st.none() | st.booleans() | st.integers(-2, 2**33) | st.floats() | raw | st.lists(st.integers(-1, 256), max_size=7)
)
FIELDS = [b"From", b"Incarnation", b"Node", b"Addr", b"Port", b"Meta", b"Vsn", b"SeqNo", b"Payload", b"SourceAddr",
          b"SourcePort", b"SourceNode", b"Name", b"State", b"Other"]  # fmt: skip


@pytest.mark.gate
@given(messages)
def test_fast_message_encoding_matches_general_codec(message):
    data = encode_message(message)
    assert data == bytes((TYPE_BY_CLASS[type(message)],)) + encode(message)
    assert decode_message(data) == message


@given(st.builds(PushNodeState, text, raw, u16, raw | st.none(), u32, st.integers(-9, 9), raw))
def test_fast_state_encoding_matches_general_codec(state):
    assert encode_state(state) == encode(state)


def outcome(form, value):
    try:
        return convert_checked(form, value)
    except DecodeError as error:
        return error.reason


@pytest.mark.gate
@given(st.sampled_from([*CLASS_BY_TYPE.values(), PushNodeState]), st.dictionaries(st.sampled_from(FIELDS), odd_values))
def test_fast_and_general_decoders_agree(form, value):
    fast_decoder = _DECODERS.pop(form, None)
    try:
        general = outcome(form, value)
    finally:
        if fast_decoder is not None:
            _DECODERS[form] = fast_decoder
    assert outcome(form, value) == general


def test_structs_and_bytes_decode_from_arrays():
    assert decode_message(b"\x03" + pack([7, "n1", "n2"])) == Suspect(7, "n1", "n2")
    assert decode_message(b"\x04" + pack([7, "n1", [10, 0, 0, 1], 8301, None, [1, 5, 2, 2, 5, 4]])) == Alive(
        7, "n1", bytes((10, 0, 0, 1)), 8301, None, bytes((1, 5, 2, 2, 5, 4))
    )
    assert decode_message(b"\x02" + pack({"SeqNo": 3, "Payload": [1, 2]})) == Ack(3, b"\x01\x02")
    with pytest.raises(DecodeError, match="cannot decode array as bytes"):
        decode_message(b"\x02" + pack({"SeqNo": 3, "Payload": [256]}))


def full_packet(make):
    messages, used_bytes = [], 7
    while True:
        message = make(len(messages))
        used_bytes += 2 + len(encode_message(message))
        if used_bytes > PACKET_BYTES:
            return messages
        messages.append(message)


def alive(number):
    return Alive(
        7, f"node-{number:04}", bytes((10, 0, 3, number)), 8301, encode_tags(CLIENT_TAGS), bytes((1, 5, 2, 2, 5, 4))
    )


def suspect(number):
    return Suspect(7, f"node-{number:04}", f"node-{number + 1:04}")


@pytest.mark.parametrize(("make", "least"), [(alive, 7), (suspect, 29)])
def test_full_packet_round_trips_expected_message_count(make, least):
    messages = full_packet(make)
    assert len(messages) >= least

    data = add_crc(pack_compounds([encode_message(message) for message in messages])[0])
    assert 1300 < len(data) <= PACKET_BYTES
    assert [decode_message(part) for part in open_packet_body(data).messages] == messages
