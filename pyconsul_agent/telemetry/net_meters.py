"""Meters for gossip and DNS. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pyconsul_agent.telemetry.registry import Registry, Series

EVENT_NAMES_MAX = 64
"""The maximum number of distinct user event and query names, which clients choose. Further ones count as `other`."""
STALE_THRESHOLD_S = 5.0
"""The age of catalog data above which a DNS response is counted as stale."""
QUEUE_METRICS = {
    "event_queue": "serf.queue.Event",
    "intent_queue": "serf.queue.Intent",
    "query_queue": "serf.queue.Query",
}


class GossipMeter:
    """Measures all of an agent's gossip pools combined. Byte counts are measured on the wire."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.udp_sent = registry.counter("memberlist.udp.sent")
        self.udp_received = registry.counter("memberlist.udp.received")
        self.tcp_accepted = registry.counter("memberlist.tcp.accept")
        self.tcp_connected = registry.counter("memberlist.tcp.connect")
        self.tcp_sent = registry.counter("memberlist.tcp.sent")
        self._gossip_samples = registry.samples("memberlist.gossip")
        self._probe_samples = registry.samples("memberlist.probeNode")
        self._push_pull_samples = registry.samples("memberlist.pushPullNode")
        self.messages = registry.samples("serf.msgs.received")
        self._series_by_name: dict[tuple[str, str], tuple[Series, Series]] = {}

    def record_round(self, seconds: float) -> None:
        """Record the duration of a gossip round, including sending."""
        self._gossip_samples.add(seconds * 1000)

    def record_probe(self, seconds: float) -> None:
        """Record the round-trip time of a successful probe."""
        self._probe_samples.add(seconds * 1000)

    def push_pull(self, seconds: float) -> None:
        """Record the duration of a state exchange that this agent started."""
        self._push_pull_samples.add(seconds * 1000)

    def record_received(self, kind: str, name: str) -> None:
        """Count a received serf event or query. `kind` is `events` or `queries`."""
        counters = self._series_by_name.get((kind, name))
        if counters is None:
            has_capacity = len(self._series_by_name) < EVENT_NAMES_MAX
            label = name if has_capacity else "other"
            counters = self._registry.counter(f"serf.{kind}"), self._registry.counter(f"serf.{kind}.{label}")
            if has_capacity:
                self._series_by_name[kind, name] = counters
        for series in counters:
            series.add()

    def record_snapshot_write(self, name: str, seconds: float) -> None:
        """Record the time to append to (`appendLine`) or replace (`compact`) the snapshot file."""
        self._registry.sample(f"serf.snapshot.{name}", seconds * 1000)

    def sample_stats(self, stats: Mapping[str, str]) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Sample a pool's statistics (`consul info`) and yield the gauges among them. Called once per interval."""
        for field, name in QUEUE_METRICS.items():
            self._registry.sample(name, float(stats[field]))
        yield "memberlist.health.score", float(stats["health_score"]), {}


class CacheHits:
    """A minimal cache hit counter, which costs only one addition on the hot path."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0

    def take(self) -> int:
        """Return the count since the last `take`, and reset it."""
        count, self.count = self.count, 0
        return count


class DNSMeter:
    """Measures DNS queries in the Consul domain and reverse queries. As in Consul, recursion is not measured."""

    def __init__(self, registry: Registry, *, node: str) -> None:
        self._domain_query_samples = registry.samples("dns.domain_query", node=node)
        self._ptr_query_samples = registry.samples("dns.ptr_query", node=node)
        self._stale_query_counter = registry.counter("dns.stale_queries", node=node)
        self.domain_hits = CacheHits()
        self.reverse_hits = CacheHits()
        self.stale_hits = CacheHits()

    def record_query(self, seconds: float, *, reverse: bool) -> None:
        """Record the duration of a query that needed a lookup."""
        (self._ptr_query_samples if reverse else self._domain_query_samples).add(seconds * 1000)

    def record_stale(self) -> None:
        """Count a response served from stale catalog data."""
        self._stale_query_counter.add()

    def flush_cache_hits(self) -> None:
        """Record the accumulated cache hits as samples of 0 ms."""
        self._domain_query_samples.add_zeros(self.domain_hits.take())
        self._ptr_query_samples.add_zeros(self.reverse_hits.take())
        if count := self.stale_hits.take():
            self._stale_query_counter.add(count)
