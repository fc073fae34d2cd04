"""Checks Raft RPCs, log entries, commands and snapshots byte for byte. `check_fsm` covers the state machine."""

from __future__ import annotations

import base64
import gzip
import io
import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from conformance.vectors import check_api as vectors_api
from conformance.vectors import check_fsm as vectors_fsm
from conformance.vectors.case import Case, Skip, assert_same, assert_true, entry_data, load
from conformance.vectors.check_rpc import check_round_trip
from pyconsul_agent.fsm import snapshot as records
from pyconsul_agent.fsm.chunking import ChunkAssembler
from pyconsul_agent.structs import acl, acl_commands
from pyconsul_agent.structs.acl_requests import ACLRequest
from pyconsul_agent.structs.commands import IGNORE_UNKNOWN, CommandType
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.connect_ca import (
    CAConfiguration,
    CAConsulProviderState,
    CALeafRequest,
    CARequest,
    CARoot,
)
from pyconsul_agent.structs.coordinate import Coordinate
from pyconsul_agent.structs.federation import FederationStateRequest
from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.structs.intention_requests import IntentionRequest
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.operator import AutopilotConfig
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.raft import AppendEntriesRequest, EntryType, InstallSnapshotRequest
from pyconsul_agent.structs.requests import (
    AutopilotSetConfigRequest,
    DeregisterRequest,
    KVSRequest,
    PreparedQueryRequest,
    RegisterRequest,
    SessionRequest,
    TxnRequest,
)
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest, TombstoneRequest
from pyconsul_agent.wire import msgpack, raft, snapshot
from pyconsul_agent.wire.snapshot_records import iter_records
from tests.support.formats import decode_entries

Vector = dict[str, Any]

SNAPSHOTS = ("snapA", "snapB", "snap_case_rename")
REQUEST_BY_RESPONSE = {"append": 0, "unexpected": 1, "vote": 1, "snapshot": 2}
STEPS = (None, 1)

COMMANDS: dict[int, Any] = {
    CommandType.REGISTER: RegisterRequest,
    CommandType.DEREGISTER: DeregisterRequest,
    CommandType.KVS: KVSRequest,
    CommandType.SESSION: SessionRequest,
    CommandType.TOMBSTONE: TombstoneRequest,
    CommandType.COORDINATES: list[Coordinate],
    CommandType.PREPARED_QUERY: PreparedQueryRequest,
    CommandType.TXN: TxnRequest,
    CommandType.AUTOPILOT: AutopilotSetConfigRequest,
    CommandType.INTENTION: IntentionRequest,
    CommandType.CONNECT_CA: CARequest,
    CommandType.CONNECT_CA_LEAF: CALeafRequest,
    CommandType.CONFIG_ENTRY: ConfigEntryRequest,
    CommandType.ACL: ACLRequest,
    CommandType.ACL_BOOTSTRAP: acl_commands.ACLTokenBootstrapRequest,
    CommandType.ACL_TOKEN_SET: acl_commands.ACLTokenBatchSetRequest,
    CommandType.ACL_TOKEN_DELETE: acl_commands.ACLTokenBatchDeleteRequest,
    CommandType.ACL_POLICY_SET: acl_commands.ACLPolicyBatchSetRequest,
    CommandType.ACL_POLICY_DELETE: acl_commands.ACLPolicyBatchDeleteRequest,
    CommandType.ACL_ROLE_SET: acl_commands.ACLRoleBatchSetRequest,
    CommandType.ACL_ROLE_DELETE: acl_commands.ACLRoleBatchDeleteRequest,
    CommandType.ACL_BINDING_RULE_SET: acl_commands.ACLBindingRuleBatchSetRequest,
    CommandType.ACL_BINDING_RULE_DELETE: acl_commands.ACLBindingRuleBatchDeleteRequest,
    CommandType.ACL_AUTH_METHOD_SET: acl_commands.ACLAuthMethodBatchSetRequest,
    CommandType.ACL_AUTH_METHOD_DELETE: acl_commands.ACLAuthMethodBatchDeleteRequest,
    CommandType.FEDERATION_STATE: FederationStateRequest,
    CommandType.SYSTEM_METADATA: SystemMetadataRequest,
}
RECORDS: dict[int, Any] = {
    CommandType.REGISTER: RegisterRequest,
    CommandType.KVS: DirEntry,
    CommandType.SESSION: Session,
    CommandType.TOMBSTONE: DirEntry,
    CommandType.COORDINATES: list[Coordinate],
    CommandType.PREPARED_QUERY: PreparedQuery,
    CommandType.AUTOPILOT: AutopilotConfig,
    CommandType.INTENTION: Intention,
    CommandType.CONNECT_CA: CARoot,
    CommandType.CONNECT_CA_PROVIDER: CAConsulProviderState,
    CommandType.CONNECT_CA_CONFIG: CAConfiguration,
    CommandType.CONFIG_ENTRY: ConfigEntryRequest,
    CommandType.ACL_TOKEN_SET: acl.ACLToken,
    CommandType.ACL_POLICY_SET: acl.ACLPolicy,
    CommandType.ACL_ROLE_SET: acl.ACLRole,
    CommandType.ACL_BINDING_RULE_SET: acl.ACLBindingRule,
    CommandType.ACL_AUTH_METHOD_SET: acl.ACLAuthMethod,
    CommandType.INDEX: records.IndexEntry,
    CommandType.FEDERATION_STATE: FederationStateRequest,
    CommandType.SYSTEM_METADATA: SystemMetadataEntry,
}


# --- RPCs -----------------------------------------------------------------------------------------------------


def decode_all(data: bytes, step: int | None = None) -> tuple[list[Any], raft.RequestDecoder]:
    """Decode `data`, `step` bytes at a time, and return the requests and the decoder."""
    decoder = raft.RequestDecoder()
    requests = []
    for offset in range(0, len(data), step or len(data)):
        decoder.feed(data[offset : offset + (step or len(data))])
        while (request := decoder.next()) is not None:
            requests.append(request)
    return requests, decoder


def decode_reply(data: bytes, request: Any, step: int | None = None) -> Any:
    """Decode the reply to a request of the given type, and return (error, response)."""
    decoder = raft.ReplyDecoder()
    reply = None
    for offset in range(0, len(data), step or len(data)):
        assert_same(reply, None, "complete before its last byte")
        decoder.feed(data[offset : offset + (step or len(data))])
        reply = decoder.next(request)
    assert_true(not decoder.pending, "bytes are left")
    return reply


def transport_request(case: Vector, step: int | None) -> None:
    """Round-trip a request that was encoded from fixed structs."""
    data, fields = bytes.fromhex(case["hex"]), case["go_struct"]
    (request,), decoder = decode_all(data, step)
    assert_true(not decoder.pending, "bytes are left")
    assert_same(raft.REQUEST_TYPES.index(type(request)), case["rpc_type"], "type")
    assert_same(raft.encode_request(request), data, "encoded")
    assert_same(request.protocol_version, fields["ProtocolVersion"], "protocol version")
    if isinstance(request, AppendEntriesRequest):
        assert_same(request.term, fields["Term"], "term")
        assert_same(request.leader, base64.b64decode(fields["Leader"]), "leader")


def transport_response(case: Vector, step: int | None) -> None:
    """Round-trip a reply that was encoded from fixed structs."""
    data = bytes.fromhex(case["hex"])
    error, response = decode_reply(data, raft.REQUEST_TYPES[REQUEST_BY_RESPONSE[case["name"].split()[0]]], step)
    assert_same(error, case["error"], "error")
    assert_same(raft.encode_reply(error, response), data, "encoded")


def transport_snapshot(case: Vector) -> None:
    """Check that the decoder returns exactly the snapshot bytes that follow an InstallSnapshot request."""
    stream = bytes.fromhex(case["stream_after_hex"])
    decoder = raft.RequestDecoder()
    decoder.feed(bytes.fromhex(case["hex"]) + stream[:5])
    request = decoder.next()
    assert isinstance(request, InstallSnapshotRequest)
    assert_same(request.size, len(stream), "size")
    servers = raft.decode_configuration(request.configuration or b"")
    assert_same(msgpack.encode(servers), request.configuration, "servers")
    assert_same(decoder.take(request.size), stream[:5], "first bytes")
    decoder.feed(stream[5:] + bytes.fromhex(case["hex"]))
    assert_same(decoder.take(request.size - 5), stream[5:], "last bytes")
    assert_same(decoder.next(), request, "next request")


def conversation(messages: list[Vector]) -> None:
    """Round-trip every request and reply on a recorded connection, including the snapshots between them."""
    decoder = raft.RequestDecoder()
    for message in messages:
        decoder.feed(bytes.fromhex(message["request_hex"]))
        if "snapshot_gz_b64" in message:
            decoder.feed(gzip.decompress(base64.b64decode(message["snapshot_gz_b64"])))
    for message in messages:
        request: Any = decoder.next()
        assert_same(raft.encode_request(request).hex(), message["request_hex"], "request")
        assert_same(type(request).__name__, message["rpc"] + "Request", "type")
        if "snapshot_gz_b64" in message:
            assert_same(len(decoder.take(request.size)), message["snapshot_len"], "snapshot")
        if message.get("reply_hex"):
            error, response = decode_reply(bytes.fromhex(message["reply_hex"]), type(request))
            assert_same(error, message["reply_error"], "error")
            assert_same(raft.encode_reply(error, response).hex(), message["reply_hex"], "reply")
    assert_true(not decoder.pending, "bytes are left")


def rpc_cases(folder: Path) -> Iterator[Case]:
    """Yield the cases for Raft's RPC messages."""
    for case in load(folder, "transport"):
        check = transport_request if case["direction"] == "request" else transport_response
        for step in STEPS:
            yield Case(f"transport {case['name']} by {step or 'all'}", partial(check, case, step))
        if case.get("stream_after_hex"):
            yield Case(f"transport {case['name']} with its stream", partial(transport_snapshot, case))
    for number, recording in enumerate(load(folder, "conversations_c1")):
        yield Case(f"conversation {number}", partial(conversation, recording["messages"]))


# --- log and commands -----------------------------------------------------------------------------------------


def log_entry(row: Vector) -> None:
    """Round-trip an entry from a Consul log."""
    data = entry_data(row["data"])
    encoded = msgpack.pack(
        {
            "AppendedAt": bytes.fromhex(row["appended_at_hex"]),
            "Data": data,
            "Extensions": None if row["extensions_hex"] is None else bytes.fromhex(row["extensions_hex"]),
            "Index": row["index"],
            "Term": row["term"],
            "Type": row["log_type"],
        }
    )
    batch = b"\x91" + encoded
    (entry,) = decode_entries(batch)
    assert_same((entry.index, entry.term, entry.type, entry.data), (row["index"], row["term"], row["log_type"], data))
    assert_same(msgpack.encode(entry), encoded, "encoded")
    assert_same(raft.encode_entries((entry,)), batch, "in a batch")
    if entry.type == EntryType.CONFIGURATION:
        assert data is not None
        assert_same(msgpack.encode(raft.decode_configuration(data)), data, "configuration")


def command(data: bytes) -> None:
    """Round-trip a state machine command through its type."""
    check_round_trip(COMMANDS[data[0] & ~IGNORE_UNKNOWN], data[1:], "command")


def log_cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield the cases for log entries and their commands."""
    for row in load(folder, "log_c1"):
        name = f"log entry {row['index']}"
        yield Case(name, partial(log_entry, row))
        data = entry_data(row["data"])
        if row["log_type"] != EntryType.COMMAND or not data or row["extensions_hex"]:
            continue
        if data[0] & ~IGNORE_UNKNOWN in COMMANDS:
            yield Case(f"{name} command", partial(command, data))
        else:
            yield Skip(f"{name} command", f"command {row['msg_type']}")
    for case in load(folder, "fsm_commands_fixed"):
        data = bytes.fromhex(case["hex"])
        if data[0] & ~IGNORE_UNKNOWN in COMMANDS:
            yield Case(f"command {case['name']}", partial(command, data))
        else:
            yield Skip(f"command {case['name']}", f"command {case['name']}")


def chunk_info(case: Vector) -> None:
    """Round-trip the metadata for one chunk of a large command."""
    data = bytes.fromhex(case["hex"])
    info = raft.ChunkInfo(
        int(case["op_num"]), case["sequence_num"], case["num_chunks"], bytes.fromhex(case["next_extensions_hex"])
    )
    assert_same(raft.decode_chunk_info(data), info, "decoded")
    assert_same(raft.encode_chunk_info(info), data, "encoded")


def chunk_record(case: Vector) -> None:
    """Round-trip the chunks stored in a snapshot."""
    assembler = ChunkAssembler()
    assembler.restore(msgpack.unpack(bytes.fromhex(case["hex"])))
    assert_same(msgpack.pack(assembler.to_snapshot_record()).hex(), case["hex"], "encoded")


# --- snapshots ------------------------------------------------------------------------------------------------


def members_of(archive: bytes) -> list[tuple[str, bytes]]:
    """Return the name and content of each file in a snapshot archive."""
    members = []
    with tarfile.open(fileobj=io.BytesIO(gzip.decompress(archive))) as tar:
        for member in tar.getmembers():
            file = tar.extractfile(member)
            assert file is not None
            members.append((member.name, file.read()))
    return members


def archive(data: bytes, step: int) -> None:
    """Read a Consul archive in pieces of `step` bytes, and check that rewriting it gives the same files."""
    state = bytearray()
    reader = snapshot.ArchiveReader(state.extend)
    for offset in range(0, len(data), step):
        reader.feed(data[offset : offset + step])
    meta = reader.finish()
    tar, original = gzip.decompress(data), dict(members_of(data))
    assert_same(bytes(state), original["state.bin"], "state")
    assert_same(snapshot.encode_meta(meta), original["meta.json"], "meta.json")
    with tarfile.open(fileobj=io.BytesIO(tar)) as members:
        first = members.next()
        assert first is not None
    our_tar = gzip.decompress(b"".join(snapshot.write_archive(meta, [bytes(state)], int(first.mtime))))
    # The two lines of SHA256SUMS come in any order.
    sums = sorted(dict(members_of(gzip.compress(our_tar)))["SHA256SUMS"].splitlines())
    assert_same(sums, sorted(original["SHA256SUMS"].splitlines()), "sums")
    assert_same(tar_headers(our_tar), tar_headers(tar), "tar")


def tar_headers(tar: bytes) -> list[tuple[Any, ...]]:
    """Return what the headers say about each file of a tar, and where it starts."""
    with tarfile.open(fileobj=io.BytesIO(tar)) as members:
        return [(row.name, row.type, row.mode, row.size, row.mtime, row.offset_data) for row in members]


def record_list(stream: bytes, document: Vector) -> None:
    """Check each record in a snapshot's state."""
    header = msgpack.pack(document["header"])
    assert_same(stream[: len(header)], header, "header")
    rest = b"".join(bytes.fromhex(record["hex"]) for record in document["records"])
    assert_same(stream[len(header) :], rest, "records")
    actual = [(kind, value) for kind, value, _ in iter_records([stream])]
    expected = [(r["type"], msgpack.unpack(bytes.fromhex(r["hex"])[1:])) for r in document["records"]]
    assert_same(actual, expected, "parsed")


def record(vector: Vector) -> None:
    """Round-trip a snapshot record through its type."""
    data = bytes.fromhex(vector["hex"])
    if vector["type"] == CommandType.CHUNKING:
        chunk_record({"hex": data[1:].hex()})
    else:
        check_round_trip(RECORDS[vector["type"]], data[1:], "record")


def snapshot_cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield the cases for archives and their individual records."""
    for name in SNAPSHOTS:
        data = (folder / f"{name}.snap").read_bytes()
        for step in (1 << 20, 13):
            yield Case(f"{name} archive in pieces of {step}", partial(archive, data, step))
        document = load(folder, f"{name}.decoded")
        yield Case(f"{name} records", partial(record_list, dict(members_of(data))["state.bin"], document))
        for vector in document["records"]:
            title = f"{name} record at {vector['offset']} {vector['type_name']}"
            if vector["type"] in RECORDS or vector["type"] == CommandType.CHUNKING:
                yield Case(title, partial(record, vector))
            else:
                yield Skip(title, f"record {vector['type_name']}")


def cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield a case for each Raft vector."""
    yield from rpc_cases(folder)
    yield from log_cases(folder)
    for case in load(folder, "chunking"):
        check = chunk_info if "op_num" in case else chunk_record
        yield Case(f"chunking {case['case']}", partial(check, case))
    yield from snapshot_cases(folder)
    yield from vectors_fsm.cases(folder)
    yield from vectors_api.cases(folder)
