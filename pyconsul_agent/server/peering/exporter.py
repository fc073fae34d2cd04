"""Watches the store on behalf of one peering stream, and reads the resources that are exported to that peer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.server.peering.gateways import exported_proxies, mesh_gateways
from pyconsul_agent.server.peering.identity import own_trust_bundle
from pyconsul_agent.server.peering.instances import exported_form, without_oversized
from pyconsul_agent.server.peering.stream import PeerStream, ResourceKey, StreamError
from pyconsul_agent.state import connect_ca, health
from pyconsul_agent.state.mesh_exports import exports, is_exportable
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.peering import SIDECAR_SUFFIX
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.peering import (
    ADDRESSES_TYPE_URL,
    BUNDLE_TYPE_URL,
    MESSAGE_BYTES_MAX,
    NAME_LIST,
    SERVICE_LIST_TYPE_URL,
    SERVICE_TYPE_URL,
    TRUST_BUNDLE,
    NameList,
)
from pyconsul_agent.wire.protobuf import bytes_field
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.subscribe import INSTANCE

INSTANCES_PER_STEP = 64
ENVELOPE_BYTES = 4096


class Exporter:
    """Marks a stream's resources as changed when their underlying rows change, and then calls `wake`."""

    def __init__(
        self,
        store: Store,
        datacenter: str,
        own_addresses: Callable[[], tuple[str, ...]],
        peer: str,
        stream: PeerStream,
        wake: Callable[[], None],
    ) -> None:
        self.names: tuple[str, ...] = ()
        """The exported services."""
        self._oversize_problems: dict[str, str] = {}
        """The problem of each exported service that is too large to send, or that has such an instance."""
        self._store = store
        self._datacenter = datacenter
        self._own_addresses = own_addresses
        self._peer = peer.lower()
        self._stream = stream
        self._wake = wake
        self._watch_tokens: dict[ResourceKey, int] = {}
        self._proxy_names: set[str] = set()
        """The names under which the exported services are offered to the peer's mesh."""
        self._has_gateways = False
        for type_url in (BUNDLE_TYPE_URL, ADDRESSES_TYPE_URL, SERVICE_LIST_TYPE_URL):
            stream.mark((type_url, ""))

    def close(self) -> None:
        """Stop following the store."""
        for key in list(self._watch_tokens):
            self._unwatch(key)

    async def publish(self, key: ResourceKey) -> None:
        """Read a changed resource, and publish it on the stream. Raises StreamError."""
        store = self._store
        watch = WatchSet()
        type_url, name = key
        if type_url == ADDRESSES_TYPE_URL:
            if addresses := self._own_addresses():  # if there are none, the peer keeps its current addresses
                self._stream.publish(key, NAME_LIST.encode(NameList(names=addresses)))
        elif type_url == BUNDLE_TYPE_URL:
            watch.table(connect_ca.ROOTS_TABLE)
            self._watch(key, watch)
            if (bundle := own_trust_bundle(store)) is not None:
                self._stream.publish(key, TRUST_BUNDLE.encode(bundle))
        elif type_url == SERVICE_LIST_TYPE_URL:
            self._set_exported_names(exports(store, watch, with_chains=True)[1].get(self._peer, set()))
            self._note_gateways(has_gateways=bool(mesh_gateways(store, watch)))
            self._watch(key, watch)
            self._stream.publish(key, NAME_LIST.encode(NameList(names=self.names)))
        else:
            rows = self._proxies_of(name) if name in self._proxy_names else self._instances_of(name)
            self._publish_instances(name, await run_paced(_encode_instances(rows)))

    def _publish_instances(self, name: str, encoded_instances: list[bytes]) -> None:
        instances, problem = without_oversized(encoded_instances, name)
        payload = b"".join(bytes_field(1, data) for data in instances)
        if len(payload) > MESSAGE_BYTES_MAX - ENVELOPE_BYTES:
            problem = f"the instances of {quote(name)} exceed {MESSAGE_BYTES_MAX >> 20} MiB"
        else:
            self._stream.publish((SERVICE_TYPE_URL, name), payload)
        if problem is None:
            self._oversize_problems.pop(name, None)
        else:
            self._oversize_problems[name] = problem

    def problem(self) -> str | None:
        """Return the reason why an export is not reaching the peer, or None."""
        if self._oversize_problems:
            return self._oversize_problems[min(self._oversize_problems)]
        for (_, name), reason in self._stream.refused.items():
            return f"the peer failed to store {quote(name) if name else 'an update'}: {quote(reason[:200])}"
        return None

    def _instances_of(self, name: str) -> list[CheckServiceNode]:
        watch = WatchSet()
        _, rows = health.service_nodes(self._store, watch, name)
        self._watch((SERVICE_TYPE_URL, name), watch)
        return rows

    def _proxies_of(self, name: str) -> list[CheckServiceNode]:
        """Return the synthetic sidecar instances to export for a mesh service.

        Without mesh gateways there are none, and nothing is watched. `_note_gateways` marks them as changed when a
        gateway appears.
        """
        store = self._store
        watch = WatchSet()
        if not self._has_gateways or (bundle := own_trust_bundle(store)) is None:
            self._unwatch((SERVICE_TYPE_URL, name))
            return []
        identity = Identity(bundle.trust_domain, self._datacenter, name.removesuffix(SIDECAR_SUFFIX))
        rows = exported_proxies(store, watch, self._peer, identity)
        self._watch((SERVICE_TYPE_URL, name), watch)
        return rows

    def _note_gateways(self, *, has_gateways: bool) -> None:
        if has_gateways != self._has_gateways:
            self._has_gateways = has_gateways
            for name in sorted(self._proxy_names):
                self._stream.mark((SERVICE_TYPE_URL, name))

    def _set_exported_names(self, names: set[str]) -> None:
        proxy_names = {name + SIDECAR_SUFFIX for name in names}
        old_names, new_names = {*self.names, *self._proxy_names}, names | proxy_names
        for name in old_names - new_names:
            self._unwatch((SERVICE_TYPE_URL, name))
            self._stream.forget((SERVICE_TYPE_URL, name))
            self._oversize_problems.pop(name, None)
        for name in (*sorted(names - old_names), *sorted(proxy_names ^ self._proxy_names)):
            if name in new_names:
                self._stream.mark((SERVICE_TYPE_URL, name))
        self.names = tuple(sorted(names))
        self._proxy_names = proxy_names

    def _watch(self, key: ResourceKey, watch: WatchSet) -> None:
        self._unwatch(key)
        token = self._store.watchers.register(watch, partial(self._mark_changed, key))
        if token is None:
            raise StreamError("this server has too many blocking queries to follow the exported services")
        self._watch_tokens[key] = token

    def _unwatch(self, key: ResourceKey) -> None:
        if (token := self._watch_tokens.pop(key, None)) is not None:
            self._store.watchers.unregister(token)

    def _mark_changed(self, key: ResourceKey) -> None:
        self._stream.mark(key)
        self._wake()


def _encode_instances(rows: list[CheckServiceNode]) -> Steps[list[bytes]]:
    parts = []
    for row in rows:
        if row.node is None or row.service is None:
            continue
        if is_exportable(row.service) or row.service.connect.peer_meta is not None:
            parts.append(INSTANCE.encode(exported_form(row)))
            if len(parts) % INSTANCES_PER_STEP == 0:
                yield
    return parts
