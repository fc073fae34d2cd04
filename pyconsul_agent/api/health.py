"""Health: the instances of a service with their checks, and checks by node, service or status."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Unpack

from pyconsul_agent.api.calls import Call, Query, ReadOptions, escaped, reading
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import Document, FrozenDict, go, many

Status = Literal["passing", "warning", "critical"]
"""The status of a health check."""
STATUSES: tuple[Status, ...] = ("passing", "warning", "critical")


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """A check and its last result. `service_id` is empty for a check of the node."""

    id: str = field(metadata=go("CheckID"))
    name: str
    node: str
    status: str
    output: str
    notes: str
    service_id: str
    service_name: str
    type: str
    peer: str = field(default="", repr=False, metadata=go("PeerName"))


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the catalog. `peer` is the cluster peer from which it was imported, and empty for a local one."""

    name: str = field(metadata=go("Node"))
    id: str
    address: str
    datacenter: str
    tagged_addresses: Mapping[str, str]
    meta: Mapping[str, str]
    peer: str = field(default="", repr=False, metadata=go("PeerName"))


@dataclass(frozen=True, slots=True)
class ServiceInfo:
    """A service as it is registered. An empty `address` stands for that of its node."""

    name: str = field(metadata=go("Service"))
    id: str
    address: str
    port: int
    tags: tuple[str, ...]
    meta: Mapping[str, str]
    kind: str
    weights: Mapping[str, int]
    tagged_addresses: Document = field(repr=False)
    proxy: Document = field(repr=False)
    connect: Document = field(repr=False)


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance. `address` is its own, else its node's; `status` is the worst of its and its node's `checks`.

    `peer` is the cluster peer from which it was imported, and empty for a local one.
    The output of a check does not affect `==`, so it does not trigger a watch.
    """

    name: str
    id: str
    node: str
    address: str
    port: int
    tags: tuple[str, ...]
    meta: Mapping[str, str]
    status: Status = "passing"
    datacenter: str = field(default="", compare=False, repr=False)
    weight: int = field(default=1, compare=False, repr=False)
    """Its share of requests in its present status, as in SRV records."""
    checks: tuple[HealthCheck, ...] = field(default=(), compare=False, repr=False)
    peer: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        if not isinstance(self.meta, FrozenDict):
            object.__setattr__(self, "meta", FrozenDict(self.meta))


@dataclass(frozen=True, slots=True)
class _Row:
    node: Node
    service: ServiceInfo
    checks: tuple[HealthCheck, ...]


class Health(Group[M]):
    """`consul.health`: instances and checks."""

    @operation
    def instances(
        self,
        service: str,
        *,
        tag: str | Sequence[str] = "",
        passing: bool = True,
        near: str = "",
        node_meta: Mapping[str, str] | None = None,
        via: Literal["service", "connect", "ingress"] = "service",
        **options: Unpack[ReadOptions],
    ) -> Call[list[Instance]]:
        """List the instances that have every `tag`, the closest to the node `near` ("_agent": this one) first.

        `via="connect"` gives the ports that speak mutual TLS for the service, `via="ingress"` its ingress gateways.
        """
        return read_instances(service, {"passing": passing, "tag": tag, **nearby(near, node_meta)}, options, via)

    @operation
    def service_checks(self, service: str, **options: Unpack[ReadOptions]) -> Call[list[HealthCheck]]:
        """List the checks of every instance of a service."""
        return reading(f"/v1/health/checks/{escaped(service)}", many(HealthCheck), options, filters=True)

    @operation
    def node_checks(self, node: str, **options: Unpack[ReadOptions]) -> Call[list[HealthCheck]]:
        """List the checks of a node and of its services."""
        return reading(f"/v1/health/node/{escaped(node)}", many(HealthCheck), options, filters=True)

    @operation
    def checks(self, status: Status | None = None, **options: Unpack[ReadOptions]) -> Call[list[HealthCheck]]:
        """List all checks in the datacenter, or those with a status."""
        state = "any" if status is None else checked_status(status)
        return reading(f"/v1/health/state/{state}", many(HealthCheck), options, filters=True)


def read_instances(service: str, query: Query, options: ReadOptions, via: str = "service") -> Call[list[Instance]]:
    """The read of a service's instances."""
    if via not in ("service", "connect", "ingress"):
        raise ValueError(f"via must be service, connect or ingress: {via!r}")
    return reading(f"/v1/health/{via}/{escaped(service)}", instances_of, options, query, filters=True)


def instances_of(rows: Any) -> list[Instance]:
    """The reader of rows with `Node`, `Service` and `Checks`."""
    return [instance_of(row.node, row.service, row.checks) for row in many(_Row)(rows)]


def instance_of(node: Node, service: ServiceInfo, checks: tuple[HealthCheck, ...]) -> Instance:
    """A service on its node."""
    status = worst(check.status for check in checks)
    weight = service.weights.get(status.title(), int(status != "critical"))
    return Instance(
        service.name,
        service.id,
        node.name,
        service.address or node.address,
        service.port,
        service.tags,
        service.meta,
        status,
        node.datacenter,
        weight,
        checks,
        node.peer,
    )


def worst(statuses: Iterable[str]) -> Status:
    """The status of something with these checks. One that is not known counts as critical."""
    found = set(statuses) - {"passing"}
    return "critical" if found - {"warning"} else "warning" if found else "passing"


def checked_status(status: Status) -> Status:
    """Raises ValueError."""
    if status not in STATUSES:
        raise ValueError(f"a status must be one of {', '.join(STATUSES)}: {status!r}")
    return status


def nearby(near: str, node_meta: Mapping[str, str] | None) -> Query:
    """The parameters that sort and select by node."""
    return {"near": near, "node-meta": [f"{key}:{value}" for key, value in (node_meta or {}).items()]}
