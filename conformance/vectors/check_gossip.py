"""Checks `wire` against the gossip vectors: messages, wrappers, encryption, compression and captured traffic."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from conformance.vectors.case import Case, Mismatch, Skip, assert_same, assert_true, load
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.gossip import ErrorReply, MessageType, PushPull, UserMessage, decode_message, encode_message
from pyconsul_agent.wire.gossip_crypto import StreamRefused, open_packet, seal_packet, seal_stream
from pyconsul_agent.wire.gossip_packet import (
    add_crc,
    compress_message,
    label_header,
    open_packet_body,
    pack_compounds,
    split_label,
    unpack_compound,
    verify_and_strip_crc,
)
from pyconsul_agent.wire.gossip_stream import StreamReader, encode_stream, error_reply
from pyconsul_agent.wire.lzw import compress, decompress
from pyconsul_agent.wire.msgpack import to_plain

Vector = dict[str, Any]

CAPTURES = ("captured_consul", "captured_serf", "captured_encrypted")
LZW_BYTES_MAX = 1 << 24


class Gcm:
    """The AES-GCM implementation that the caller injects into the wire code."""

    def __init__(self, key: bytes) -> None:
        self._aes = AESGCM(key)

    def seal(self, nonce: bytes, plain: bytes, aad: bytes) -> bytes:
        """Encrypt the data, and return the ciphertext and tag."""
        return self._aes.encrypt(nonce, plain, aad)

    def open(self, nonce: bytes, ciphertext: bytes, aad: bytes) -> bytes | None:
        """Return the plaintext, or None if the key is wrong."""
        try:
            return self._aes.decrypt(nonce, ciphertext, aad)
        except InvalidTag:
            return None


def as_json(value: Any) -> Any:
    """Convert wire values to the vector format: bytes become {"hex": ..}, and Vsn becomes a list of numbers."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, dict):
        return {key: list(item) if key == "Vsn" else as_json(item) for key, item in value.items()}
    if isinstance(value, list):
        return [as_json(item) for item in value]
    return value


def message_fields(message: Any) -> Any:
    """Return a message's fields in the vector format."""
    if isinstance(message, UserMessage):
        return {"data": message.data.hex()}
    if isinstance(message, PushPull):
        return {
            "Join": message.join,
            "Nodes": len(message.states),
            "UserStateLen": len(message.user_state),
            "states": [message_fields(state) for state in message.states],
            "user": message.user_state.hex(),
        }
    return as_json(to_plain(message))


def normal(value: Any) -> Any:
    """Normalize a vector's value: convert Vsn to numbers, and drop derived entries (tags, coordinate)."""
    if isinstance(value, dict):
        result = {}
        for key, item in value.items():
            if key in ("tags", "coordinate", "type"):
                continue
            if key == "Vsn" and isinstance(item, dict):
                item = list(bytes.fromhex(item["hex"]))
            result[key] = normal(item)
        return result
    if isinstance(value, list):
        return [normal(item) for item in value]
    return value


def read_stream(data: bytes, *keys: bytes, **options: Any) -> Any:
    """Decode the message in `data`, feeding it to the decoder in three pieces."""
    reader = StreamReader([Gcm(key) for key in keys], **options)
    third = max(1, len(data) // 3)
    message = None
    for chunk in (data[:third], data[third : 2 * third], data[2 * third :]):
        if chunk and message is None:
            message = reader.feed(chunk)
    return message


# --- messages.json --------------------------------------------------------------------------------------------


def single_message(vector: Vector) -> None:
    """Round-trip a message without wrappers."""
    data = bytes.fromhex(vector["hex"])
    message = decode_message(data)
    assert_same(message_fields(message), normal(vector["decoded"]), "decoded")
    assert_same(encode_message(message), data, "encoded")


def compound(vector: Vector) -> None:
    """Round-trip a packet that contains several messages."""
    data = bytes.fromhex(vector["hex"])
    parts = [bytes.fromhex(part) for part in vector["decoded"]["parts"]]
    assert_same(unpack_compound(data), (parts, 0), "parts")
    assert_same(pack_compounds(parts), [data], "packed")


def checksum(vector: Vector) -> None:
    """Round-trip a packet with a CRC, and check that a wrong CRC is rejected."""
    data = bytes.fromhex(vector["hex"])
    if vector["decoded"].get("drop"):
        assert_rejected(lambda: open_packet_body(data))
        return
    inner = bytes.fromhex(vector["decoded"]["inner"])
    assert_same(verify_and_strip_crc(data), inner, "inside")
    assert_same(add_crc(inner), data, "with CRC")


def check_compressed(vector: Vector) -> None:
    """Round-trip a compressed packet."""
    data, inner = bytes.fromhex(vector["hex"]), bytes.fromhex(vector["decoded"]["inner"])
    assert_same(compress_message(inner), data, "compressed")
    assert_same(open_packet_body(data).messages, unpack_compound(inner)[0], "inside")


def check_labelled(vector: Vector) -> None:
    """Round-trip a labeled packet, and check that a different label is rejected."""
    data, decoded = bytes.fromhex(vector["hex"]), vector["decoded"]
    label, inner = decoded["label"].encode(), bytes.fromhex(decoded["inner"])
    assert_same(split_label(data), (label, inner), "split")
    assert_same(label_header(label) + inner, data, "labelled")
    assert_same(open_packet(data, [], label=label), inner, "opened")
    assert_rejected(lambda: open_packet(data, []))


def push_pull(vector: Vector) -> None:
    """Round-trip a plain or compressed push/pull stream."""
    data, decoded = bytes.fromhex(vector["hex"]), vector["decoded"]
    message = read_stream(data)
    if decoded["type"] == MessageType.COMPRESS:
        inner = bytes.fromhex(decoded["inner"])
        assert_same(encode_stream(message), inner, "encoded")
        assert_same(compress_message(encode_stream(message)), data, "compressed")
        return
    assert_same(message_fields(message), normal(decoded), "decoded")
    assert_same(encode_stream(message), data, "encoded")


WRAPPERS: dict[str, Callable[[Vector], None]] = {
    "compound": compound,
    "crc": checksum,
    "compressed": check_compressed,
    "label": check_labelled,
    "pushpull": push_pull,
}


def select_check(vector: Vector) -> Callable[[Vector], None]:
    """Select the check for a vector in messages.json, based on the first word of its name."""
    return WRAPPERS.get(vector["name"].partition("-")[0], single_message)


def assert_rejected(action: Callable[[], object]) -> None:
    """Assert that the action raises DecodeError."""
    try:
        action()
    except DecodeError:
        return
    raise Mismatch("accepted what must be refused")


# --- encryption, compression ----------------------------------------------------------------------------------


def check_encrypted(vector: Vector) -> None:
    """Round-trip an encrypted packet or stream."""
    decoded, data, cipher = vector["decoded"], bytes.fromhex(vector["hex"]), Gcm(bytes.fromhex(vector["key"]))
    inner, nonce, label = bytes.fromhex(decoded["inner"]), bytes.fromhex(decoded["nonce"]), decoded["label"].encode()
    if vector["layer"] == "packet":
        wrong_cipher = Gcm(bytes(range(31, -1, -1)))
        assert_same(open_packet(data, [wrong_cipher, cipher], label=label), inner, "opened")
        assert_same(seal_packet(inner, cipher, nonce, label, decoded["version"]), data, "sealed")
        return
    assert_same(label_header(label) + seal_stream(inner, cipher, nonce, label, decoded["version"]), data, "sealed")
    assert_same(StreamReader([cipher], label=label).feed(data), decode_message(inner), "opened")


def lzw(vector: Vector) -> None:
    """Check LZW compression and decompression."""
    inner, compressed_bytes = bytes.fromhex(vector["decoded"]["plain_hex"]), bytes.fromhex(vector["hex"])
    assert_same(compress(inner), compressed_bytes, "compressed")
    assert_same(decompress(compressed_bytes, LZW_BYTES_MAX), inner, "plain")


def error_answer(vector: Vector) -> None:
    """Decode a real agent's reply to a stream with the wrong key, and check that pyconsul sends the same reply."""
    keys = [bytes.fromhex(vector["key"])] if vector["key"] else []
    answer = read_stream(bytes.fromhex(vector["hex"]), *keys, opened=True)
    assert_same(answer, ErrorReply(vector["decoded"]["fields"]["Error"]), "answer")
    try:
        read_stream(bytes.fromhex(vector["request_hex"]), *keys)
    except StreamRefused as refusal:
        assert_same(decode_message(error_reply(refusal)), answer, "our answer")
    else:
        raise Mismatch("accepted a stream that must be refused")


# --- captured -------------------------------------------------------------------------------------------------


def check_capture(vector: Vector, keys: list[bytes]) -> None:
    """Decode a captured datagram or stream, and re-encode each of its messages."""
    data, expected = bytes.fromhex(vector["hex"]), vector["decoded"]
    if vector["layer"] == "stream":
        captured_stream(read_stream(data, *keys), expected)
        return
    if keys:
        data = open_packet(data, [Gcm(key) for key in keys])
    parts = open_packet_body(data)
    assert_true(not parts.truncated and not parts.errors, f"parts are damaged: {parts.truncated} {parts.errors}")
    assert_same(len(parts.messages), len(expected["messages"]), "number of messages")
    for body, want in zip(parts.messages, expected["messages"], strict=True):
        message = decode_message(body)
        assert_same(body[0], want["type"], "type")
        if body[0] == MessageType.USER:
            assert_same(message.data[0], want["serf"]["serf_type"], "serf type")
        else:
            assert_same(message_fields(message), normal(want["fields"]), "fields")
        assert_same(encode_message(message), body, "encoded")


def captured_stream(message: Any, expected: Vector) -> None:
    """Check the message in a captured stream."""
    if expected["name"] != "push-pull":
        assert_same(message_fields(message), normal(expected["fields"]), "fields")
        return
    fields = message_fields(message)
    assert_same({key: fields[key] for key in ("Join", "Nodes", "UserStateLen")}, expected["header"], "header")
    assert_same(fields["states"], normal(expected["states"]), "states")
    assert_same(message.user_state[0], expected["user"]["serf_type"], "type of the user state")


def load_captures(folder: Path) -> Iterator[tuple[Vector, list[bytes]]]:
    """Yield each captured vector with the keys from its file."""
    for name in CAPTURES:
        document = load(folder, name)
        keys = [bytes.fromhex(key) for key in document.get("keys", ())]
        for vector in document["vectors"]:
            yield vector, keys


def cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield a case for each wire format vector."""
    for vector in load(folder, "messages")["vectors"]:
        if vector["layer"] in ("packet", "stream"):
            yield Case(vector["name"], partial(select_check(vector), vector))
    tables = {"encryption": check_encrypted, "lzw": lzw, "captured_errors": error_answer}
    for file, check in tables.items():
        for number, vector in enumerate(load(folder, file)["vectors"]):
            yield Case(f"{file} {vector.get('name', number)}", partial(check, vector))
    for vector, keys in load_captures(folder):
        yield Case(f"captured {vector['name']}", partial(check_capture, vector, keys))
