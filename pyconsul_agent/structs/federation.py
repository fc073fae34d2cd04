"""Federation states: the mesh gateways of each datacenter, kept in every datacenter."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.base import GoStruct, GoTime, wire
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions, WriteRequest


class FederationState(GoStruct):
    """The mesh gateways of one datacenter."""

    datacenter: str = wire("Datacenter", default="")
    mesh_gateways: tuple[CheckServiceNode, ...] | None = wire("MeshGateways", default=None, json_omit=True)
    updated_at: GoTime = wire("UpdatedAt", default=GoTime())
    primary_modify_index: int = wire("PrimaryModifyIndex", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class FederationStateRequest(WriteRequest):
    """Arguments of `FederationState.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    state: FederationState | None = wire("State", default=None)


class FederationStateQuery(QueryOptions):
    """A request for a datacenter's federation state (Consul's `FederationStateQuery`).

    compat: the field names are swapped (observed with 1.8.7). `Datacenter` is the datacenter whose state is requested.
    `TargetDatacenter` is where the call is routed, which every other request calls `Datacenter`.
    """

    datacenter: str = wire("TargetDatacenter", default="")
    target_datacenter: str = wire("Datacenter", default="")


class FederationStateResponse(QueryMeta):
    """Reply of `FederationState.Get`."""

    state: FederationState | None = wire("State", default=None)


class IndexedFederationStates(QueryMeta):
    """Reply of `FederationState.List`."""

    states: tuple[FederationState, ...] | None = wire("States", default=None)


class DatacenterIndexedCheckServiceNodes(QueryMeta):
    """Reply of `FederationState.ListMeshGateways`."""

    datacenter_nodes: Mapping[str, tuple[CheckServiceNode, ...] | None] | None = wire("DatacenterNodes", default=None)
