"""Prepared queries: the stored row and its parts."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.base import GoStruct, newer_field, wire


class QueryFailoverTarget(GoStruct):
    """A datacenter or peer that a query fails over to."""

    peer: str = wire("Peer", default="")
    datacenter: str = wire("Datacenter", default="")


class QueryDatacenterOptions(GoStruct):
    """A prepared query's failover settings: the nearest datacenters, a list of datacenters, or a list of targets."""

    nearest_n: int = wire("NearestN", default=0)
    datacenters: tuple[str, ...] | None = wire("Datacenters", default=None)
    targets: tuple[QueryFailoverTarget, ...] | None = newer_field("Targets", default=None)


class QueryDNSOptions(GoStruct):
    """The TTL of a query's answers over DNS."""

    ttl: str = wire("TTL", default="")


class QueryTemplateOptions(GoStruct):
    """The options that turn a prepared query into a template, which matches all names with its prefix."""

    type: str = wire("Type", default="")
    regexp: str = wire("Regexp", default="")
    remove_empty_tags: bool = wire("RemoveEmptyTags", default=False)


class ServiceQuery(GoStruct):
    """The instances that a prepared query selects, their order, and its failover."""

    service: str = wire("Service", default="")
    failover: QueryDatacenterOptions = wire("Failover", default=QueryDatacenterOptions())
    only_passing: bool = wire("OnlyPassing", default=False)
    ignore_check_ids: tuple[str, ...] | None = wire("IgnoreCheckIDs", default=None)
    near: str = wire("Near", default="")
    tags: tuple[str, ...] | None = wire("Tags", default=None)
    node_meta: Mapping[str, str] | None = wire("NodeMeta", default=None)
    service_meta: Mapping[str, str] | None = wire("ServiceMeta", default=None)
    connect: bool = wire("Connect", default=False)


class PreparedQuery(GoStruct):
    """A stored service lookup, which is executed by ID or name."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    session: str = wire("Session", default="")
    token: str = wire("Token", default="")
    template: QueryTemplateOptions = wire("Template", default=QueryTemplateOptions())
    service: ServiceQuery = wire("Service", default=ServiceQuery())
    dns: QueryDNSOptions = wire("DNS", default=QueryDNSOptions())
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
