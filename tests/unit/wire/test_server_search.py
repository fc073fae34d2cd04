"""The question to the local network: who may ask, who answers, and that neither tells its secret."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.server_search import NONCE_BYTES, PROOFS_MAX, build_response, encode_query, verify_response

KEY, OTHER = bytes(range(16)), b"b0d6c1c2-0000-4000-8000-3c9909b2ae31"
NONCE = bytes(NONCE_BYTES)


def test_query_with_secret_gets_server_address():
    reply = build_response(encode_query([KEY], NONCE), [OTHER, KEY], "10.0.0.3", 8301)
    assert verify_response(reply, [OTHER, KEY], NONCE) == ("10.0.0.3", 8301)
    reply = build_response(encode_query([KEY], NONCE), [KEY], "fd00::3", 8301)
    assert verify_response(reply, [KEY], NONCE) == ("fd00::3", 8301)


def test_query_with_wrong_secret_is_ignored():
    assert build_response(encode_query([OTHER], NONCE), [KEY], "10.0.0.3", 8301) is None


def test_secret_is_not_sent_and_proof_cannot_be_replayed():
    query = encode_query([KEY, OTHER], NONCE)
    reply = build_response(query, [KEY], "10.0.0.3", 8301)
    assert KEY not in query + reply
    assert OTHER not in query + reply
    other_nonce = bytes([1]) * NONCE_BYTES
    assert encode_query([KEY], other_nonce)[-16:] not in query
    with pytest.raises(DecodeError, match="not a response to this agent's discovery query"):
        verify_response(reply, [KEY], other_nonce)


@pytest.mark.parametrize("place", range(20, 46))
def test_tampered_response_is_rejected(place):
    reply = bytearray(build_response(encode_query([KEY], NONCE), [KEY], "10.0.0.3", 8301))
    assert len(reply) == 46
    reply[place] ^= 1
    with pytest.raises(DecodeError):
        verify_response(bytes(reply), [KEY], NONCE)


def test_query_omits_keys_beyond_proof_limit():
    keys = [str(number).encode() for number in range(PROOFS_MAX + 9)]
    assert build_response(encode_query(keys, NONCE), [keys[0]], "10.0.0.3", 8301)
    assert build_response(encode_query(keys, NONCE), [keys[-1]], "10.0.0.3", 8301) is None


@given(st.binary(max_size=700), st.booleans())
def test_fuzzed_packet_raises_only_decode_error(data, begins):
    for read in (lambda d: build_response(d, [KEY], "10.0.0.3", 8301), lambda d: verify_response(d, [KEY], NONCE)):
        try:
            read((encode_query([KEY], NONCE)[:20] if begins else b"") + data)
        except DecodeError:
            continue
