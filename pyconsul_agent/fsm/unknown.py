"""Commands and records of later servers with parts that we do not know (docs/versions.md#unknown-data).

They are committed, so they cannot be refused to their sender: each is kept, or its loss is noted by name.
"""

from __future__ import annotations

from typing import Any, TypeVar

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state import losses
from pyconsul_agent.state.config_entry import CONFIG_ENTRIES, entry_key
from pyconsul_agent.state.store import OpaqueRecord, Txn
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_kinds import KINDS, MESH, SERVICE_DEFAULTS, SERVICE_INTENTIONS
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.intention import ServiceIntentionsConfigEntry, SourceIntention
from pyconsul_agent.wire.config_entry import close_request, open_request
from pyconsul_agent.wire.msgpack import build, pack, unpack
from pyconsul_agent.wire.unknown_fields import shown, unknown_fields

T = TypeVar("T")

IMPORTED = "nodes and services of cluster peers"
OPERATIONS = ("upsert", "upsert-cas", "upsert-with-status-cas", "delete", "delete-cas")


class NotApplied(RPCError):
    """A command is passed over whole; the text names what it is about."""


class OfPeer(NotApplied):
    """A command names a cluster peer, so it is not about the local catalog."""


def read(txn: Txn, form: type[T], body: bytes) -> T:
    """Decode a command, and note the fields that are lost. Raises DecodeError and NotApplied."""
    value = unpack(body)
    request = build(form, value)
    for name in unknown_fields(form, value):
        if name.endswith(".PeerName"):  # without it, the command would change a local node of the same name
            raise OfPeer(IMPORTED)
        losses.note(txn, f"field {name}")
    return request


def type_name(kind: int) -> str:
    """A type of commands or records, for operators."""
    return f"type {kind} ({CommandType(kind).name.lower().replace('_', ' ')})"


class ForeignEntry:
    """A `ConfigEntryRequest` as it was written. Raises DecodeError."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self.kind, self._op, self._entry = open_request(value)
        self.key = entry_key(self.kind, MESH if self.kind == MESH else build(str, self._entry.get(b"Name")))
        self._unknown = unknown_fields(KINDS.get(self.kind), self._entry)
        self.is_understood = self.kind in KINDS and not self._unknown

    def known_part(self) -> ConfigEntryRequest:
        """What takes effect here, of a known kind. An intention never allows more than its writer meant."""
        request = build(ConfigEntryRequest, self._value)
        if self.kind == SERVICE_DEFAULTS and "UpstreamConfig.Peer" in self._unknown:
            upstreams = self._entry[b"UpstreamConfig"]
            local = [each for each in upstreams.get(b"Overrides") or () if each and not each.get(b"Peer")]
            return self._with({b"UpstreamConfig": upstreams | {b"Overrides": local}})
        if self.is_understood or self.kind != SERVICE_INTENTIONS:
            return request
        all_restricted = unknown_fields(ServiceIntentionsConfigEntry, self._entry | {b"Sources": None})
        denied = {b"Action": b"deny", b"Permissions": None}
        sources = [
            source | denied if all_restricted or unknown_fields(SourceIntention, source) else source
            for source in self._entry.get(b"Sources") or ()
            if source and not source.get(b"Peer")
        ]
        return self._with({b"Sources": sources})

    def _with(self, changes: dict[bytes, Any]) -> ConfigEntryRequest:
        return build(ConfigEntryRequest, close_request(self.kind, self._op, self._entry | changes))

    def record(self, changes: dict[bytes, Any]) -> OpaqueRecord:
        """The whole entry, for snapshots."""
        what = f"fields {', '.join(self._unknown)}" if self._unknown else f"config entries of kind {shown(self.kind)}"
        return OpaqueRecord(CommandType.CONFIG_ENTRY, pack(close_request(self.kind, "", self._entry | changes)), what)

    def keep(self, txn: Txn) -> None:
        """After the known part was applied: keep the whole beside it, if it was written."""
        row = txn.tables.config_entries.get(self.key)
        if not self.is_understood and row is not None and row.modify_index == txn.index:
            self._put(txn, {b"CreateIndex": row.create_index})

    def apply(self, txn: Txn) -> bool:
        """Write or delete an entry of an unknown kind. False if a comparison failed. Raises NotApplied."""
        if self._op not in OPERATIONS:
            raise NotApplied(f"config entry operation {shown(self._op)}")
        stored = txn.tables.opaque.get(self.key)
        old = open_request(unpack(stored.body))[2] if stored else {}
        if self._op.endswith("-cas") and old.get(b"ModifyIndex", 0) != self._entry.get(b"ModifyIndex", 0):
            return False
        if self._op.startswith("upsert"):
            status = {b"Status": old[b"Status"]} if b"Status" in old and "status" not in self._op else {}
            self._put(txn, {b"CreateIndex": old.get(b"CreateIndex", txn.index), **status})
        elif stored:
            txn.delete(txn.tables.opaque, self.key)
            txn.set_index(CONFIG_ENTRIES)
        return True

    def _put(self, txn: Txn, changes: dict[bytes, Any]) -> None:
        txn.put(txn.tables.opaque, self.key, self.record(changes | {b"ModifyIndex": txn.index}))
        txn.set_index(CONFIG_ENTRIES)
        txn.met_unknown = True
