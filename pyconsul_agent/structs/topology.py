"""A service's upstreams and downstreams, as the web UI draws them."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.intention import IntentionDecisionSummary
from pyconsul_agent.structs.requests import QueryMeta


class ServiceTopology(GoStruct):
    """The upstreams and downstreams of a service, and whether intentions allow each connection."""

    upstreams: tuple[CheckServiceNode, ...] | None = wire("Upstreams", default=None)
    downstreams: tuple[CheckServiceNode, ...] | None = wire("Downstreams", default=None)
    upstream_decisions: Mapping[str, IntentionDecisionSummary] | None = wire("UpstreamDecisions", default=None)
    downstream_decisions: Mapping[str, IntentionDecisionSummary] | None = wire("DownstreamDecisions", default=None)
    metrics_protocol: str = wire("MetricsProtocol", default="")
    transparent_proxy: bool = wire("TransparentProxy", default=False)
    upstream_sources: Mapping[str, str] | None = wire("UpstreamSources", default=None)
    downstream_sources: Mapping[str, str] | None = wire("DownstreamSources", default=None)


class IndexedServiceTopology(QueryMeta):
    """Reply of `Internal.ServiceTopology`."""

    service_topology: ServiceTopology | None = wire("ServiceTopology", default=None)
    filtered_by_acls: bool = wire("FilteredByACLs", default=False)
