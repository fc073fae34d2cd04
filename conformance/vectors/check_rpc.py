"""The RPC vectors: recorded calls, every struct and primitive, yamux frames, snapshot streams, connections."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any

import msgpack

import pyconsul_agent.structs
from conformance.vectors import check_rpc_connections as vectors_rpc_connections
from conformance.vectors import check_rpc_subscribe as vectors_rpc_subscribe
from conformance.vectors.case import Case, Mismatch, Skip, assert_same, assert_true, load
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.requests import SnapshotRequest, SnapshotResponse
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.go.gotime import decode_time, encode_time
from pyconsul_agent.wire.msgpack import TEXT_ERROR_HANDLER, Single, decode, encode, pack, to_plain, unpack
from pyconsul_agent.wire.netrpc import MessageReader, RequestHeader, ResponseHeader
from pyconsul_agent.wire.yamux import Session
from pyconsul_agent.wire.yamux_frames import (
    ACK,
    FIN,
    HEADER,
    RST,
    SYN,
    StreamAcked,
    StreamData,
    StreamDrained,
    StreamFinished,
    StreamOpened,
    encode_header,
)
from tests.support.formats import read_archive

Vector = dict[str, Any]

METHODS = methods.METHODS
OUR_NAMES = {
    "coordinate.Coordinate": "VivaldiCoordinate",
    "raft-autopilot.Server": "AutopilotServer",
    "raft-autopilot.ServerHealth": "AutopilotStability",
    "raft-autopilot.ServerState": "AutopilotServerState",
    "raft-autopilot.ServerStats": "AutopilotServerStats",
    "raft-autopilot.State": "AutopilotState",
    "State": "AutopilotState",
    "acl.Policy": "ParsedPolicy",
}
EMBEDDED_STRUCTS = {
    "RaftIndex": "Node",
    "EnterpriseMeta": "Node",
    "ACLAuthMethodEnterpriseFields": "ACLAuthMethod",
    "ACLAuthMethodEnterpriseMeta": "ACLToken",
    "acl.EnterprisePolicyRules": "acl.Policy",
    "acl.PolicyRules": "acl.Policy",
    "acl.EnterpriseRule": "acl.KeyRule",
}
"""Maps each struct that is only sent embedded to a struct that embeds it."""
SCALAR_TYPES = {"bool": bool, "string": str}
FRAME_TYPES = {"data": 0, "window_update": 1, "ping": 2, "go_away": 3}
FLAGS = {"SYN": SYN, "ACK": ACK, "FIN": FIN, "RST": RST}
WHOLE_SESSIONS = ("start_of_session", "one_stream_from_open_to_close_after_an_rpc_error")


@cache
def all_structs() -> dict[str, type]:
    """Return all implemented structs, keyed by their pyconsul name."""
    by_name = {}
    for module in pkgutil.iter_modules(pyconsul_agent.structs.__path__):
        for name, kind in inspect.getmembers(importlib.import_module(f"pyconsul_agent.structs.{module.name}")):
            if inspect.isclass(kind) and is_record(kind):
                by_name[name] = kind
    return by_name


def find_struct(name: str) -> Any:
    """Return the struct that Consul calls `name`, or None if it is not implemented."""
    return SCALAR_TYPES.get(name) or all_structs().get(OUR_NAMES.get(name, name.removeprefix("acl.")))


# --- recorded calls -------------------------------------------------------------------------------------------


def raw(message: Vector) -> tuple[bytes, bytes]:
    """Return the header and body of a recorded request or response."""
    return bytes.fromhex(message["header_hex"]), bytes.fromhex(message["body_hex"])


def check_headers(pair: Vector) -> None:
    """Round-trip the msgpack encoding of a pair's headers and bodies."""
    for kind, form in (("request", RequestHeader), ("response", ResponseHeader)):
        header_bytes, body = raw(pair[kind])
        header: Any = decode(form, header_bytes)
        recorded_header = pair[kind]["header"]
        assert_same(encode(header), header_bytes, f"{kind} header")
        assert_same(
            (header.seq, header.method), (recorded_header["Seq"], recorded_header["ServiceMethod"]), f"{kind} header"
        )
        value = msgpack.unpackb(body, raw=True, strict_map_key=False)
        assert_same(pack(value), body, f"{kind} body")
    request, answer = decode(RequestHeader, raw(pair["request"])[0]), raw(pair["response"])
    error = decode(ResponseHeader, answer[0]).error
    assert_same(error, pair["response"]["header"]["Error"], "error")
    encoded = netrpc.encode_error(request, error) if error else netrpc.encode_response(request, answer[1])
    assert_same(encoded, b"".join(answer), "our response")
    header_bytes, body = raw(pair["request"])
    assert_same(netrpc.encode_request(request.seq, request.method, body), header_bytes + body, "our request")


def check_bodies(pair: Vector) -> None:
    """Round-trip a pair's bodies through their types. An error reply has an empty body."""
    method = METHODS[pair["method"]]
    check_round_trip(method.request, raw(pair["request"])[1], "request")
    if not pair["response"]["header"]["Error"]:
        check_round_trip(method.reply, raw(pair["response"])[1], "reply")


def check_round_trip(form: Any, data: bytes, label: str) -> None:
    """Check that decoding and re-encoding gives the same bytes, and that the struct has every recorded field."""
    try:
        value = decode(form, data)
    except DecodeError as error:
        raise Mismatch(f"{label}: {error}") from error
    if encode(value) != data:
        assert_same(unpack(encode(value)), unpack(data), label)
        raise Mismatch(f"{label}: {encode(value).hex()} is not {data.hex()}")


def cut(pairs: list[Vector]) -> None:
    """Check that a conversation is split into the right messages, however its bytes are fragmented."""
    for kind, form in (("request", RequestHeader), ("response", ResponseHeader)):
        messages = [raw(pair[kind]) for pair in pairs]
        stream = b"".join(header + body for header, body in messages)
        for step in (7, 4096, len(stream)):
            reader: Any = MessageReader(form)
            actual = []
            for start in range(0, len(stream), step):
                reader.feed(stream[start : start + step])
                while (message := reader.next()) is not None:
                    actual.append((encode(message[0]), message[1]))
            assert_same(actual, messages, f"{kind}s in pieces of {step}")
            assert_true(not reader.is_mid_message, "a message is left open")


def pair_cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield the cases for the recorded calls."""
    for path in sorted(folder.glob("pairs-*.json")):
        pairs = load(folder, path.stem)
        yield Case(f"{path.stem} cut", partial(cut, pairs))
        for pair in pairs:
            name = f"{path.stem} {pair['id']} {pair['method']}"
            yield Case(f"{name} headers", partial(check_headers, pair))
            if pair["method"] in METHODS:
                yield Case(f"{name} bodies", partial(check_bodies, pair))
            else:
                yield Skip(name, f"method {pair['method']}")


# --- encodings ------------------------------------------------------------------------------------------------


def struct(vector: Vector, form: Any) -> None:
    """Round-trip a struct, checking that all fields are encoded in Consul's order."""
    data = bytes.fromhex(vector["hex"])
    actual = to_vector_format(to_plain(decode(form, data)))
    expected = without_nil_elements(vector["decoded"], actual)
    assert_same(actual, expected, "decoded")
    if expected == vector["decoded"]:
        check_round_trip(form, data, vector["name"])


def without_nil_elements(recorded: Any, ours: Any) -> Any:
    """Replace nil list elements in `recorded` with the empty rows that pyconsul decodes them to.

    They occur only where the vector generator stopped, since Consul's rows are never nil.
    """
    if isinstance(recorded, dict) and isinstance(ours, dict):
        return {key: without_nil_elements(value, ours.get(key)) for key, value in recorded.items()}
    if isinstance(recorded, list) and isinstance(ours, list) and len(recorded) == len(ours):
        return [
            our_item if value is None and isinstance(our_item, dict) else without_nil_elements(value, our_item)
            for value, our_item in zip(recorded, ours, strict=True)
        ]
    return recorded


def check_untyped(vector: Vector) -> None:
    """Round-trip a value that has no dedicated type."""
    data = bytes.fromhex(vector["hex"])
    value = unpack(data)
    assert_same(to_vector_format(value), vector["decoded"], "decoded")
    assert_same(pack(value), data, "encoded")


def to_vector_format(value: Any) -> Any:
    """Convert plain values to the vector format: text, or {"$hex": ..} for bytes that are not text."""
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"$hex": value.hex()}
    if isinstance(value, str):  # carried through unread
        return to_vector_format(value.encode(errors=TEXT_ERROR_HANDLER)) if not value.isprintable() else value
    if isinstance(value, Single):
        return value.value
    if isinstance(value, dict):
        return {to_vector_format(key): to_vector_format(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_vector_format(item) for item in value]
    return value


def primitive(vector: Vector) -> None:
    """Round-trip a scalar, length class or time, and check that it is read from a stream as one body."""
    data = bytes.fromhex(vector.get("hex", "")) or long_text(vector)
    name = vector["name"]
    if name.startswith("rpc."):
        form: Any = ResponseHeader if "Response" in name else RequestHeader
        header = decode(form, data)
        assert_same(header.method, vector["decoded"]["ServiceMethod"], "method")
        assert_same(encode(header), data, "encoded")
    elif name.startswith("time "):
        assert_same(pack(encode_time(decode_time(unpack(data)))), data, "encoded")
    elif name.startswith("float32"):
        assert_same(unpack(data), vector["decoded"], "decoded")
    else:
        assert_same(pack(unpack(data)), data, "encoded")
        assert_true(
            "decoded" not in vector or to_vector_format(unpack(data)) == vector["decoded"],
            f"decoded is {unpack(data)!r}",
        )
    reader: Any = MessageReader(RequestHeader)
    reader.feed(netrpc.encode_request(1, "A.B", data) + b"\x82")
    assert_same(reader.next(), (RequestHeader(1, "A.B"), data), "cut out")
    assert_same((reader.next(), reader.buffered), (None, 1), "left")


def long_text(vector: Vector) -> bytes:
    """Reconstruct a long string of which only the beginning was recorded."""
    return bytes.fromhex(vector["prefix_hex"]).ljust(vector["total_bytes"], b"a")


def layout(name: str, schema: list[list[str]]) -> None:
    """Check that a struct has exactly the schema's fields, apart from those marked as pyconsul extensions."""
    our_fields = sorted(field.metadata["wire"] for field in fields(find_struct(name)) if not field.metadata.get("own"))
    assert_same(our_fields, [field[0] for field in schema], "fields")


def check_embedded(owner: str, schema: list[list[str]]) -> None:
    """Check that an embedded struct's fields appear in the struct that embeds it."""
    our_fields = {field.metadata["wire"] for field in fields(find_struct(owner))}
    assert_true({field[0] for field in schema} <= our_fields, f"{owner} has only {sorted(our_fields)}")


def config_primitive(vector: Vector) -> None:
    """Round-trip a struct that carries config entries."""
    check_round_trip(find_struct(vector["name"].split()[0]), bytes.fromhex(vector["hex"]), vector["name"])


def encoding_cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield the cases for structs, primitives and the schema."""
    for vector in load(folder, "encoding-structs"):
        name, form = vector["name"], find_struct(vector["name"])
        title = f"struct {name or 'without a name'} {vector['variant']}"
        if not name:
            yield Case(title, partial(check_untyped, vector))
        elif form is None:
            yield Skip(title, name)
        else:
            yield Case(title, partial(struct, vector, form))
    for vector in load(folder, "encoding-primitives"):
        if "Config" in vector["name"]:
            yield Case(f"primitive {vector['name']}", partial(config_primitive, vector))
        else:
            yield Case(f"primitive {vector['name']}", partial(primitive, vector))
    schema = load(folder, "schema")
    for name, members in schema["types"].items():
        if name in EMBEDDED_STRUCTS:
            yield Case(f"schema {name}", partial(check_embedded, EMBEDDED_STRUCTS[name], members))
        elif find_struct(name) is None:
            yield Skip(f"schema {name}", name)
        else:
            yield Case(f"schema {name}", partial(layout, name, members))


# --- yamux, snapshots -----------------------------------------------------------------------------------------


def frame_headers(frames: list[Vector]) -> None:
    """Check that pyconsul encodes every frame header as recorded."""
    for frame in frames:
        flags = sum(FLAGS[flag] for flag in frame["flags"])
        header = encode_header(FRAME_TYPES[frame["type"]], flags, frame["stream_id"], frame["length"])
        assert_same(header.hex(), frame["header_hex"], "header")


def parse_frames(data: bytes) -> list[tuple[int, int, int, int]]:
    """Parse `data` into the (type, flags, stream, length) of each frame."""
    frames = []
    while data:
        _, kind, flags, stream, length = HEADER.unpack_from(data)
        frames.append((kind, flags, stream, length))
        data = data[12 + (length if kind == 0 else 0) :]
    return frames


def drain(session: Session, now: float = 0.0) -> bytes:
    """Return all of a session's pending output."""
    return b"".join(iter(lambda: session.take_output(now), b""))


def frame_type_name(kind: int) -> str:
    """Return a frame type's name."""
    return next(name for name, value in FRAME_TYPES.items() if value == kind)


def client_is_understood(frames: list[Vector]) -> None:
    """Check that the server accepts a recorded client's frames and replies with the recorded control frames."""
    server = Session(is_client=False, now=0.0)
    sent_by_stream: dict[int, bytes] = {}
    reply_frames: list[tuple[int, int, int, int]] = []
    for frame in frames:
        if frame["dir"] != "client_to_server":
            continue
        payload = bytes.fromhex(frame.get("payload_hex", ""))
        if payload:
            sent_by_stream[frame["stream_id"]] = sent_by_stream.get(frame["stream_id"], b"") + payload
        server.receive(bytes.fromhex(frame["header_hex"]) + payload, 0.0)
        take_events(server, sent_by_stream)
        reply_frames += parse_frames(drain(server))
    assert_true(not any(sent_by_stream.values()), "data did not arrive")
    control = {
        (frame["type"], tuple(frame["flags"]), frame["stream_id"], frame["length"])
        for frame in frames
        if frame["dir"] == "server_to_client" and frame["type"] == "window_update" and frame["flags"]
    }
    our_frames = {
        (frame_type_name(kind), tuple(flag for flag, bit in FLAGS.items() if flags & bit), stream, length)
        for kind, flags, stream, length in reply_frames
    }
    assert_true(control <= our_frames, f"not sent: {control - our_frames}")


def take_events(server: Session, sent_by_stream: dict[int, bytes]) -> None:
    """Serve a recorded client's streams, and remove the received data from `sent_by_stream`."""
    for event in server.take_events():
        match event:
            case StreamOpened(number):
                server.accept(number)
            case StreamData(number, data):
                assert_true(sent_by_stream[number].startswith(data), f"stream {number} brought other bytes")
                sent_by_stream[number] = sent_by_stream[number][len(data) :]
                server.consume(number, len(data))
            case StreamFinished(number):
                server.finish(number)
            case StreamAcked() | StreamDrained():
                pass
            case other:
                raise Mismatch(f"unexpected {other}")


def snapshot_conversation(vector: Vector) -> None:
    """Round-trip a snapshot connection's headers, and check the archive that it carries."""
    forms: dict[str, Any] = {"request": SnapshotRequest, "response": SnapshotResponse}
    for kind, form in forms.items():
        data = bytes.fromhex(vector[kind]["header_hex"])
        assert_same(to_vector_format(to_plain(decode(form, data))), vector[kind]["header"], f"{kind} header")
        check_round_trip(form, data, f"{kind} header")
        archive(bytes.fromhex(vector[kind].get("stream_hex", "")), vector["response"]["header"]["Error"])


def archive(stream: bytes, error: str) -> None:
    """Check that a snapshot connection's archive is complete, or is rejected as Consul rejected it."""
    if not stream:
        return
    try:
        meta, state = read_archive(stream)
    except DecodeError as refusal:
        assert_true(error.startswith("failed to decompress snapshot"), f"refused with {refusal}, recorded is {error!r}")
    else:
        assert_true(not error and meta.index > 0 and len(state) == meta.size, f"taken as {meta}, recorded is {error!r}")


def cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield a case for each RPC vector."""
    yield from pair_cases(folder)
    yield from encoding_cases(folder)
    for name, frames in load(folder, "yamux-frames").items():
        if name != "note":
            yield Case(f"yamux headers of {name}", partial(frame_headers, frames))
        if name in WHOLE_SESSIONS:
            yield Case(f"yamux client of {name}", partial(client_is_understood, frames))
    for vector in load(folder, "snapshot-rpc")["conversations"]:
        yield Case(f"snapshot {vector['name']}", partial(snapshot_conversation, vector))
    yield from vectors_rpc_connections.cases(folder)
    yield from vectors_rpc_subscribe.cases(folder)
