"""All that the resources of one sidecar are made of."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from pyconsul_agent.structs.catalog import NodeService, Upstream
from pyconsul_agent.structs.connect_ca import IndexedCARoots, IssuedCert
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.intention import Intention


@dataclass(frozen=True, slots=True)
class ResolvedUpstream:
    """An upstream with its chain, and the instances by the ID of their target."""

    upstream: Upstream
    chain: CompiledDiscoveryChain
    instances: Mapping[str, Sequence[CheckServiceNode]]


@dataclass(frozen=True, slots=True)
class ProxySnapshot:
    """`default_allow` holds where no intention does. Unless `is_complete`, some upstreams are still being looked up."""

    service: NodeService
    datacenter: str
    roots: IndexedCARoots
    leaf: IssuedCert = field(repr=False)
    intentions: Sequence[Intention]
    default_allow: bool
    upstreams: Sequence[ResolvedUpstream] = ()
    is_complete: bool = True
    problems: Sequence[str] = ()
