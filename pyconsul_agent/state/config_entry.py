"""Reads and writes config entries, updates the gateway links, and keeps the graph of entries valid."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, cast

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import gateway, mixed_servers, virtual_ip
from pyconsul_agent.state.config_errors import combine_problems
from pyconsul_agent.state.connect_ca import TRUST_DOMAIN_INDEX
from pyconsul_agent.state.discovery_chain import (
    ChainEntries,
    CompileRequest,
    compile_chain,
    is_http_like,
    key,
    proxy_protocol,
)
from pyconsul_agent.state.schema import Tables, has_permissions, unserved_parts
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.system import VIRTUAL_IPS, feature_enabled_index
from pyconsul_agent.state.table import fold, join
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.config_entry import (
    IngressGatewayConfigEntry,
    MeshConfigEntry,
    ProxyConfigEntry,
    ServiceConfigEntry,
    TerminatingGatewayConfigEntry,
)
from pyconsul_agent.structs.config_kinds import (
    CONSUL_1_10_KINDS,
    EXPORTED_SERVICES,
    INGRESS_GATEWAY,
    JWT_PROVIDER,
    MESH,
    PROXY_DEFAULTS,
    PROXY_GLOBAL,
    SERVICE_DEFAULTS,
    SERVICE_INTENTIONS,
    SERVICE_RESOLVER,
    SERVICE_ROUTER,
    SERVICE_SPLITTER,
    TERMINATING_GATEWAY,
    WILDCARD,
    ConfigEntry,
    entry_kind,
    entry_name,
    related_services,
)
from pyconsul_agent.structs.config_routing import (
    ServiceResolverConfigEntry,
    ServiceRouterConfigEntry,
    ServiceSplitterConfigEntry,
)
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.structs.intention import ServiceIntentionsConfigEntry, jwt_providers
from pyconsul_agent.wire.go.gotypes import quote
lazy from pyconsul_agent.state import config_exports

CONFIG_ENTRIES = "config-entries"
GRAPH_KINDS = (SERVICE_ROUTER, SERVICE_SPLITTER, SERVICE_RESOLVER)
VALIDATION_DATACENTER = "dc1"
VALIDATION_TRUST_DOMAIN = "b6fc9da3-03d4-4b5a-9134-c045e9b20152.consul"
"""Placeholders for chains that are compiled only for validation. Both may appear in an error message."""

Overrides = Mapping[bytes, ConfigEntry | None]
"""A proposed change: entries by key, with None for a deletion."""


def entry_key(kind: str, name: str) -> bytes:
    """Return the table key of a config entry."""
    return join(fold(kind), fold(name))


# --- reads ------------------------------------------------------------------------------------------------------


def get(store: Store, watch: WatchSet, kind: str, name: str) -> tuple[int, ConfigEntry | None]:
    """Look up one entry. The index is that of the table, whether or not the entry exists."""
    watch.row(CONFIG_ENTRIES, entry_key(kind, name))
    return store.index(CONFIG_ENTRIES), store.tables.config_entries.get(entry_key(kind, name))


def by_kind(store: Store, watch: WatchSet, kind: str) -> tuple[int, list[ConfigEntry]]:
    """List the entries of a kind by name, or all entries by kind and name if `kind` is empty."""
    prefix = join(fold(kind), b"") if kind else b""
    watch.prefix(CONFIG_ENTRIES, prefix)
    return store.index(CONFIG_ENTRIES), store.tables.config_entries.scan(prefix)


def _entries_of_kind(tables: Tables, kind: str) -> list[ConfigEntry]:
    return tables.config_entries.scan(join(fold(kind), b""))


# --- writes -----------------------------------------------------------------------------------------------------


def put(txn: Txn, entry: ConfigEntry, *, with_status: bool = False) -> None:
    """Insert or replace an entry. The stored `Status` is kept unless `with_status` is set.

    Raises RPCError if the entry conflicts with other entries.
    """
    existing = txn.tables.config_entries.get(entry_key(entry_kind(entry), entry_name(entry)))
    create_index = existing.create_index if existing is not None else txn.index
    if isinstance(entry, ServiceIntentionsConfigEntry) and isinstance(existing, ServiceIntentionsConfigEntry):
        entry = _with_legacy_fields(entry, existing)
    entry = replace(entry, create_index=create_index, modify_index=txn.index)
    if not with_status:
        entry = with_status_of(entry, existing)
    _record_case_mismatch(txn, entry)
    _validate_graph(txn.tables, entry_kind(entry), entry_name(entry), _entry_to_validate(entry))
    virtual_ip.on_entry_written(txn, entry, existing)
    insert(txn, entry)
    txn.has_unknown_data |= bool(unserved_parts(entry))


def _record_case_mismatch(txn: Txn, entry: ConfigEntry) -> None:
    if mixed_servers.other_capitalization(txn.tables, entry):
        mixed_servers.store_differences(txn, mixed_servers.ENTRY_CASE_MISMATCH)


def to_log_form(entry: ConfigEntry) -> ConfigEntry:
    """Return the entry as a leader proposes it. Without `Protocol`, Consul 1.16 validates proxy-defaults as `tcp`."""
    if isinstance(entry, ProxyConfigEntry):
        return replace(entry, logged_protocol=proxy_protocol(entry) or None)
    return entry


def to_stored_form[EntryT: ConfigEntry](entry: EntryT) -> EntryT:
    """Return the entry without the fields that exist only in the log."""
    if isinstance(entry, ProxyConfigEntry) and entry.logged_protocol is not None:
        return replace(entry, logged_protocol=None)
    return entry


def _entry_to_validate(entry: ConfigEntry) -> ConfigEntry:
    """Return the entry in the form to validate.

    compat: a Consul 1.16.4 leader logs an empty `Protocol`, and Consul servers use that value instead of `Config`.
    """
    if isinstance(entry, ProxyConfigEntry) and entry.logged_protocol is not None:
        return replace(entry, config={"protocol": entry.logged_protocol})
    return entry


def with_status_of[EntryT: ConfigEntry](entry: EntryT, other: ConfigEntry | None) -> EntryT:
    """Return the entry with the `Status` of `other`, or an empty one. Kinds without a status are unchanged."""
    if not hasattr(entry, "status"):
        return entry
    source: Any = other or type(entry)()
    return cast(EntryT, replace(cast(Any, entry), status=source.status))


def without_local_fields[EntryT: ConfigEntry](entry: EntryT) -> EntryT:
    """Return the entry without its datacenter-local fields: indexes, hash and status."""
    return with_status_of(replace(to_stored_form(entry), create_index=0, modify_index=0, hash=0), None)


def insert(txn: Txn, entry: ConfigEntry) -> None:
    """Insert an entry without validating it, and update the gateway links."""
    row_key = entry_key(entry_kind(entry), entry_name(entry))
    existing = txn.tables.config_entries.get(row_key)
    if isinstance(entry, IngressGatewayConfigEntry):
        if not isinstance(existing, IngressGatewayConfigEntry) or existing.listeners != entry.listeners:
            gateway.link_gateway(txn, entry.name, INGRESS_GATEWAY, gateway.ingress_links(entry))
    elif isinstance(entry, TerminatingGatewayConfigEntry) and (
        not isinstance(existing, TerminatingGatewayConfigEntry) or existing.services != entry.services
    ):
        gateway.link_gateway(txn, entry.name, TERMINATING_GATEWAY, gateway.terminating_links(entry))
    txn.put(txn.tables.config_entries, row_key, to_stored_form(entry))
    txn.raise_index(CONFIG_ENTRIES)
    if has_destination(entry):
        gateway.on_destination_changed(txn, entry_name(entry))
    elif has_destination(existing):  # compat: an explicitly listed link keeps its `ServiceKind`
        gateway.update_wildcard_links(txn, entry_name(entry))


def has_destination(entry: ConfigEntry | None) -> bool:
    """Return whether this is a service-defaults entry with addresses outside the catalog."""
    return isinstance(entry, ServiceConfigEntry) and entry.destination is not None


def compare_and_set(txn: Txn, expected_index: int, entry: ConfigEntry, *, with_status: bool = False) -> bool:
    """Store the entry if the current ModifyIndex is `expected_index` (0: no entry). Return whether it was stored."""
    existing = txn.tables.config_entries.get(entry_key(entry_kind(entry), entry_name(entry)))
    if (existing.modify_index if existing is not None else 0) != expected_index:
        return False
    put(txn, entry, with_status=with_status)
    return True


def compare_and_delete(txn: Txn, expected_index: int, kind: str, name: str) -> bool:
    """Delete the entry if its ModifyIndex is `expected_index`. Return whether it was deleted."""
    existing = txn.tables.config_entries.get(entry_key(kind, name))
    if existing is None or existing.modify_index != expected_index:
        return False
    delete(txn, kind, name)
    return True


def delete(txn: Txn, kind: str, name: str) -> None:
    """Delete an entry, if it exists. Raises RPCError if other entries depend on it."""
    row_key = entry_key(kind, name)
    if (existing := txn.tables.config_entries.get(row_key)) is None:
        return
    if kind in (INGRESS_GATEWAY, TERMINATING_GATEWAY):
        gateway.unlink_gateway(txn, name, kind)
    _record_case_mismatch(txn, existing)
    _validate_graph(txn.tables, kind, name, None)
    txn.delete(txn.tables.config_entries, row_key)
    txn.set_index(CONFIG_ENTRIES)
    if has_destination(existing):
        gateway.on_destination_changed(txn, name)
    if virtual_ip.entry_has_address(kind, name):
        virtual_ip.release(txn, name)


def _with_legacy_fields(
    entry: ServiceIntentionsConfigEntry, previous: ServiceIntentionsConfigEntry
) -> ServiceIntentionsConfigEntry:
    """Return the entry with the legacy IDs and creation times of its previous version preserved."""
    by_name = {(source.peer, source.name): source for source in previous.sources or ()}
    sources_by_id = {source.legacy_id: source for source in previous.sources or () if source.legacy_id}
    sources = []
    for position, source in enumerate(entry.sources or ()):
        if source.legacy_id:
            same_name_source = by_name.get((source.peer, source.name))
            if same_name_source is not None and not same_name_source.legacy_id:
                raise RPCError(f"Sources[{position}].LegacyID: cannot set this field")
            if same_name_source is not None and same_name_source.legacy_id != source.legacy_id:
                raise RPCError(f"Sources[{position}].LegacyID: cannot set this field to a different value")
            same_id_source = sources_by_id.get(source.legacy_id)
            if same_id_source is not None and same_id_source.legacy_create_time is not None:
                time = same_id_source.legacy_create_time
                source = replace(source, legacy_create_time=None if time.is_zero else time)
        sources.append(source)
    return replace(entry, sources=tuple(sources)) if entry.sources is not None else entry


# --- the graph --------------------------------------------------------------------------------------------------


def _validate_graph(tables: Tables, kind: str, name: str, entry: ConfigEntry | None) -> None:
    """Reject a change that would break a chain, a gateway or an intention. `entry` is None for a deletion."""
    if kind == INGRESS_GATEWAY:
        _reject_name_clash(tables, kind, name, TERMINATING_GATEWAY)
    elif kind == TERMINATING_GATEWAY:
        _reject_name_clash(tables, kind, name, INGRESS_GATEWAY)
    _check_references(tables, kind, name, entry)
    if kind == EXPORTED_SERVICES and entry is not None:
        for service in _exported_services(tables, entry):
            _check_exportable(service, chain_entries(tables, service)[0])
    if kind == MESH or kind not in CONSUL_1_10_KINDS or (kind == PROXY_DEFAULTS and name != PROXY_GLOBAL):
        return
    if kind in (SERVICE_INTENTIONS, INGRESS_GATEWAY) and entry is None:
        return
    affected_entries = _AffectedEntries(tables, kind, name, entry)
    overrides: Overrides = {entry_key(kind, name): entry}
    protocols = {}
    start_node_types = {}
    # This selects the name format in errors. If virtual IPs are enabled, all servers are newer than 1.10.
    with_partitions = bool(feature_enabled_index(tables, VIRTUAL_IPS))
    exported_names = _exported_services(
        tables, tables.config_entries.get(entry_key(EXPORTED_SERVICES, "default")), overrides
    )
    for service in sorted(affected_entries.chains.values()):
        entries = chain_entries(tables, service, overrides)[0]
        chain = compile_chain(
            CompileRequest(service, VALIDATION_DATACENTER, VALIDATION_TRUST_DOMAIN, with_partitions=with_partitions),
            entries,
        )
        if service in exported_names:
            _check_exportable(service, entries)
            _check_same_targets(tables, service, entries)
        protocols[key(service)] = chain.protocol
        start_node_types[key(service)] = (chain.nodes or {})[chain.start_node].type
    for ingress in affected_entries.ingresses:
        _check_ingress(ingress, protocols, start_node_types, strict=kind == INGRESS_GATEWAY)
    for intentions in affected_entries.intentions:
        _check_intentions(intentions, protocols)


def _check_references(tables: Tables, kind: str, name: str, entry: ConfigEntry | None) -> None:
    """Raise RPCError if a referenced JWT provider would be missing, or the mesh forbids permissive mutual TLS."""
    table = tables.config_entries
    if isinstance(entry, ServiceIntentionsConfigEntry) and (provider_names := jwt_providers(entry)):
        if missing_providers := sorted(
            provider_names - {entry_name(provider) for provider in _entries_of_kind(tables, JWT_PROVIDER)}
        ):
            raise combine_problems(
                [
                    f"Referenced JWT Provider does not exist. Provider Name: {provider_name}"
                    for provider_name in missing_providers
                ]
            )
    elif kind == JWT_PROVIDER and entry is None:
        provider = entry_name(table.rows[entry_key(kind, name)])
        for intentions in _entries_of_kind(tables, SERVICE_INTENTIONS):
            if isinstance(intentions, ServiceIntentionsConfigEntry) and provider in jwt_providers(intentions):
                raise RPCError(
                    "cannot delete jwt provider config entry referenced by an intention. "
                    f"Provider name: {provider}, intention name: {intentions.name}"
                )
    elif is_permissive(entry) and not is_permissive(table.get(entry_key(kind, name))):
        mesh_entry = table.get(entry_key(MESH, MESH))
        if not (isinstance(mesh_entry, MeshConfigEntry) and mesh_entry.allow_enabling_permissive_mutual_tls):
            raise RPCError(
                "cannot set MutualTLSMode=permissive because "
                "AllowEnablingPermissiveMutualTLS=false in the mesh config entry"
            )


def is_permissive(entry: ConfigEntry | None) -> bool:
    """Return whether this defaults entry allows connections without mutual TLS."""
    return isinstance(entry, ServiceConfigEntry | ProxyConfigEntry) and entry.mutual_tls_mode == "permissive"


def _exported_services(tables: Tables, exports: ConfigEntry | None, overrides: Overrides | None = None) -> list[str]:
    if exports is None:
        return []
    return config_exports.exported_services(tables, exports, overrides or {})


def _check_exportable(service: str, entries: ChainEntries) -> None:
    config_exports.check_chain_is_local(service, entries)


def _check_same_targets(tables: Tables, service: str, entries: ChainEntries) -> None:
    request = CompileRequest(service, VALIDATION_DATACENTER, VALIDATION_TRUST_DOMAIN, with_partitions=True)
    config_exports.check_targets(
        compile_chain(request, chain_entries(tables, service)[0]), compile_chain(request, entries)
    )


def _reject_name_clash(tables: Tables, kind: str, name: str, other_kind: str) -> None:
    if tables.config_entries.get(entry_key(other_kind, name)) is not None:
        raise RPCError(
            f"cannot create a {quote(kind)} config entry with name {quote(name)}, "
            f"a {quote(other_kind)} config entry with that name already exists"
        )


class _AffectedEntries:
    """The entries that a change might break: discovery chains by lowercase name, ingress gateways and intentions."""

    def __init__(self, tables: Tables, kind: str, name: str, entry: ConfigEntry | None) -> None:
        self.chains: dict[str, str] = {}
        self.ingresses: list[IngressGatewayConfigEntry] = []
        self.intentions: list[ServiceIntentionsConfigEntry] = []
        if kind == PROXY_DEFAULTS:
            for graph_kind in GRAPH_KINDS:
                self._add_entries(_entries_of_kind(tables, graph_kind))
            self._add_entries(_entries_of_kind(tables, INGRESS_GATEWAY))
            self._add_entries(_entries_of_kind(tables, SERVICE_INTENTIONS))
        elif kind in (SERVICE_INTENTIONS, INGRESS_GATEWAY):
            self._add_entries([entry] if entry is not None else [])
        else:
            self._add_entries(_breakable_intentions(tables))
            self._add_chain(name)
            self._add_entries(tables.config_entries.lookup("link", fold(name)))
        for ingress in self.ingresses:
            for service in related_services(ingress):
                self._add_chain(service)
        for intentions in self.intentions:
            self._add_chain(intentions.name)

    def _add_chain(self, service: str) -> None:
        self.chains.setdefault(key(service), service)

    def _add_entries(self, entries: Iterable[ConfigEntry]) -> None:
        for entry in entries:
            if isinstance(entry, IngressGatewayConfigEntry):
                self.ingresses.append(entry)
            elif isinstance(entry, ServiceIntentionsConfigEntry):
                self.intentions.append(entry)
            else:
                self._add_chain(entry_name(entry))


def _breakable_intentions(tables: Tables) -> list[ConfigEntry]:
    """Return the intentions that have L7 permissions, or whose service has a router, a splitter or a resolver.

    compat: Consul compiles the chains of all intentions for each write. The others cannot fail: they have the default
    chain, and accept any protocol.
    """
    table = tables.config_entries
    names = {fold(entry_name(entry)) for entry in table.iter_lookup("layer7", b"")}
    for graph_kind in GRAPH_KINDS:
        rarer, other = sorted((join(fold(kind), b"") for kind in (graph_kind, SERVICE_INTENTIONS)), key=table.count)
        candidates = (row_key.removeprefix(rarer) for row_key in table.keys(rarer))
        names.update(name for name in candidates if other + name in table.rows)
    return [table.rows[join(fold(SERVICE_INTENTIONS), name)] for name in sorted(names)]


def _check_ingress(
    ingress: IngressGatewayConfigEntry,
    protocols: Mapping[str, str],
    start_node_types: Mapping[str, str],
    *,
    strict: bool,
) -> None:
    for listener in ingress.listeners or ():
        for service in listener.services or ():
            if service.name == WILDCARD:
                continue
            protocol = protocols.get(key(service.name), "")
            if protocol == listener.protocol:
                continue
            # A TCP listener may serve a service of any protocol, unless its requests are routed or split.
            if strict or listener.protocol != "tcp" or start_node_types.get(key(service.name)) != "resolver":
                raise RPCError(
                    f"service {quote(service.name)} has protocol {quote(protocol)}, "
                    f"which does not match defined listener protocol {quote(listener.protocol)}"
                )


def _check_intentions(intentions: ServiceIntentionsConfigEntry, protocols: Mapping[str, str]) -> None:
    if intentions.name == WILDCARD or not has_permissions(intentions):
        return
    protocol = protocols.get(key(intentions.name), "")
    if not is_http_like(protocol):
        raise RPCError(
            f"service {quote(intentions.name)} has protocol {quote(protocol)}, "
            "which is incompatible with L7 intentions permissions"
        )


# --- chains -----------------------------------------------------------------------------------------------------


class _ProposedEntryReader:
    """Reads entries as they would be after a proposed change."""

    def __init__(self, tables: Tables, overrides: Overrides) -> None:
        self._table = tables.config_entries
        self._overrides = overrides

    def get[EntryT: ConfigEntry](self, kind: str, name: str, entry_type: type[EntryT]) -> EntryT | None:
        row_key = entry_key(kind, name)
        entry = self._overrides[row_key] if row_key in self._overrides else self._table.get(row_key)
        return entry if isinstance(entry, entry_type) else None


def chain_entries(tables: Tables, service: str, overrides: Overrides | None = None) -> tuple[ChainEntries, set[bytes]]:
    """Return all entries that a service's chain may use, and the keys that were looked up."""
    reader = _ProposedEntryReader(tables, overrides or {})
    entries = ChainEntries()
    read_keys: set[bytes] = set()

    def read(kind: str, name: str, entry_type: type[Any]) -> Any:
        read_keys.add(entry_key(kind, name))
        return reader.get(kind, name, entry_type)

    names = {key(service): service}
    router = read(SERVICE_ROUTER, service, ServiceRouterConfigEntry)
    pending_names = {key(service): service}
    if router is not None:
        entries.routers[key(service)] = router
        pending_names = {key(name): name for name in related_services(router)}
    resolvers: dict[str, str] = {}
    _read_transitively(
        pending_names,
        resolvers,
        lambda name: read(SERVICE_SPLITTER, name, ServiceSplitterConfigEntry),
        entries.splitters,
    )
    names |= resolvers
    resolver_names: dict[str, str] = {}
    _read_transitively(
        resolvers,
        resolver_names,
        lambda name: read(SERVICE_RESOLVER, name, ServiceResolverConfigEntry),
        entries.resolvers,
    )
    names |= resolver_names
    for folded_name, name in sorted(names.items()):
        defaults = read(SERVICE_DEFAULTS, name, ServiceConfigEntry)
        if defaults is not None:
            entries.services[folded_name] = defaults
    entries.proxy = cast(ProxyConfigEntry | None, read(PROXY_DEFAULTS, PROXY_GLOBAL, ProxyConfigEntry))
    return entries, read_keys


def _read_transitively(
    pending_names: dict[str, str], visited: dict[str, str], read: Any, entries: dict[str, Any]
) -> None:
    """Read the entries of the services in `pending_names`, and transitively of all services that they refer to."""
    stack = sorted(pending_names.items())
    while stack:
        folded_name, name = stack.pop()
        if folded_name in visited:
            continue
        visited[folded_name] = name
        entry = read(name)
        if entry is not None:
            entries[folded_name] = entry
            stack += [(key(related_name), related_name) for related_name in sorted(related_services(entry))]


def discovery_chain(store: Store, watch: WatchSet, request: CompileRequest) -> tuple[int, CompiledDiscoveryChain]:
    """Compile the discovery chain of a service. Raises RPCError."""
    entries, read_keys = chain_entries(store.tables, request.service)
    for row_key in read_keys:
        watch.row(CONFIG_ENTRIES, row_key)
    chain = compile_chain(request, entries)
    index = store.index(CONFIG_ENTRIES, TRUST_DOMAIN_INDEX)
    if not request.with_partitions:
        return index, chain
    ip_index, row = virtual_ip.get(store, watch, request.service)
    if row is not None:
        address = virtual_ip.address_of(store.tables, request.service)
        chain = replace(chain, auto_virtual_ips=(address,), manual_virtual_ips=row.manual_ips or ())
    return max(index, ip_index), chain


def service_protocol(tables: Tables, service: str) -> str:
    """Return a service's protocol, based only on its service-defaults and the proxy-defaults."""
    reader = _ProposedEntryReader(tables, {})
    entries = ChainEntries(proxy=reader.get(PROXY_DEFAULTS, PROXY_GLOBAL, ProxyConfigEntry))
    defaults = reader.get(SERVICE_DEFAULTS, service, ServiceConfigEntry)
    if defaults is not None:
        entries.services[key(service)] = defaults
    return compile_chain(CompileRequest(service, VALIDATION_DATACENTER, VALIDATION_TRUST_DOMAIN), entries).protocol
