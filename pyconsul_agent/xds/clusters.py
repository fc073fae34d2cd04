"""The cluster of each resolver of a discovery chain, and its endpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from pyconsul_agent.record import replace
from pyconsul_agent.structs.catalog import Weights
from pyconsul_agent.structs.config_routing import LoadBalancer
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain, DiscoveryGraphNode, DiscoveryTarget
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements, tls
from pyconsul_agent.xds.settings import Settings
from pyconsul_agent.xds.snapshot import Instances, ProxySnapshot, ResolvedUpstream

PREPARED_QUERY = "prepared_query"
WEIGHT_MAX = 128
OVERPROVISIONING = 100_000
"""In percent: traffic fails over only when (of up to 1,000 instances) the last healthy one is gone."""
NO_PANIC: Document = {"healthy_panic_threshold": {}}
"""Else Envoy also uses critical instances once they are the majority."""
POLICIES = {"least_request": "LEAST_REQUEST", "ring_hash": "RING_HASH", "maglev": "MAGLEV", "random": "RANDOM"}


def cluster_name(chain: CompiledDiscoveryChain, node: DiscoveryGraphNode) -> str:
    """Of a resolver."""
    target = _targets(chain, node)[0]
    name = target.name or target.id  # one at a peer has no name
    return f"{chain.customization_hash}~{name}" if chain.customization_hash else name


def is_default(chain: CompiledDiscoveryChain) -> bool:
    """Whether no router, splitter or resolver has shaped it."""
    resolver = (chain.nodes or {})[chain.start_node].resolver
    if resolver is None or not resolver.default:
        return False
    target = (chain.targets or {})[resolver.target]
    return target.service == chain.service_name or chain.service_name == f"{PREPARED_QUERY}_{target.id}"


def renamed(chain: CompiledDiscoveryChain, name: str) -> CompiledDiscoveryChain:
    """A default chain whose cluster has this name."""
    targets = {key: replace(each, name=name) for key, each in (chain.targets or {}).items()}
    return replace(chain, targets=targets, customization_hash="")


def by_eds(settings: Settings) -> Document:
    """The fields of a cluster whose endpoints come as a resource of their own."""
    return {"type": "EDS", "eds_cluster_config": {"eds_config": elements.by_ads(settings)}}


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
    peers = [Identity(snapshot.roots.trust_domain, each.datacenter, each.service) for each in targets]
    thresholds = {
        "max_connections": limits.number("max_connections"),
        "max_pending_requests": limits.number("max_pending_requests"),
        "max_requests": limits.number("max_concurrent_requests"),
    }
    return {
        "name": cluster_name(resolved.chain, node),
        **by_eds(Settings(snapshot.service.proxy.config)),
        "connect_timeout": node.resolver.connect_timeout or elements.CONNECT_TIMEOUT_NS,
        "common_lb_config": NO_PANIC,
        "circuit_breakers": {"thresholds": [thresholds]},
        "outlier_detection": {
            "interval": passive.duration_ns("interval") or None,
            "consecutive_5xx": passive.number("max_failures") or None,
            "enforcing_consecutive_5xx": passive.number("enforcing_consecutive_5xx", 100),
            "max_ejection_percent": passive.number("max_ejection_percent", 100),
            "base_ejection_time": passive.duration_ns("base_ejection_time") or None,
        },
        "transport_socket": tls.outbound(snapshot, peers, targets[0].sni),
        **elements.protocol_options(resolved.chain.protocol),
        **balancing(node.load_balancer or LoadBalancer()),
    }


def balancing(balancer: LoadBalancer) -> Document:
    """The fields of a cluster that choose among its endpoints."""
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
        {
            "priority": priority,
            "lb_endpoints": list(_of(target, resolved.instances.get(target.id, ()), datacenter, report)),
        }
        for priority, target in enumerate(_targets(resolved.chain, node))
    ]
    policy = {"overprovisioning_factor": OVERPROVISIONING} if len(groups) > 1 else None
    return {"cluster_name": cluster_name(resolved.chain, node), "endpoints": groups, "policy": policy}


def needs_no_failover(chain: CompiledDiscoveryChain, known: Instances, datacenter: str) -> bool:
    """Whether each resolver has a healthy endpoint of its own, or else knows the instances of all its targets."""

    def is_served(own: DiscoveryTarget, *others: DiscoveryTarget) -> bool:
        rows = _of(own, known.get(own.id, ()), datacenter, lambda _: None)  # `endpoints` reports what is left out
        is_healthy = any(row["health_status"] == "HEALTHY" for row in rows)
        return is_healthy or all(each.peer or each.id in known for each in (own, *others))

    return all(is_served(*_targets(chain, node)) for node in (chain.nodes or {}).values() if node.resolver is not None)


def _of(
    target: DiscoveryTarget, instances: Sequence[CheckServiceNode], datacenter: str, report: Callable[[str], None]
) -> Iterator[Document]:
    if target.peer:
        report(f"target {target.id}: {Unsupported.PEER_UPSTREAM.refusal()}")
        return
    is_remote = target.datacenter != datacenter
    if is_remote and target.mesh_gateway.mode in ("local", "remote"):
        report(f"target {target.id}: {Unsupported.MESH_GATEWAY.refusal()}")
        return
    yield from lb_endpoints(instances, report, only_passing=target.subset.only_passing, is_remote=is_remote)


def lb_endpoints(
    instances: Sequence[CheckServiceNode],
    report: Callable[[str], None],
    *,
    only_passing: bool,
    is_remote: bool = False,
    by_name: bool = False,
) -> Iterator[Document]:
    """Address, health and weight of each instance. Those with a host name are left out, unless `by_name`."""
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
            at = elements.address(host, port, by_name=by_name)
        except ValueError as error:
            report(f"instance {service.id} on {node.node}: {error}")
            continue
        states = {check.status for check in instance.checks or ()}
        weights = service.weights or Weights(passing=1, warning=1)
        weight = weights.warning if "warning" in states else weights.passing
        is_out = "critical" in states or weight < 1 or (only_passing and "warning" in states)
        yield {
            "endpoint": {"address": at},
            "health_status": "UNHEALTHY" if is_out else "HEALTHY",
            "load_balancing_weight": min(max(weight, 1), WEIGHT_MAX),
        }
