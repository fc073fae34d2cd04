"""The event feeds of streaming subscriptions: for each topic and service, a view of the store and its recent events.

A feed updates its view when the store reports a change to something that it read, and publishes the differences as one
event. Recent events are retained for slow readers and for readers that resume from an index. Each reader holds only a
position in that buffer, so a stalled reader costs nothing and simply has to start over.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain

from pyconsul_agent.acl.authorizer import MANAGE_ALL, Authorizer
from pyconsul_agent.acl.visible import can_see_instance
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import MutableRecord, Record
from pyconsul_agent.server.acl.view import filtered_store
from pyconsul_agent.state import acl, health
from pyconsul_agent.state.catalog import connect_index
from pyconsul_agent.state.changed_nodes import node_of
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.peer_catalog import peer_catalog, watch_at_peer
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import restore_index
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.config_kinds import TERMINATING_GATEWAY
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import Steps, map_in_slices
from pyconsul_agent.structs.subscribe import Topic
from pyconsul_agent.wire.subscribe import encode_deregistered, encode_event, encode_events, encode_registered

FEEDS_MAX = 16_384
EVENTS_MAX = 256
"""The maximum number of events retained per feed."""
FEED_BYTES_MAX = 1024 * 1024
ALL_BYTES_MAX = 64 * 1024 * 1024
"""The size limit for retained events, shared equally by all feeds. A feed's last event is kept whatever its size."""
IDLE_S = 60.0
"""How long a feed without readers stays open, so that readers can resume."""


Key = tuple[Topic, str, Authorizer, str]
"""The identity of a feed: topic, service, permissions and cluster peer."""


class Interrupted(RPCError):
    """The reader must start over, because the state was replaced or the reader has fallen too far behind."""


class TooManyFeeds(RPCError):
    """No more feeds can be opened, because the limit on feeds or watchers has been reached."""


class PublishedEvent(Record):
    """An event that a feed has published. `data` is already encoded."""

    index: int
    data: bytes


class _EncodedInstance(MutableRecord):
    """A service instance and its event payload, encoded once for all readers."""

    instance: CheckServiceNode
    _part: bytes = b""

    def part(self) -> bytes:
        if not self._part:
            self._part = encode_registered(self.instance)
        return self._part


class Reader:
    """A position in a feed. `changed` is set when new events are available."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed
        self._position = feed.end
        self.changed = asyncio.Event()

    def resume(self, index: int) -> bool:
        """Move to just after the event with `index`. Return False if the reader needs a snapshot instead."""
        position = self._feed.position_of(index)
        if position is None:
            return False
        self._position = position
        return True

    def take(self) -> list[bytes]:
        """Return the events published since the last call. Raises Interrupted."""
        self.changed.clear()
        events = self._feed.since(self._position)
        self._position = self._feed.end
        return events


class Feed:
    """The instances of one service under one topic, shared by all readers that have the same `authorizer`."""

    def __init__(
        self,
        store: Store,
        topic: Topic,
        name: str,
        authorizer: Authorizer,
        bytes_per_feed: Callable[[], int],
        peer: str = "",
    ) -> None:
        self.authorizer = authorizer
        self._peer = peer
        self._store = store
        self._name = name
        self._is_connect = topic is Topic.SERVICE_HEALTH_CONNECT
        self._bytes_per_feed = bytes_per_feed
        self._rows: dict[bytes, dict[bytes, _EncodedInstance]] = {}
        """The current view, keyed by node and then by the key in the services table."""
        self._common_service_name: str | None = None
        """The exact service name that all instances share.

        None if there are several names, no instances, or gateways.
        """
        self._read_position = 0
        """How far the view has read in the store's log of changed nodes."""
        self._events: deque[PublishedEvent] = deque()
        self._bytes = 0
        self.end = 0
        """The total number of events published."""
        self.index = 0
        self.readers: dict[Reader, None] = {}
        self.broken = False
        self._store_generation = store.generation
        self._watcher_id: int | None = None
        self._scheduled_update: asyncio.Handle | None = None
        with self._closing_on_error():
            self._reread_view()

    def close(self) -> None:
        """Stop following the store, and wake all readers. Idempotent."""
        self.broken = True
        if self._scheduled_update is not None:
            self._scheduled_update.cancel()
            self._scheduled_update = None
        if self._watcher_id is not None:
            self._store.watchers.unregister(self._watcher_id)
            self._watcher_id = None
        for reader in self.readers:
            reader.changed.set()

    # --- for readers ------------------------------------------------------------------------------------------

    def snapshot(self) -> Steps[tuple[int, list[bytes]]]:
        """Return the index and one encoded event per instance, sorted by node and service ID, as of the first step."""
        if not self._rows:
            # The index of an absent service advances with the catalog's index, which this feed does not watch.
            index, _ = health.service_nodes(self._visible_store(), WatchSet(), self._name, connect=self._is_connect)
            self.index = self._index_of(index)
        index, rows = self.index, {key: row for node_rows in self._rows.values() for key, row in node_rows.items()}
        return index, (yield from map_in_slices(sorted(rows), lambda key: encode_event(index, rows[key].part())))

    def since(self, position: int) -> list[bytes]:
        """Return the events published since a position. Raises Interrupted."""
        unread_count = self.end - position
        if self.broken or unread_count > len(self._events):
            raise Interrupted("the requested events are no longer buffered")
        return [self._events[offset].data for offset in range(len(self._events) - unread_count, len(self._events))]

    def position_of(self, index: int) -> int | None:
        """Return the position after the event with `index`, or None if a reader cannot continue from there.

        The reader may have its rows from another server, and an index does not say which rights filtered them. They
        differ for the same token while a new `default_policy` is rolled out. So only an event that this feed has
        published counts, and only if no ACL rule applies to its readers.
        """
        if self.authorizer is not MANAGE_ALL:
            return None
        for offset in range(len(self._events) - 1, -1, -1):
            if self._events[offset].index == index:
                return self.end - (len(self._events) - 1 - offset)
        return None

    def refresh(self) -> None:
        """Apply any pending store changes to the view now."""
        if self._scheduled_update is not None:
            self._scheduled_update.cancel()
            self._update()

    # --- following the store ----------------------------------------------------------------------------------

    def _schedule_update(self) -> None:
        """Schedule an update.

        This runs during a commit, so one later update covers all commits of the loop iteration.
        """
        if self._scheduled_update is None and not self.broken:
            self._scheduled_update = asyncio.get_running_loop().call_soon(self._update)

    def _update(self) -> None:
        self._scheduled_update = None
        if self.broken:
            return
        if self._store.generation != self._store_generation:
            self.close()
            return
        with suppress(TooManyFeeds), self._closing_on_error():
            if (differences := self._reread_changed_nodes()) is None:
                differences = self._reread_view()
            if parts := list(differences):
                self._publish(encode_events(self.index, parts))

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        """Close the feed after an error. Its view may be ahead of its events, so its readers need a new snapshot."""
        try:
            yield
        except Exception:
            self.close()
            raise

    def _reread_view(self) -> Iterator[bytes]:
        """Reread the whole view, and return the differences as parts of an event."""
        if self._watcher_id is not None:
            self._store.watchers.unregister(self._watcher_id)
        watch = WatchSet()
        view = self._visible_store()
        index, instances = health.service_nodes(view, watch, self._name, connect=self._is_connect)
        if self._peer:
            watch, read_watch = WatchSet(), watch
            watch_at_peer(watch, self._peer, read_watch)
        self._watcher_id = self._store.watchers.register(watch, self._schedule_update)
        if self._watcher_id is None:
            raise TooManyFeeds("too many watchers")
        names = _service_names(instances).union(view.hidden_services)
        self._common_service_name = names.pop() if len(names) == 1 and not self._has_gateways() else None
        return self._replace_node_instances(sorted(self._rows), instances, index)

    def _reread_changed_nodes(self) -> Iterator[bytes] | None:
        """Update the view by rereading only the changed nodes, and return the differences.

        Returns None if the set of watched items might change. That set is stable as long as all instances share one
        name and at least one remains, which is why there must be fewer changes than nodes.
        """
        nodes = self._store.changed_nodes.since(self._read_position, count_max=len(self._rows) - 1)
        if self._peer or nodes is None or self._common_service_name is None or self._has_gateways():
            return None
        instances = health.service_on_nodes(self._store, self._name, nodes, connect=self._is_connect)
        if _service_names(instances) - {self._common_service_name}:
            return None
        return self._replace_node_instances(nodes, instances, self._store.index(f"service.{self._common_service_name}"))

    def _visible_store(self) -> Store:
        if self._peer:
            return peer_catalog(self._store, self._peer, is_hidden=not self.authorizer.imports_read())
        return filtered_store(self._store, self.authorizer)

    def _has_gateways(self) -> bool:
        mappings = self._store.tables.gateway_services.lookup("service", fold(self._name)) if self._is_connect else ()
        return any(mapping.gateway_kind == TERMINATING_GATEWAY for mapping in mappings)

    def _replace_node_instances(
        self, nodes: list[bytes], instances: list[CheckServiceNode], index: int
    ) -> Iterator[bytes]:
        """Replace the view's instances on `nodes` with `instances`, and return the differences, encoded lazily."""
        if self.authorizer is not MANAGE_ALL and not self._peer:
            instances = [instance for instance in instances if self._is_visible(instance)]
        old_rows = {key: row for node in nodes for key, row in self._rows.pop(node, {}).items()}
        new_rows = []
        respelled_instances = []
        for instance in instances:
            assert instance.node is not None and instance.service is not None
            key = service_key(instance.node.node, instance.service.id)
            row = old_rows.pop(key, None)
            if row is None or row.instance != instance:
                if row is not None and _node_and_service_id(row.instance) != _node_and_service_id(instance):
                    respelled_instances.append(row.instance)
                row = _EncodedInstance(instance)
                new_rows.append(row)
            self._rows.setdefault(node_of(key), {})[key] = row
        self.index, self._read_position = self._index_of(index), self._store.changed_nodes.position
        # Consul agents compare instance names case-sensitively and pyconsul does not, so remove the old spelling first.
        early_deregistrations = map(encode_deregistered, respelled_instances)
        return chain(
            early_deregistrations,
            map(_EncodedInstance.part, new_rows),
            (encode_deregistered(row.instance) for row in old_rows.values()),
        )

    def _index_of(self, instances_index: int) -> int:
        """Return the index that a query for the same instances would report."""
        index = connect_index(self._visible_store(), instances_index) if self._is_connect else instances_index
        return max(1, index, restore_index(self._store))

    def _is_visible(self, instance: CheckServiceNode) -> bool:
        """Return whether readers may see an instance. Seeing a service's proxies also requires read access to it."""
        return can_see_instance(self.authorizer, instance) and (
            not self._is_connect or self.authorizer.service_read(self._name)
        )

    def _publish(self, data: bytes) -> None:
        self._events.append(PublishedEvent(self.index, data))
        self._bytes += len(data)
        self.end += 1
        while len(self._events) > 1 and (len(self._events) > EVENTS_MAX or self._bytes > self._bytes_per_feed()):
            oldest_event = self._events.popleft()
            self._bytes -= len(oldest_event.data)
        for reader in self.readers:
            reader.changed.set()


def _node_and_service_id(instance: CheckServiceNode) -> tuple[str, str]:
    assert instance.node is not None and instance.service is not None
    return instance.node.node, instance.service.id


def _service_names(instances: list[CheckServiceNode]) -> set[str]:
    return {instance.service.service for instance in instances if instance.service is not None}


class Feeds:
    """The feeds that have readers, or had some recently."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._acl_watcher: int | None = None
        """The store watcher for permission changes, registered once the first reader with limited
        permissions arrives.
        """
        # Keyed by the exact service name, because ACL rules are case-sensitive.
        self._feeds: dict[Key, Feed] = {}
        self._idle: dict[Key, asyncio.TimerHandle] = {}

    def __len__(self) -> int:
        return len(self._feeds)

    @contextmanager
    def read(self, topic: Topic, name: str, authorizer: Authorizer, peer: str = "") -> Iterator[tuple[Feed, Reader]]:
        """Provide an up-to-date feed and a reader positioned at its end. Raises TooManyFeeds."""
        if self._acl_watcher is None and authorizer is not MANAGE_ALL:
            watch = WatchSet()
            for table in (acl.POLICIES, acl.ROLES):  # each subscription watches its own token
                watch.table(table)
            self._acl_watcher = self._store.watchers.register(watch, self._wake_readers)
        key = (topic, name, authorizer, peer)
        feed = self._open(key)
        reader = Reader(feed)
        feed.readers[reader] = None
        try:
            yield feed, reader
        finally:
            feed.readers.pop(reader, None)
            if not feed.readers:
                self._on_no_readers(key, feed)

    def close(self) -> None:
        """Close all feeds."""
        if self._acl_watcher is not None:
            self._store.watchers.unregister(self._acl_watcher)
            self._acl_watcher = None
        for timer in self._idle.values():
            timer.cancel()
        self._idle.clear()
        for feed in self._feeds.values():
            feed.close()
        self._feeds.clear()

    def _wake_readers(self) -> None:
        """Wake every reader so that it rechecks its permissions, which may have changed."""
        for feed in self._feeds.values():
            for reader in feed.readers:
                reader.changed.set()

    def _open(self, key: Key) -> Feed:
        feed = self._feeds.get(key)
        if feed is not None:
            feed.refresh()
        elif len(self._feeds) >= FEEDS_MAX:
            self._evict_idle_feed()
        if feed is None or feed.broken:
            topic, name, authorizer, peer = key
            feed = self._feeds[key] = Feed(self._store, topic, name, authorizer, self._bytes_per_feed, peer)
        timer = self._idle.pop(key, None)  # only now, so that the feed still expires after an error above
        if timer is not None:
            timer.cancel()
        return feed

    def _evict_idle_feed(self) -> None:
        if not self._idle:
            raise TooManyFeeds("too many services have subscriptions")
        key = next(iter(self._idle))
        self._idle.pop(key).cancel()
        self._feeds.pop(key).close()

    def _on_no_readers(self, key: Key, feed: Feed) -> None:
        if self._feeds.get(key) is not feed:
            feed.close()
        elif feed.broken:
            del self._feeds[key]
        else:
            self._idle[key] = asyncio.get_running_loop().call_later(IDLE_S, self._expire, key)

    def _expire(self, key: Key) -> None:
        del self._idle[key]
        self._feeds.pop(key).close()

    def _bytes_per_feed(self) -> int:
        return min(FEED_BYTES_MAX, ALL_BYTES_MAX // max(1, len(self._feeds)))
