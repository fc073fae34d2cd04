"""The cluster of each resolver of a discovery chain, and its endpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from pyconsul_agent.structs.catalog import Weights
from pyconsul_agent.structs.config_routing import LoadBalancer
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain, DiscoveryGraphNode, DiscoveryTarget
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements
from pyconsul_agent.xds.settings import Settings
from pyconsul_agent.xds.snapshot import ProxySnapshot, ResolvedUpstream

WEIGHT_MAX = 128
OVERPROVISIONING = 100_000
"""In percent: traffic fails over only when (of up to 1,000 instances) the last healthy one is gone."""
POLICIES = {"least_request": "LEAST_REQUEST", "ring_hash": "RING_HASH", "maglev": "MAGLEV", "random": "RANDOM"}


def cluster_name(chain: CompiledDiscoveryChain, node: DiscoveryGraphNode) -> str:
    """Of a resolver."""
    name = _targets(chain, node)[0].name
    return f"{chain.customization_hash}~{name}" if chain.customization_hash else name


def _targets(chain: CompiledDiscoveryChain, node: DiscoveryGraphNode) -> list[DiscoveryTarget]:
    """The resolver's own, then those to fail over to."""
    assert node.resolver is not None
    failover = node.resolver.failover.targets if node.resolver.failover else None
    return [(chain.targets or {})[each] for each in (node.resolver.target, *(failover or ()))]


def cluster(snapshot: ProxySnapshot, resolved: ResolvedUpstream, node: DiscoveryGraphNode) -> Document:
    """Raises ValueError."""
    assert node.resolver is not None
    settings, targets = Settings(resolved.upstream.config), _targets(resolved.chain, node)
    limits, passive = settings.block("limits"), settings.block("passive_health_check")
    peers = [{"exact": Identity(snapshot.roots.trust_domain, each.datacenter, each.service).uri} for each in targets]
    thresholds = {
        "max_connections": limits.number("max_connections"),
        "max_pending_requests": limits.number("max_pending_requests"),
        "max_requests": limits.number("max_concurrent_requests"),
    }
    return {
        "name": cluster_name(resolved.chain, node),
        "type": "EDS",
        "eds_cluster_config": {"eds_config": elements.BY_ADS},
        "connect_timeout": node.resolver.connect_timeout or elements.CONNECT_TIMEOUT_NS,
        "common_lb_config": {"healthy_panic_threshold": {}},
        "circuit_breakers": {"thresholds": [thresholds]},
        "outlier_detection": {
            "interval": passive.duration_ns("interval") or None,
            "consecutive_5xx": passive.number("max_failures") or None,
        },
        "transport_socket": elements.extension(
            "tls",
            "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            {"common_tls_context": elements.tls_context(snapshot, peers), "sni": targets[0].sni},
        ),
        **elements.protocol_options(resolved.chain.protocol),
        **_balancing(node.load_balancer or LoadBalancer()),
    }


def _balancing(balancer: LoadBalancer) -> Document:
    found: Document = {"lb_policy": POLICIES.get(balancer.policy)}
    if (ring := balancer.ring_hash_config) is not None:
        found["ring_hash_lb_config"] = {
            "minimum_ring_size": ring.minimum_ring_size or None,
            "maximum_ring_size": ring.maximum_ring_size or None,
        }
    if (least := balancer.least_request_config) is not None:
        found["least_request_lb_config"] = {"choice_count": least.choice_count or None}
    return found


def endpoints(
    resolved: ResolvedUpstream, node: DiscoveryGraphNode, datacenter: str, report: Callable[[str], None]
) -> Document:
    """One priority for each target. `report` hears of what is left out."""
    groups = [
        {"priority": priority, "lb_endpoints": list(_of(target, resolved.instances[target.id], datacenter, report))}
        for priority, target in enumerate(_targets(resolved.chain, node))
    ]
    policy = {"overprovisioning_factor": OVERPROVISIONING} if len(groups) > 1 else None
    return {"cluster_name": cluster_name(resolved.chain, node), "endpoints": groups, "policy": policy}


def _of(
    target: DiscoveryTarget, instances: Sequence[CheckServiceNode], datacenter: str, report: Callable[[str], None]
) -> Iterator[Document]:
    is_remote = target.datacenter != datacenter
    if is_remote and target.mesh_gateway.mode in ("local", "remote"):
        report(f"target {target.id}: mesh gateways are not supported by this agent")
        return
    for instance in instances:
        node, service = instance.node, instance.service
        if node is None or service is None:
            continue
        host, port = service.address or node.address, service.port
        if is_remote and (wan := (service.tagged_addresses or {}).get("wan")):
            host, port = wan.address or host, wan.port or port
        elif is_remote:
            host = service.address or (node.tagged_addresses or {}).get("wan") or host
        try:
            at = elements.address(host, port)
        except ValueError as error:
            report(f"instance {service.id} on {node.node}: {error}")
            continue
        states = {check.status for check in instance.checks or ()}
        weights = service.weights or Weights(passing=1, warning=1)
        weight = weights.warning if "warning" in states else weights.passing
        is_out = "critical" in states or weight < 1 or (target.subset.only_passing and "warning" in states)
        yield {
            "endpoint": {"address": at},
            "health_status": "UNHEALTHY" if is_out else "HEALTHY",
            "load_balancing_weight": min(max(weight, 1), WEIGHT_MAX),
        }
