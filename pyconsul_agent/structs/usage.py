"""The request and reply of `Operator.Usage`: counts of nodes, services and instances."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.requests import DCSpecificRequest, QueryMeta


class OperatorUsageRequest(DCSpecificRequest):
    """Arguments of `Operator.Usage`."""

    all_datacenters: bool = wire("Global", default=False)


class ServiceUsage(GoStruct):
    """The counts of one datacenter's nodes, services and instances."""

    services: int = wire("Services", default=0)
    service_instances: int = wire("ServiceInstances", default=0)
    connect_service_instances: Mapping[str, int] | None = wire("ConnectServiceInstances", default=None)
    billable_service_instances: int = wire("BillableServiceInstances", default=0)
    nodes: int = wire("Nodes", default=0)


class Usage(QueryMeta):
    """The reply of `Operator.Usage`: the counts for each datacenter."""

    usage: Mapping[str, ServiceUsage] | None = wire("Usage", default=None)


class HealthSummary(GoStruct):
    """The counts by health status for one node, service or check name."""

    name: str = wire("Name", default="", json_omit=True)
    total: int = wire("Total", default=0)
    passing: int = wire("Passing", default=0)
    warning: int = wire("Warning", default=0)
    critical: int = wire("Critical", default=0)


class CatalogSummary(GoStruct):
    """The health of nodes, services and checks, as counts."""

    nodes: tuple[HealthSummary, ...] | None = wire("Nodes", default=None)
    services: tuple[HealthSummary, ...] | None = wire("Services", default=None)
    checks: tuple[HealthSummary, ...] | None = wire("Checks", default=None)
