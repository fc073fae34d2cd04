"""Summarizes the resources for peered traffic: where a mesh gateway routes, and which callers a sidecar admits.

pyconsul and Consul arrange a gateway's filter chains differently, so both are evaluated for a set of server names. A
name counts as closed if it leads to no endpoint.
"""

from __future__ import annotations

from collections.abc import Callable

from conformance.differences.families import SERVICES
from conformance.differences.messages import PEER, PEER_CLUSTER, ROOT, Json

OWN, FAR = f"{ROOT}.consul", f"{PEER_CLUSTER}.consul"
GATEWAY = f"spiffe://{OWN}/gateway/mesh/dc/dc1"
BY_SERVER_NAME = "envoy.filters.network.sni_cluster"
SERVER_NAMES = [
    *(f"{subset}{name}.default.dc1.internal.{OWN}" for name in SERVICES for subset in ("", "v1.", "v2.")),
    *(f"{name}.default.default.{PEER}.external.{domain}" for name in SERVICES for domain in (OWN, FAR)),
    f"server.dc1.peering.{FAR}",
]


def is_mesh_gateway(listener: Json) -> bool:
    """Return whether a listener passes connections to the cluster of their server name.

    Consul's terminating gateway has that filter too, in the chain that closes unknown connections.
    """
    chains = listener.get("filter_chains", ())
    return any(map(_is_by_name, chains)) and "terminating_gateway." not in str(chains)


def _is_by_name(chain: Json) -> bool:
    return any(network_filter["name"] == BY_SERVER_NAME for network_filter in chain.get("filters", ()))


def gateway_routes(listener: Json, clusters: dict[str, Json], summarize: Callable[[Json], Json]) -> Json:
    """Return where each server name is routed. `clusters` are summaries, and `summarize` summarizes a filter chain."""
    routes_by_name = {}
    for name in SERVER_NAMES:
        chain = _chain_for(listener, name)
        chain_summary = summarize(chain) | ({"Cluster": name} if _is_by_name(chain) else {})
        routes = [route for host in chain_summary["Hosts"] for route in host["Routes"]]
        weighted_names = (cluster_name for route in routes for cluster_name, _ in route["Weights"])
        used_names = {chain_summary["Cluster"], *(route["Cluster"] for route in routes), *weighted_names}
        reached_clusters = {
            cluster_name: clusters[cluster_name] for cluster_name in sorted(used_names & clusters.keys())
        }
        if any(cluster["Endpoints"] for cluster in reached_clusters.values()):
            routes_by_name[name] = {
                "Mutual": chain_summary["Mutual"],
                "Hosts": chain_summary["Hosts"],
                "Clusters": reached_clusters,
            }
    return routes_by_name


def _chain_for(listener: Json, name: str) -> Json:
    """Select a chain as Envoy does: by exact name, then by longest wildcard, then the chain without names."""
    labels = name.split(".")
    for server_name in (name, *(".".join(["*", *labels[cut:]]) for cut in range(1, len(labels))), ""):
        for chain in listener["filter_chains"]:
            if server_name in chain.get("filter_chain_match", {}).get("server_names", [""]):
                return chain
    return {}


def peer_caller(chain: Json, source: str, *, is_http: bool) -> tuple[str, str] | None:
    """Return the certificate's name and the header with which a peer's service arrives. None if TLS refuses it."""
    context = str(chain.get("transport_socket"))
    if FAR not in context and GATEWAY not in context:
        return None
    identity = f"spiffe://{FAR}/ns/default/dc/dc1/svc/{source}"
    if not is_http:
        return identity, ""
    callee = f"spiffe://{OWN}/ns/default/dc/dc1/svc/callee"
    return GATEWAY, f"By={GATEWAY};Hash=1;URI={identity},By={callee};Hash=2;URI={GATEWAY}"
