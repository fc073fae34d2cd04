"""The state's stream stays byte for byte the one that 0.13.0 writes. The digests are from that release."""

import hashlib

import pytest

from pyconsul_agent.state.key_expiry import Expiry
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.wire.msgpack import encode
from tests.unit.fsm.fsm_snapshot_support import machine, read_state_stream, snapshot_bytes

TEXTS = ("", "short", "x" * 31, "x" * 32, "größe", "ö" * 16, "no UTF-8: \udcff", "x" * 256, "x" * 65536)
"""Texts on both sides of each length at which an encoding changes."""


def awkward_machine():
    fsm = machine()
    for index, text in enumerate(TEXTS, 1):
        for peer in ("", "peer"):
            node = f"node-{index}"
            request = RegisterRequest(
                node=node,
                address="10.0.0.1",
                peer_name=peer,
                node_meta={"text": text, text[:40] or "empty": "name"},
                service=NodeService(id="web", service="web", port=index, tags=(text, "tag"), peer_name=peer),
                check=HealthCheck(node=node, check_id="up", service_id="web", output=text, peer_name=peer),
            )
            data = bytes([CommandType.REGISTER]) + encode(request)
            assert fsm.apply(LogEntry(index=index, term=1, type=EntryType.COMMAND, data=data)) is None
        raw = text.encode("utf-8", "surrogateescape")
        row = DirEntry(key=b"k" + raw, value=raw or None, flags=2**64 - index, create_index=1, modify_index=index)
        fsm.store.tables.kvs.put(row.key, row)
    fsm.store.expiries.rows[b"kshort"] = Expiry(duration(60), duration(30), 2)
    return fsm


def digest(fsm):
    return hashlib.sha256(snapshot_bytes(fsm)).hexdigest()[:32]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("snapA", "e9cfffb3f759ac419873f2a0fd345a8e"),
        ("snapB", "fef560c02c42e215daf5f1e40519a619"),
        ("snap_case_rename", "7f4cea601a652cc9cbb7610672203623"),
    ],
)
def test_state_from_consul_is_written_as_before(name, expected):
    assert digest(machine(read_state_stream(name))) == expected


def test_awkward_texts_are_written_as_before_also_after_a_load():
    fsm = awkward_machine()
    assert digest(fsm) == "3c4bc3e7253a6654df747e3e8f54de75"
    assert digest(machine(snapshot_bytes(fsm))) == "3c4bc3e7253a6654df747e3e8f54de75"
