"""Meters for HTTP and RPC. Each keeps references to the series that its hot path updates.

Label cardinality is bounded: beyond a limit, client-chosen values such as methods and services are counted as `other`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.telemetry.registry import Registry, Series

HTTP_METHODS = frozenset({"GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS"})
LOOKUPS_MAX = 512
"""The maximum number of lookup counters by service and tags."""
DATACENTERS_MAX = 64

CATALOG_CALLS = {
    "/v1/catalog/register": "catalog_register",
    "/v1/catalog/deregister": "catalog_deregister",
    "/v1/catalog/datacenters": "catalog_datacenters",
    "/v1/catalog/nodes": "catalog_nodes",
    "/v1/catalog/services": "catalog_services",
    "/v1/catalog/service/": "catalog_service_nodes",
    "/v1/catalog/connect/": "catalog_connect_service_nodes",
    "/v1/catalog/node/": "catalog_node_services",
    "/v1/catalog/node-services/": "catalog_node_service_list",
    "/v1/catalog/gateway-services/": "catalog_gateway_services",
}
EVENT_COUNTERS = {
    "raft_candidate": "raft.state.candidate",
    "raft_follower": "raft.state.follower",
    "raft_leader": "raft.state.leader",
    "raft_election_start": "raft.transition.heartbeat_timeout",
    "raft_lease_lost": "raft.transition.leader_lease_timeout",
    "suspect": "memberlist.msg.suspect",
    "marked_failed": "memberlist.msg.dead",
}
"""Maps log event names to the names of the counters that they increment."""
MEMBER_EVENT_COUNTERS = {
    "join": "serf.member.join",
    "failed": "serf.member.failed",
    "leave": "serf.member.left",
    "update": "serf.member.update",
}


def route_metric_names(pattern: str) -> tuple[str, str]:
    """Return a route's `api.http` label and its Consul 1.9 metric name, such as `v1_kv_` and `v1.kv._`."""
    parts = [part if part else "_" for part in pattern.split("/")[1:]]
    return pattern[1:].replace("/", "_"), ".".join(parts)


class HTTPMeter:
    """Measures requests by route and method."""

    def __init__(self, registry: Registry, *, node: str, uses_legacy_names: bool = True) -> None:
        self._registry = registry
        self._node = node
        self._uses_legacy_names = uses_legacy_names
        self._rows: dict[tuple[str, str], tuple[Series, ...]] = {}
        self._catalog_call_series: dict[str, tuple[Series, Series]] = {}
        self.cache_hits: dict[str, int] = {}
        """The number of GET responses served from the cache, by pattern. They count as samples of 0 ms."""

    def __call__(self, pattern: str, method: str, status: int, seconds: float) -> None:
        """Record a completed request to the route `pattern`."""
        rows = self._rows.get((pattern, method))
        if rows is None:
            rows = self._make_series(pattern, method)
        milliseconds = seconds * 1000
        for series in rows:
            series.add(milliseconds)
        call = CATALOG_CALLS.get(pattern)
        if call is not None:
            calls, successes = self._catalog_call_series.get(call) or self._make_call_series(call)
            calls.add()
            if status < 400:
                successes.add()

    def flush_cache_hits(self) -> None:
        """Add `cache_hits` to the samples."""
        for pattern, count in self.cache_hits.items():
            for series in self._rows.get((pattern, "GET")) or self._make_series(pattern, "GET"):
                series.add_zeros(count)
            call = CATALOG_CALLS.get(pattern)
            if call is not None:
                for series in self._catalog_call_series.get(call) or self._make_call_series(call):
                    series.add(count)
        self.cache_hits.clear()

    def _make_series(self, pattern: str, method: str) -> tuple[Series, ...]:
        method = method if method in HTTP_METHODS else "other"
        label, name = route_metric_names(pattern)
        rows = [self._registry.samples("api.http", method=method, path=label)]
        if self._uses_legacy_names:
            rows.append(self._registry.samples(f"http.{method}.{name}"))
        self._rows[pattern, method] = tuple(rows)
        return self._rows[pattern, method]

    def _make_call_series(self, call: str) -> tuple[Series, Series]:
        counters = tuple(
            self._registry.counter(f"client.api.{kind}{call}", node=self._node) for kind in ("", "success.")
        )
        self._catalog_call_series[call] = counters[0], counters[1]
        return self._catalog_call_series[call]


class RPCMeter:
    """Measures the calls that this agent makes (`client.rpc`) and, on a server, those that it handles."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._own_call_counter = registry.counter("client.rpc")
        self._own_failure_counter = registry.counter("client.rpc.failed")
        self._rate_limited_counter = registry.counter("client.rpc.exceeded")
        self._request_counter = registry.counter("rpc.request")
        self._error = registry.counter("rpc.request_error")
        self._query_counter = registry.counter("rpc.query")
        self._consistent_read_samples = registry.samples("rpc.consistentRead")
        self._lookup_counters: dict[tuple[str, str, str], Series] = {}
        self._datacenter_counters: dict[str, Series] = {}
        self.accepted = registry.counter("rpc.accept_conn")
        self.raft_handoff = registry.counter("rpc.raft_handoff")

    def record_own_call(self, *, failed: bool = False, rate_limited: bool = False) -> None:
        """Record a call from this agent to a server, which may be itself."""
        self._own_call_counter.add()
        if failed:
            self._own_failure_counter.add()
        if rate_limited:
            self._rate_limited_counter.add()

    def record_own_calls(self, count: int, failed: bool) -> None:
        """Record a call to a server that was shared by `count` callers."""
        self._own_call_counter.add_ones(count)
        if failed:
            self._own_failure_counter.add_ones(count)

    def record_own_reads(self, count: int, failed: bool) -> None:
        """Record `count` local shortcut reads on a server. Equivalent to `record_own_call` plus `record_request`."""
        self.record_own_calls(count, failed)
        self._reads(count, failed)

    def record_network_reads(self, count: int, failed: bool) -> None:
        """Record `count` shortcut reads received over the network.

        Equivalent to `record_network_call` plus `record_request`.
        """
        self._request_counter.add_ones(count)
        self._reads(count, failed)

    def _reads(self, count: int, failed: bool) -> None:
        self._query_counter.add_ones(count)
        if failed:
            self._error.add_ones(count)

    def record_network_call(self) -> None:
        """Record a call received over the network."""
        self._request_counter.add()

    def over_limit(self, limit_type: str, mode: str) -> None:
        """Record a call that exceeded `limits.request_limits`."""
        self._registry.counter("rpc.rate_limit.exceeded", limit_type=limit_type, mode=mode).add()

    def record_cross_dc(self, datacenter: str) -> None:
        """Record a call to another datacenter that is known through gossip."""
        series = self._datacenter_counters.get(datacenter)
        if series is None:
            has_capacity = len(self._datacenter_counters) < DATACENTERS_MAX
            series = self._registry.counter("rpc.cross-dc", datacenter=datacenter if has_capacity else "other")
            if has_capacity:
                self._datacenter_counters[datacenter] = series
        series.add()

    def record_request(self, seconds: float, *, read: bool, consistent: bool, failed: bool) -> None:
        """Record a call that this server handled or forwarded."""
        if read:
            self._query_counter.add()
            if consistent:
                self._consistent_read_samples.add(seconds * 1000)
        if failed:
            self._error.add()

    def method(self, metric: str) -> Series:
        """Return the series of execution times, in ms, for the method with this metric name."""
        return self._registry.samples(metric)

    def record_lookup(
        self, metric_prefix: str, service: str, tags: Sequence[str], *, uses_legacy_tag: bool, found: bool
    ) -> None:
        """Record an instance lookup. `metric_prefix` is `catalog.service`, `health.connect` or similar."""
        self._count_lookup(f"{metric_prefix}.query", service, "")
        if tags:
            self._count_lookup(
                f"{metric_prefix}.query-tag{'' if uses_legacy_tag else 's'}", service, ",".join(sorted(tags))
            )
        if not found:
            self._count_lookup(f"{metric_prefix}.not-found", service, "")

    def _count_lookup(self, name: str, service: str, tags: str) -> None:
        """Increment a lookup counter. Beyond `LOOKUPS_MAX` counters, services and tags are labeled `other`."""
        series = self._lookup_counters.get((name, service, tags))
        if series is None:
            has_capacity = len(self._lookup_counters) < LOOKUPS_MAX
            labels = {"service": service if has_capacity else "other"}
            if tags:
                labels["tag"] = tags if has_capacity else "other"
            series = self._registry.counter(name, **labels)
            if has_capacity:
                self._lookup_counters[name, service, tags] = series
        series.add()


def count_event(registry: Registry, name: str, fields: Mapping[str, object]) -> None:
    """Increment the counter for a log event, such as an election or a membership change."""
    metric = EVENT_COUNTERS.get(name)
    if name == "member_event":
        kind = str(fields.get("kind", "")).lower().removeprefix("member-")
        metric = MEMBER_EVENT_COUNTERS.get(kind)
        if kind == "join":
            registry.count("memberlist.msg.alive")
    if metric is not None:
        registry.count(metric)
