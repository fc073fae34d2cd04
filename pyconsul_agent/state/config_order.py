"""Orders the writes that turn one set of config entries into another, so that each passes validation.

Each write is validated against the stored entries. Entries that changed together, such as a protocol and the gateway
that names it, may have no valid order. The dependent entries are then removed first and rewritten at the end. The order
is tested on a scratch copy, so nothing is removed for a plan that would fail.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs import config_kinds as kinds
from pyconsul_agent.structs.base import is_identical
from pyconsul_agent.structs.config_entry import MeshConfigEntry
from pyconsul_agent.structs.config_kinds import ConfigEntry, entry_kind, entry_name, related_services
from pyconsul_agent.structs.config_routing import ServiceResolverConfigEntry
from pyconsul_agent.structs.intention import ServiceIntentionsConfigEntry, SourceIntention
from pyconsul_agent.structs.slices import Steps, map_in_slices

UPSERT, DELETE = "upsert", "delete"
Write = tuple[str, ConfigEntry]
Entries = dict[bytes, ConfigEntry]
"""Entries by table key, in the form that `config_entry.without_local_fields` returns."""
DEPENDENT_KINDS = (kinds.INGRESS_GATEWAY, kinds.SERVICE_ROUTER, kinds.SERVICE_SPLITTER, kinds.SERVICE_RESOLVER)


def entries_by_key(entries: Iterable[ConfigEntry]) -> Entries:
    """Return the entries by key, in a form that can be compared across datacenters."""
    return {
        config_entry.entry_key(entry_kind(entry), entry_name(entry)): config_entry.without_local_fields(entry)
        for entry in entries
    }


def differences(local: Entries, remote: Entries) -> list[Write]:
    """Return the writes that make `local` equal to `remote`, in no particular order."""
    upserts = [(UPSERT, entry) for key, entry in remote.items() if not is_identical(local.get(key), entry)]
    return upserts + [(DELETE, entry) for key, entry in local.items() if key not in remote]


def plan_indirect_writes(local: Entries, remote: Entries) -> Steps[list[Write]]:
    """Plan writes from `local` to `remote` when the differences have no valid order. Raises RPCError if that fails."""
    names = _affected_names(differences(local, remote), [*local.values(), *remote.values()])
    affected_entries = [entry for entry in local.values() if entry_name(entry) in names]
    scratch_store = _ScratchStore()
    yield from map_in_slices(list(local.values()), scratch_store.insert)
    yield from scratch_store.write_all([write for entry in affected_entries for write in _removal_writes(entry)])
    if any(map(config_entry.is_permissive, (entry for _, entry in differences(local, remote)))):
        mesh_entry = local.get(config_entry.entry_key(kinds.MESH, kinds.MESH))
        mesh_entry = mesh_entry if isinstance(mesh_entry, MeshConfigEntry) else MeshConfigEntry()
        yield from scratch_store.write_all([(UPSERT, replace(mesh_entry, allow_enabling_permissive_mutual_tls=True))])
    # Write the defaults first, since they constrain the other entries. Then write the subsets, to which resolvers may
    # refer in a cycle.
    defaults = (kinds.SERVICE_DEFAULTS, kinds.PROXY_DEFAULTS)
    yield from scratch_store.write_all(
        [write for write in scratch_store.missing(remote) if entry_kind(write[1]) in defaults]
    )
    resolvers = [write for op, write in scratch_store.missing(remote) if op == UPSERT]
    yield from scratch_store.write_all([write for resolver in resolvers for write in _resolver_unlink_writes(resolver)])
    yield from scratch_store.write_all(scratch_store.missing(remote))
    return scratch_store.written


def _affected_names(writes: list[Write], entries: list[ConfigEntry]) -> set[str]:
    """Return the names of the entries that the writes can affect."""
    if any(entry_kind(entry) == kinds.PROXY_DEFAULTS for _, entry in writes):
        return set(map(entry_name, entries))
    names = {entry_name(entry) for _, entry in writes}
    groups = [related_names | {entry_name(entry)} for entry in entries if (related_names := related_services(entry))]
    while linked_groups := [group for group in groups if group & names and group - names]:
        names.update(*linked_groups)
    return names


def _removal_writes(entry: ConfigEntry) -> list[Write]:
    """Return the writes that temporarily remove an entry. Intentions stay, with their L7 sources set to deny."""
    if isinstance(entry, ServiceIntentionsConfigEntry):
        return [(UPSERT, replace(entry, sources=tuple(map(_without_permissions, entry.sources or ()))))]
    return _resolver_unlink_writes(entry) + [(DELETE, entry)] * (entry_kind(entry) in DEPENDENT_KINDS)


def _without_permissions(source: SourceIntention) -> SourceIntention:
    return replace(source, action="deny", permissions=None) if source.permissions else source


def _resolver_unlink_writes(entry: ConfigEntry) -> list[Write]:
    if isinstance(entry, ServiceResolverConfigEntry) and (entry.failover or entry.redirect):
        return [(UPSERT, replace(entry, failover=None, redirect=None))]
    return []


class _ScratchStore:
    """A scratch state that contains only config entries and records the writes that it has accepted."""

    def __init__(self) -> None:
        self._store = Store()
        self.written: list[Write] = []

    def insert(self, entry: ConfigEntry) -> None:
        with self._store.begin(1) as txn:
            config_entry.insert(txn, entry)

    def missing(self, remote: Entries) -> list[Write]:
        return differences(entries_by_key(self._store.tables.config_entries.scan()), remote)

    def write_all(self, writes: list[Write]) -> Steps[None]:
        """Apply the writes, each as soon as it is valid. Raises RPCError if one never is."""
        while writes:
            reasons = []
            for write in writes:
                reasons.append(self._write(*write))
                yield
            if all(reasons):
                raise RPCError(reasons[0])
            writes = [write for write, reason in zip(writes, reasons, strict=True) if reason]

    def _write(self, op: str, entry: ConfigEntry) -> str | None:
        """Apply one write. Return the reason if it is rejected, or None."""
        try:
            with self._store.begin(len(self.written) + 2) as txn:
                if op == DELETE:
                    config_entry.delete(txn, entry_kind(entry), entry_name(entry))
                else:
                    config_entry.put(txn, entry)
        except RPCError as error:
            return f"{op} of {entry_kind(entry)}/{entry_name(entry)}: {error}"
        self.written.append((op, entry))
        return None
