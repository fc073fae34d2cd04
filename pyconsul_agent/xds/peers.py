"""Decides which root certificates of cluster peers to trust, and how to connect to imported services."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from pyconsul_agent.primitives import patterns
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.catalog import PeeringServiceMeta, Upstream
from pyconsul_agent.structs.discovery_chain import (
    CompiledDiscoveryChain,
    DiscoveryGraphNode,
    DiscoveryResolver,
    DiscoveryTarget,
)
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.peering import TrustBundle
from pyconsul_agent.xds.settings import Settings
from pyconsul_agent.xds.snapshot import PeerTrust

_DNS_NAME_PATTERN = patterns.pattern(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")
NO_BUNDLE_MESSAGE = (
    "this cluster has no trust bundle for the peer, so mesh traffic is denied. Either the peering does not exist or "
    "has never connected, or both clusters have the same trust domain"
)


def peer_trusts(bundles: Iterable[TrustBundle], own_domain: str) -> tuple[dict[str, PeerTrust], dict[str, str]]:
    """Return the trust domain and roots of each usable peer, and the reason why each other peer is not trusted.

    Each peer declares its own trust domain, and federated datacenters share a domain and its roots. If several peers
    declare the same domain, only their common roots are trusted, so no peer can add a root to another's domain.
    """
    bundles_by_domain: dict[str, list[TrustBundle]] = {}
    for bundle in bundles:
        bundles_by_domain.setdefault(bundle.trust_domain.lower(), []).append(bundle)
    trusts: dict[str, PeerTrust] = {}
    refusals: dict[str, str] = {}
    for domain, group in bundles_by_domain.items():
        names = tuple(sorted(trust.peer_name.lower() for trust in group))
        roots = set.intersection(*({pem.strip() for pem in trust.root_pems or ()} for trust in group))
        partition = group[0].exported_partition or "default"
        if domain == own_domain.lower():
            cause = "the peer has the same trust domain as this cluster"
        elif not (_DNS_NAME_PATTERN.fullmatch(domain) and _DNS_NAME_PATTERN.fullmatch(partition)):
            cause = "the peer's trust domain or partition is not a valid name"
        elif not roots:
            cause = f"the peers {', '.join(names)} share a trust domain but have no root certificate in common"
        else:
            trusts |= dict.fromkeys(names, PeerTrust(names, domain, tuple(sorted(roots)), partition))
            continue
        refusals |= dict.fromkeys(names, f"{cause}, so mesh traffic is denied")
    return trusts, refusals


def imported_meta(instances: Sequence[CheckServiceNode], trust: PeerTrust | None) -> PeeringServiceMeta | None:
    """Return an imported service's server name, identities and protocol, or None if it cannot be called.

    These values come from the peer, so names outside its trust domain are dropped.
    """
    peer_metas = (instance.service.connect.peer_meta for instance in instances if instance.service is not None)
    meta = next((peer_meta for peer_meta in peer_metas if peer_meta is not None), None)
    if meta is None or trust is None or not meta.sni:
        return None
    name = meta.sni[0].lower()
    identities = tuple(uri for uri in meta.spiffe_id or () if uri.startswith(trust.prefix))
    if not (identities and _DNS_NAME_PATTERN.fullmatch(name) and name.endswith(f".external.{trust.trust_domain}")):
        return None
    return PeeringServiceMeta(sni=(name,), spiffe_id=identities, protocol=meta.protocol)


def peer_chain(upstream: Upstream, datacenter: str, exported_protocol: str) -> CompiledDiscoveryChain:
    """Build a single-target discovery chain for an upstream in a peer cluster. Raises ValueError."""
    settings = Settings(upstream.config)
    name = upstream.destination_name
    peer = upstream.destination_peer
    key = f"{name}.default.default.external.{peer}"
    timeout = Duration(settings.ms_as_ns("connect_timeout_ms") or 0)
    return CompiledDiscoveryChain(
        service_name=name,
        datacenter=datacenter,
        protocol=settings.protocol() or exported_protocol.lower() or "tcp",
        start_node=key,
        nodes={key: DiscoveryGraphNode(resolver=DiscoveryResolver(default=True, target=key, connect_timeout=timeout))},
        targets={key: DiscoveryTarget(id=key, service=name, peer=peer, mesh_gateway=upstream.mesh_gateway)},
    )
