"""The state store, a server's replicated data: typed tables, an index for each, and transactions.

The store is synchronous and does no I/O. A transaction changes the tables in place and keeps an undo log. Since nothing
here awaits, readers never see a partial transaction. The other modules of this package define what each command does;
see docs/internals/raft.md#state-store-rules. Nothing here reads a clock: callers pass `now` in monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeVar

from pyconsul_agent.patterns import pattern
from pyconsul_agent.record import Record, field
from pyconsul_agent.state.changed_nodes import ChangedNodes
from pyconsul_agent.state.key_expiry import Expiry, KeyExpiries
from pyconsul_agent.state.recorder import Cleared, Recorder, Replaced
from pyconsul_agent.state.table import Table, fold, join
from pyconsul_agent.state.watch import IMPORTED, WATCHED_INDEXES, Changes, Touch, WatchRegistry
from pyconsul_agent.structs.base import Duration, seconds
from pyconsul_agent.structs.catalog import GatewayService, Node, NodeService
from pyconsul_agent.structs.config_kinds import ConfigEntry, related_services
from pyconsul_agent.structs.coordinate import Coordinate
from pyconsul_agent.structs.federation import FederationState
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.intention import Intention, ServiceIntentionsConfigEntry
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.operator import AutopilotConfig
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.slices import LARGE
from pyconsul_agent.structs.system import SystemMetadataEntry
from pyconsul_agent.structs.virtual_ip import FreeVirtualIP, ServiceVirtualIP

if TYPE_CHECKING:  # these modules are imported on first use
    from pyconsul_agent.structs.acl import ACLAuthMethod, ACLBindingRule, ACLPolicy, ACLRole, ACLToken
    from pyconsul_agent.structs.connect_ca import CAConfiguration, CAConsulProviderState, CARoot

RowT = TypeVar("RowT")

INDEX_TABLE = "index"
PEERING_INDEX = "peering"
LOCK_DELAY_MAX_S = 60.0
UUIDS_CACHED = 1024
SINGLETON = b""
"""The key of the row in a single-row table."""

_UUID = pattern(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


class ServiceRow(Record):
    """An instance of a service on a node."""

    node: str
    service: NodeService


class Tombstone(Record):
    """The record of a deleted key or key prefix."""

    key: bytes
    index: int
    """The Raft index of the deletion. Until the tombstone is reaped, it keeps key listing indexes from decreasing."""


class OpaqueRecord(Record):
    """A snapshot record that is stored undecoded: type byte and msgpack value."""

    kind: int
    body: bytes
    what: str
    """The name under which operators see this row reported as unused. Empty for peerings, which are served."""
    aliases: tuple[bytes, ...] = ()
    """Additional keys by which commands can find the row."""


@lru_cache(maxsize=UUIDS_CACHED)  # one write with a lock needs its session's key up to three times
def uuid_key(text: str) -> bytes:
    """Convert a UUID to a key. Raises ValueError with Consul's messages, such as "UUID must be 36 characters"."""
    if _UUID.fullmatch(text):  # fast path: the code below takes four times as long
        return bytes.fromhex(text.replace("-", ""))
    if len(text.encode("utf-8", "surrogateescape")) != 36:
        raise ValueError("UUID must be 36 characters")
    hyphens = text.count("-")
    if hyphens > 4:
        raise ValueError(f'UUID should have maximum of 4 "-"; got {hyphens}')
    digits = text.replace("-", "")
    if len(digits) % 2:
        raise ValueError("Input (without hyphens) must be even length")
    for character in digits:
        if character not in "0123456789abcdefABCDEF":
            raise ValueError(f"Invalid UUID: encoding/hex: invalid byte: U+{ord(character):04X} '{character}'")
    return bytes.fromhex(digits)


def row_id(text: str) -> bytes:
    """Convert a UUID to a key without raising. Any other text is used as the key directly."""
    try:
        return uuid_key(text)
    except ValueError:
        return text.encode("utf-8", "surrogateescape")


def session_check_keys(session: Session) -> list[bytes]:
    """Return the table keys of the checks that a session depends on."""
    return [check_key(session.node, check) for check in dict.fromkeys(session_checks(session))]


def session_checks(session: Session) -> list[str]:
    """Return a session's check IDs: the legacy list, then node checks, then service checks."""
    ids = list(session.checks or ())
    ids += list(session.node_checks or ())
    ids += [check.id for check in session.service_checks or ()]
    return ids


def service_key(node: str, service_id: str) -> bytes:
    """Return a key in the services table."""
    return join(fold(node), fold(service_id))


def check_key(node: str, check_id: str) -> bytes:
    """Return a key in the checks table."""
    return join(fold(node), fold(check_id))


def node_prefix(node: str) -> bytes:
    """Return the key prefix of a node's services, checks and coordinates."""
    return fold(node) + b"\0"


def peer_key(peer: str, *names: str) -> bytes:
    """Return a primary or secondary key in a table of imported rows."""
    return join(fold(peer), *map(fold, names))


def peer_index(peer: str, name: str) -> str:
    """Return the name of a peer's entry in the index table."""
    return f"peer.{peer.lower()}:{name}"


def service_index(name: str) -> str:
    """Return the name of a service's entry in the index table."""
    return f"service.{name}"


def kind_index(kind: str) -> str:
    """Return the name of a service kind's entry in the index table."""
    return f"service_kind.{kind or 'typical'}"


def connect_names(row: ServiceRow) -> tuple[bytes, ...]:
    """Return the folded name of the service that this instance serves in the mesh, if any."""
    if row.service.kind == "connect-proxy":
        return (fold(row.service.proxy.destination_service_name),)
    return (fold(row.service.service),) if row.service.connect.native else ()


class MeshLink(Record):
    """A link from a service or ingress gateway to its upstream. `instances` are the proxies that declare it."""

    upstream: str
    downstream: str
    instances: frozenset[bytes]
    create_index: int
    modify_index: int


def raw(text: str) -> bytes:
    """Encode text as a case-sensitive key."""
    return text.encode("utf-8", "surrogateescape")


def linked_services(entry: ConfigEntry) -> list[bytes]:
    """Return the folded names of the services that a config entry refers to."""
    return [fold(name) for name in sorted(related_services(entry))]


def unserved_parts(entry: ConfigEntry) -> list[bytes]:
    """Return the lines that a config entry contributes to `Divergence`."""
    from pyconsul_agent.structs.config_effect import unserved

    return [raw(line) for line in unserved(entry)]


def legacy_intention_ids(entry: ConfigEntry) -> list[bytes]:
    """Return the legacy IDs of the intentions in a config entry."""
    if not isinstance(entry, ServiceIntentionsConfigEntry):
        return []
    return sorted({row_id(source.legacy_id) for source in entry.sources or () if source.legacy_id})


def intention_names(row: Intention) -> bytes:
    """Return an intention's unique key: the namespace and name of its source and destination."""
    return join(fold(row.source_ns), fold(row.source_name), fold(row.destination_ns), fold(row.destination_name))


def is_template(query: PreparedQuery) -> bool:
    """Return whether a prepared query is a template."""
    return query.template.type != ""


class Tables:
    """All tables in the state store. Their names match their entries in the index table.

    Names in keys are folded to lower case unless a table says otherwise, and the parts of a key are joined by NUL.
    """

    def __init__(self) -> None:
        self.index: Table[int] = Table(INDEX_TABLE)
        """The Raft index of the last change to each table, or to a part of one such as `service.web`.

        Blocking queries get their index from this table. `state.dropped_data` also stores its records here.
        """
        self.nodes: Table[Node] = Table("nodes", {"id": lambda row: (fold(row.id),) if row.id else ()})
        """The catalog's nodes, keyed by node name."""
        self.services: Table[ServiceRow] = Table(
            "services",
            {
                "name": lambda row: (fold(row.service.service),),
                "kind": lambda row: (row.service.kind.encode("utf-8", "surrogateescape"),),
                "connect": connect_names,
            },
        )
        """Service instances, keyed by node and service ID (`service_key`).

        Deleting a node deletes its services, checks, coordinates and sessions.
        """
        self.checks: Table[HealthCheck] = Table(
            "checks",
            {
                "service": lambda row: (fold(row.service_name),) if row.service_name else (),
                "status": lambda row: (row.status.encode("utf-8", "surrogateescape"),),
                "node_service": lambda row: (service_key(row.node, row.service_id),),
                "session": lambda row: (fold(row.node),) if row.definition.session_name else (),
            },
        )
        """Health checks, keyed by node and check ID (`check_key`). `service_id` is empty for a node-level check."""
        self.imported_nodes: Table[Node] = Table(
            f"{IMPORTED}nodes", {"id": lambda row: (peer_key(row.peer_name, row.id),) if row.id else ()}
        )
        """Nodes imported from cluster peers.

        Keys and index keys are the same as in `nodes`, prefixed with the peer name. The next two tables follow the same
        rule.
        """
        self.imported_services: Table[ServiceRow] = Table(
            f"{IMPORTED}services",
            {
                "name": lambda row: (peer_key(row.service.peer_name, row.service.service),),
                "kind": lambda row: (peer_key(row.service.peer_name, row.service.kind),),
                "connect": lambda row: [join(fold(row.service.peer_name), name) for name in connect_names(row)],
            },
        )
        self.imported_checks: Table[HealthCheck] = Table(
            f"{IMPORTED}checks",
            {
                "service": lambda row: (peer_key(row.peer_name, row.service_name),) if row.service_name else (),
                "status": lambda row: (peer_key(row.peer_name, row.status),),
                "node_service": lambda row: (peer_key(row.peer_name, row.node, row.service_id),),
            },
        )
        self.kvs: Table[DirEntry] = Table("kvs", {"session": lambda row: (row_id(row.session),) if row.session else ()})
        """KV entries, keyed by the raw key bytes.

        `session` is the holder of the lock, or empty. A write that changes nothing keeps the row's `modify_index`.
        """
        self.tombstones: Table[Tombstone] = Table("tombstones")
        """Tombstones, keyed by the deleted key or prefix.

        A tombstone remains until it is reaped, even if the key is set again.
        """
        self.sessions: Table[Session] = Table(
            "sessions", {"node": lambda row: (fold(row.node),), "check": session_check_keys}
        )
        """Sessions, keyed by the `row_id` of their ID.

        Deleting a session releases or deletes its keys, unless `session.remove_row` is used.
        """
        self.coordinates: Table[Coordinate] = Table("coordinates")
        """Network coordinates, keyed by node and segment."""
        self.prepared_queries: Table[PreparedQuery] = Table(
            "prepared-queries",
            {
                "name": lambda row: (fold(row.name),) if row.name and not is_template(row) else (),
                "any_name": lambda row: (fold(row.name),) if row.name else (),
                "template": lambda row: (fold(row.name),) if is_template(row) else (),
                "session": lambda row: (row_id(row.session),) if row.session else (),
            },
        )
        """Prepared queries, keyed by the `row_id` of their ID."""
        self.config_entries: Table[ConfigEntry] = Table(
            "config-entries", {"link": linked_services, "intention": legacy_intention_ids, "unserved": unserved_parts}
        )
        """Config entries, keyed by kind and name."""
        self.gateway_services: Table[GatewayService] = Table(
            "gateway-services", {"service": lambda row: (fold(row.service.name),)}
        )
        """Links from gateways to services, keyed by gateway, service and port.

        They are derived from config entries and registrations, and are not included in snapshots.
        """
        self.mesh_topology: Table[MeshLink] = Table(
            "mesh-topology", {"downstream": lambda row: (fold(row.downstream),)}
        )
        """Mesh topology links, keyed by upstream and downstream. They are derived, and not included in snapshots."""
        self.intentions: Table[Intention] = Table("connect-intentions", {"names": lambda row: (intention_names(row),)})
        """Legacy pre-1.9 intentions, keyed by the `row_id` of their ID. Newer intentions are config entries."""
        self.acl_tokens: Table[ACLToken] = Table(
            "acl-tokens",
            {
                "accessor": lambda row: (row_id(row.accessor_id),) if row.accessor_id else (),
                "auth_method": lambda row: (fold(row.auth_method),) if row.auth_method else (),
                "ending": lambda row: (b"",) if row.expiration_time is not None else (),
                "old": lambda row: () if row.accessor_id else (b"",),
            },
        )
        """ACL tokens, keyed by the raw secret bytes.

        Policies, roles and binding rules are keyed by the `row_id` of their ID, and auth methods by name.
        """
        self.acl_policies: Table[ACLPolicy] = Table("acl-policies", {"name": lambda row: (fold(row.name),)})
        self.acl_roles: Table[ACLRole] = Table("acl-roles", {"name": lambda row: (fold(row.name),)})
        self.acl_binding_rules: Table[ACLBindingRule] = Table(
            "acl-binding-rules", {"auth_method": lambda row: (fold(row.auth_method),)}
        )
        self.acl_auth_methods: Table[ACLAuthMethod] = Table("acl-auth-methods")
        self.ca_roots: Table[CARoot] = Table("connect-ca-roots")
        """CA roots, keyed by the raw bytes of their ID. `ca_provider` is keyed the same way."""
        self.ca_config: Table[CAConfiguration] = Table("connect-ca-config")
        """The CA configuration. Like `autopilot`, this table has at most one row, under `SINGLETON`."""
        self.ca_provider: Table[CAConsulProviderState] = Table("connect-ca-builtin")
        self.autopilot: Table[AutopilotConfig] = Table("autopilot-config")
        self.system_metadata: Table[SystemMetadataEntry] = Table("system-metadata")
        self.federation_states: Table[FederationState] = Table("federation-states")
        self.virtual_ips: Table[ServiceVirtualIP] = Table("service-virtual-ips")
        """Assigned virtual IPs, keyed by peer and service. The peer is empty for local services."""
        self.free_virtual_ips: Table[FreeVirtualIP] = Table("free-virtual-ips")
        """The virtual IP allocator's state, in at most two rows: the counter and the most recently released address."""
        self.opaque: Table[OpaqueRecord] = Table(
            "opaque", {"alias": lambda row: row.aliases, "what": lambda row: (raw(row.what),) if row.what else ()}
        )
        """Snapshot records that are stored undecoded."""

    def all(self) -> list[Table[Any]]:
        """Return all tables, starting with the index table."""
        return [value for value in vars(self).values() if isinstance(value, Table)]


class LockDelays:
    """The lock delays of keys whose session was invalidated. Local to this server, never replicated."""

    def __init__(self) -> None:
        self._until: dict[bytes, float] = {}
        """Key -> monotonic time at which its delay expires. Expired entries may remain, and have no effect."""
        self._sweep_at = _SWEEP_AT
        """The size at which expired entries are swept: twice what the last sweep left, and at least `_SWEEP_AT`."""

    def __len__(self) -> int:
        return len(self._until)

    def note(self, key: bytes, until: float, now: float) -> None:
        """Refuse locks on `key` until `until`. Expired entries are swept occasionally to keep the table small."""
        if len(self._until) >= self._sweep_at:
            self._until = {held: end for held, end in self._until.items() if end > now}
            self._sweep_at = max(_SWEEP_AT, 2 * len(self._until))
        self._until[key] = until

    def remaining_s(self, key: bytes, now: float) -> float:
        """Return the seconds until `key` may be locked, or 0."""
        until = self._until.get(key, 0.0)
        if until <= now:
            self._until.pop(key, None)
            return 0.0
        return until - now

    def clear(self) -> None:
        """Remove all delays, after the state was replaced."""
        self._until.clear()


_SWEEP_AT = 1024
_BULK_PART = 64
"""A bulk deletion rebuilds its table, which is worthwhile above 1/_BULK_PART of the rows."""


class Image(Record):
    """A frozen copy of all rows, cheap to take; may be written out by another thread."""

    rows: dict[str, dict[bytes, Any]] = field(default_factory=dict)
    """Table name -> key -> row. The dicts are copies; the rows are shared with the store, and immutable."""
    order: dict[str, list[bytes]] = field(default_factory=dict)
    """The sorted keys of each table. Sorting a large table again would block other threads for tens of milliseconds."""
    expiries: dict[bytes, Expiry] = field(default_factory=dict)

    @property
    def last_index(self) -> int:
        """The highest number in the index table."""
        return max(self.rows[INDEX_TABLE].values(), default=0)


class Store:
    """The current state and its watchers. A restore replaces `tables` as a whole."""

    hidden_services: frozenset[str] = frozenset()
    """The services that have instances hidden from a caller's view of the store.

    They still contribute to query indexes.
    """

    def __init__(self) -> None:
        self.tables = Tables()
        """The replicated tables.

        All other fields are local to this server. Once the store is in use, only a `Txn`, `commit_key` and `restore`
        change it.
        """
        self.expiries = KeyExpiries()
        """The key expiry timers, which are updated together with `tables`.

        They may differ between servers, so a command's effect on a table never depends on them.
        """
        self.watchers = WatchRegistry()
        self.changed_nodes = ChangedNodes()
        self.lock_delays = LockDelays()
        self.recorder: Recorder | None = None
        """Notified of every commit that wrote a row, before the watchers. It is not notified of restores."""
        self.on_commit: Callable[[int, Sequence[Replaced]], None] | None = None
        """Called with the index and the writes of each transaction. It is not called for restores."""
        self.generation = 0
        """The number of restores so far.

        A table or a position in `changed_nodes` obtained in another generation is out of date.
        """
        self.on_replaced: Callable[[], None] | None = None
        """Called when a restore replaces existing state, which excludes the restore at startup."""
        self.on_peerings_changed: Callable[[], None] = lambda: None
        """Called while each peering command is applied, and on each restore."""
        self.splits: dict[str, int] = {}
        """The first index of each divergence from Consul servers (`state.mixed_servers`) since the last restore."""
        self._open = False
        """True from `begin` until that transaction commits or aborts. The tables hold uncommitted rows only then."""

    def begin(self, index: int, now: float = 0.0) -> Txn:
        """Start the only open write transaction, at Raft index `index`. `now` is used for lock delays and expiries."""
        assert not self._open, "another transaction is already open"
        self._open = True
        return Txn(self, index, now)

    def commit_key(self, row: DirEntry) -> None:
        """Store a KV row and commit it, without a transaction. This cannot fail, so it needs no undo log."""
        assert not self._open, "another transaction is already open"
        old = self.tables.kvs.put(row.key, row)
        if self.recorder is not None:
            self.recorder.key_committed(old, row)
        self.tables.index.put(b"kvs", row.modify_index)
        self.watchers.notify(Changes(row.modify_index, {("kvs", row.key), (INDEX_TABLE, b"kvs")}))

    def index(self, *names: str) -> int:
        """Return the highest of these entries in the index table, or 0 if none exists."""
        return max(
            (self.tables.index.rows.get(name.encode("utf-8", "surrogateescape"), 0) for name in names), default=0
        )

    def snapshot(self) -> Image:
        """Return a shallow copy of all tables."""
        tables = self.tables.all()
        rows = {table.name: dict(table.rows) for table in tables}
        return Image(rows, {table.name: table.keys() for table in tables}, dict(self.expiries.rows))

    def frozen(self) -> Store:
        """Return a view of the current state that later commits do not affect, for reads that yield."""
        view = copy(self)
        view.tables = copy(self.tables)
        vars(view.tables).update({name: table.frozen() for name, table in vars(self.tables).items()})
        return view

    def restore(self, fresh: Store) -> None:
        """Replace the state with that of `fresh`, and wake all watchers."""
        assert not self._open
        if self.on_replaced is not None and self.tables.index.rows:
            self.on_replaced()
        self.tables = fresh.tables
        self.expiries = fresh.expiries
        self.lock_delays.clear()
        self.splits.clear()
        self.generation += 1
        self.watchers.wake_all()
        self.on_peerings_changed()

    def _closed(self) -> None:
        self._open = False


class Txn:
    """A write transaction. Finish it with `commit` or `abort`. As a context manager, it aborts on an exception."""

    __slots__ = (
        "_cleared",
        "_delays",
        "_expiries",
        "_touched",
        "_undo",
        "index",
        "met_unknown",
        "now",
        "of",
        "op",
        "splits",
        "store",
        "tables",
    )

    def __init__(self, store: Store, index: int, now: float) -> None:
        self.store = store
        self.tables = store.tables
        self.index = index
        """The raft index of the command: the `modify_index` of the rows that it changes."""
        self.now = now
        """This server's monotonic time. It differs between servers, so it must never reach a row."""
        self.op = self.of = ""
        """The command's operation and object kind. Used only for metrics."""
        self.met_unknown = False
        """Whether the command contained data that only a later version understands."""
        self.splits: tuple[str, ...] = ()
        """The ways in which Consul servers will diverge from pyconsul servers if this transaction commits."""
        self._undo: list[Replaced] = []
        """The undo log: every individual write in order, with the row that it replaced.

        Replaying it in reverse, together with `_cleared`, restores the tables to their state at `begin`.
        """
        self._touched: set[Touch] = set()
        """The (table, key) of every write.

        A bulk deletion records only its first key. The set is empty if and only if nothing was written.
        """
        self._cleared: list[Cleared] = []
        """Bulk deletions, each with the length of `_undo` at that point."""
        self._delays: list[tuple[bytes, float]] = []
        """The lock delays to start on commit, as (key, seconds) pairs. Each is at most `LOCK_DELAY_MAX_S`."""
        self._expiries: dict[bytes, Expiry | None] = {}
        """The timers that the commit starts or removes."""

    def __enter__(self) -> Txn:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is None:
            self.commit()
        else:
            self.abort()

    def put(self, table: Table[RowT], key: bytes, row: RowT) -> None:
        """Insert or replace a row."""
        self._undo.append((table, key, table.put(key, row)))
        self._touched.add((table.name, key))

    def delete(self, table: Table[Any], key: bytes) -> None:
        """Delete a row if it exists."""
        old = table.remove(key)
        if old is not None:
            self._undo.append((table, key, old))
            self._touched.add((table.name, key))

    def delete_prefix(self, table: Table[Any], prefix: bytes) -> None:
        """Delete all rows with `prefix` from a table without watched indexes."""
        assert table.name not in WATCHED_INDEXES
        if table.count(prefix) > max(LARGE, len(table) // _BULK_PART):
            keys, rows = table.remove_prefix(prefix)
            self._cleared.append((table, keys, rows, len(self._undo)))
            self._touched.add((table.name, keys[0]))
        else:
            for key in table.keys(prefix):
                self.delete(table, key)

    def replaced(self) -> list[Replaced]:
        """Return the writes so far, excluding bulk deletions."""
        return self._undo.copy()

    def set_index(self, name: str, value: int | None = None) -> None:
        """Set an entry of the index table, by default to this transaction's index."""
        key = name.encode("utf-8", "surrogateescape")
        self.put(self.tables.index, key, self.index if value is None else value)

    def raise_index(self, *names: str) -> None:
        """Raise entries of the index table to this transaction's index, unless they are already higher."""
        for name in names:
            if self.tables.index.rows.get(raw(name), 0) < self.index:
                self.set_index(name)

    def delete_index(self, name: str) -> None:
        """Remove an entry of the index table."""
        self.delete(self.tables.index, name.encode("utf-8", "surrogateescape"))

    def delay_lock(self, key: bytes, delay: Duration) -> None:
        """Start a lock delay for `key` when this transaction commits."""
        if delay > 0:
            self._delays.append((key, min(seconds(delay), LOCK_DELAY_MAX_S)))

    def expire(self, key: bytes, after: Duration) -> None:
        """Start an expiry timer for `key` when this transaction commits."""
        self._expiries[key] = Expiry(after, after, self.index)

    def cancel_expiry(self, key: bytes) -> None:
        """Cancel the expiry timer for `key` when this transaction commits."""
        if key in self.store.expiries.rows:
            self._expiries[key] = None

    def commit(self) -> Changes:
        """Commit the transaction and wake the watchers."""
        for key, delay_s in self._delays:
            self.store.lock_delays.note(key, self.now + delay_s, self.now)
        self.store._closed()
        if self._touched:
            self.store.changed_nodes.note(self._touched)
            if self.store.on_commit is not None:
                self.store.on_commit(self.index, self._undo)
            if self.store.recorder is not None:
                self.store.recorder.committed(self.index, self._undo, self._cleared)
        if self._expiries:  # after the recorder, which reads the timers of the replaced versions
            self.store.expiries.update(self._expiries, self.now)
        if not self._touched:
            return Changes(self.index, self._touched)
        if self.store.watchers:
            self._touch_indexes()
        cleared = [(table.name, keys) for table, keys, _, _ in self._cleared] if self._cleared else ()
        changes = Changes(self.index, self._touched, cleared)
        self.store.watchers.notify(changes)
        return changes

    def _touch_indexes(self) -> None:
        """Mark the old and new secondary index keys of the changed rows as touched."""
        for table, key, old in self._undo:
            for index in WATCHED_INDEXES.get(table.name, ()):
                for row in (old, table.get(key)):
                    if row is not None:
                        self._touched.update((f"{table.name}.{index}", at) for at in table.keys_of(index, row))

    def abort(self) -> None:
        """Roll back and close the transaction without waking any watcher."""
        self.undo()
        self.store._closed()

    def undo(self) -> None:
        """Roll back all writes so far, keeping the transaction open."""
        for table, keys, rows, at in reversed(self._cleared):
            self._undo_to(at)
            table.put_all(keys, rows)
        self._undo_to(0)
        self._touched, self._cleared, self._delays, self.splits = set(), [], [], ()
        self._expiries = {}

    def _undo_to(self, length: int) -> None:
        while len(self._undo) > length:
            table, key, old = self._undo.pop()
            if old is None:
                table.remove(key)
            else:
                table.put(key, old)
