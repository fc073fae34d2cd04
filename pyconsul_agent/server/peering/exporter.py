"""Follows the store for one stream, and reads the resources that this cluster exports to that peer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.env.pacing import paced
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.peering.identity import own_addresses, own_bundle
from pyconsul_agent.server.peering.instances import exported_form, is_exportable
from pyconsul_agent.server.peering.stream import Key, PeerStream, StreamError
from pyconsul_agent.state import config_entry, connect_ca, health
from pyconsul_agent.state.catalog import SERVICES
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.config_kinds import EXPORTED_SERVICES, WILDCARD
from pyconsul_agent.structs.config_peering import ExportedServicesConfigEntry
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.peering import (
    ADDRESSES,
    BUNDLE,
    MESSAGE_BYTES_MAX,
    NAMES,
    SERVICE,
    SERVICE_LIST,
    TRUST_BUNDLE,
    Names,
)
from pyconsul_agent.wire.protobuf import bytes_field
from pyconsul_agent.wire.subscribe import INSTANCE

INSTANCES_PER_TURN = 64
ENVELOPE_BYTES = 4096


def exports(store: Store, watch: WatchSet) -> tuple[int, dict[str, set[str]]]:
    """Return the index, and the exported services of each peer that the entry `exported-services` names."""
    index, entry = config_entry.get(store, watch, EXPORTED_SERVICES, "default")
    by_peer: dict[str, set[str]] = {}
    for service in (entry.services or ()) if isinstance(entry, ExportedServicesConfigEntry) else ():
        names = {service.name} - {"consul"}
        if service.name == WILDCARD:
            watch.table(SERVICES)
            index = max(index, store.index(SERVICES))
            names = {
                row.service.service for row in store.tables.services.each("kind", b"") if is_exportable(row.service)
            }
        for consumer in service.consumers or ():
            if consumer.peer:
                by_peer.setdefault(consumer.peer.lower(), set()).update(names)
    return index, by_peer


class Exporter:
    """Marks a resource in the stream when the rows that it was made of change. `wake` is called after each mark."""

    def __init__(self, core: Core, peer: str, stream: PeerStream, wake: Callable[[], None]) -> None:
        self.names: tuple[str, ...] = ()
        """The exported services."""
        self.oversized: set[str] = set()
        """Those whose instances do not fit into a message."""
        self._core = core
        self._peer = peer.lower()
        self._stream = stream
        self._wake = wake
        self._watchers: dict[Key, int] = {}
        for type_url in (BUNDLE, ADDRESSES, SERVICE_LIST):
            stream.mark((type_url, ""))

    def close(self) -> None:
        """Stop following the store."""
        for key in list(self._watchers):
            self._unwatch(key)

    async def publish(self, key: Key) -> None:
        """Read a marked resource, and give it to the stream. Raises StreamError."""
        store, watch = self._core.store, WatchSet()
        type_url, name = key
        if type_url == ADDRESSES:
            self._stream.publish(key, NAMES.encode(Names(names=own_addresses(self._core))))
        elif type_url == BUNDLE:
            watch.table(connect_ca.ROOTS)
            self._watch(key, watch)
            if (bundle := own_bundle(store)) is not None:
                self._stream.publish(key, TRUST_BUNDLE.encode(bundle))
        elif type_url == SERVICE_LIST:
            self._set_names(exports(store, watch)[1].get(self._peer, set()))
            self._watch(key, watch)
            self._stream.publish(key, NAMES.encode(Names(names=self.names)))
        else:
            _, rows = health.service_nodes(store, watch, name)
            self._watch(key, watch)
            payload = await paced(_encoded(rows))
            if len(payload) > MESSAGE_BYTES_MAX - ENVELOPE_BYTES:
                self.oversized.add(name)
            else:
                self.oversized.discard(name)
                self._stream.publish(key, payload)

    def problem(self) -> str:
        """Return why an export does not reach the peer, or an empty text."""
        if self.oversized:
            return f"the instances of {quote(min(self.oversized))} take more than {MESSAGE_BYTES_MAX >> 20} MiB"
        for (_, name), reason in self._stream.refused.items():
            return f"the peer has not stored {quote(name) if name else 'an update'}: {quote(reason[:200])}"
        return ""

    def _set_names(self, names: set[str]) -> None:
        gone, new = set(self.names) - names, names - set(self.names)
        for name in gone:
            self._unwatch((SERVICE, name))
            self._stream.forget((SERVICE, name))
            self.oversized.discard(name)
        for name in sorted(new):
            self._stream.mark((SERVICE, name))
        self.names = tuple(sorted(names))

    def _watch(self, key: Key, watch: WatchSet) -> None:
        self._unwatch(key)
        token = self._core.store.watchers.register(watch, partial(self._changed, key))
        if token is None:
            raise StreamError("this server has too many blocking queries to follow the exported services")
        self._watchers[key] = token

    def _unwatch(self, key: Key) -> None:
        if (token := self._watchers.pop(key, None)) is not None:
            self._core.store.watchers.unregister(token)

    def _changed(self, key: Key) -> None:
        self._stream.mark(key)
        self._wake()


def _encoded(rows: list[CheckServiceNode]) -> Steps[bytes]:
    parts = []
    for row in rows:
        if row.node is not None and row.service is not None and is_exportable(row.service):
            parts.append(bytes_field(1, INSTANCE.encode(exported_form(row))))
            if len(parts) % INSTANCES_PER_TURN == 0:
                yield
    return b"".join(parts)
