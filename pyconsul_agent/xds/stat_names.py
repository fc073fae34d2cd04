"""The prefixes of Envoy's metrics, which dashboards depend on. They differ between Consul 1.10 and 1.16."""

from __future__ import annotations

from pyconsul_agent.structs.catalog import Upstream
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.xds.clusters import PREPARED_QUERY
from pyconsul_agent.xds.snapshot import ProxySnapshot


def service_prefix(snapshot: ProxySnapshot, service: str, datacenter: str, kind: str = "upstream") -> str:
    """Return the prefix of the filter that forwards to a service."""
    partition = "default." if snapshot.metrics_of_1_16 else ""
    return f"{kind}.{service}.default.{partition}{datacenter}"


def upstream_prefix(snapshot: ProxySnapshot, upstream: Upstream, chain: CompiledDiscoveryChain) -> str:
    """Return the prefix of an upstream's filter."""
    if snapshot.metrics_of_1_16 and upstream.destination_peer:
        return f"upstream_peered.{upstream.destination_name}.default.{upstream.destination_peer}"
    if snapshot.metrics_of_1_16 and upstream.destination_type == PREPARED_QUERY:
        datacenter = f"?dc={upstream.datacenter}" if upstream.datacenter else ""
        return f"upstream.{chain.service_name}{datacenter}"
    return service_prefix(snapshot, chain.service_name, chain.datacenter)
