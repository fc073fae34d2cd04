"""Config entries for cluster peering."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from pyconsul_agent.structs.base import Open, newer_field, wire


class ServiceConsumer(Open):
    """A peer, partition or sameness group to which a service is exported."""

    partition: str = wire("Partition", default="", json_omit=True)
    peer: str = wire("Peer", default="", json_omit=True, alias="peer_name")
    sameness_group: str = wire("SamenessGroup", default="", json_omit=True)


class ExportedService(Open):
    """An exported service and its consumers."""

    name: str = wire("Name", default="")
    namespace: str = wire("Namespace", default="", json_omit=True)
    consumers: tuple[ServiceConsumer, ...] | None = wire("Consumers", default=None, json_omit=True)


class ExportedServicesConfigEntry(Open):
    """The `exported-services` config entry: the services that cluster peers may use."""

    KIND: ClassVar[str] = "exported-services"

    name: str = wire("Name", default="")
    services: tuple[ExportedService, ...] | None = wire("Services", default=None, json_omit=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class SamenessGroupMember(Open):
    """A partition or peer in a sameness group."""

    partition: str = wire("Partition", default="", json_omit=True)
    peer: str = wire("Peer", default="", json_omit=True)


class SamenessGroupConfigEntry(Open):
    """The `sameness-group` config entry: partitions and peers whose same-named services are interchangeable."""

    KIND: ClassVar[str] = "sameness-group"

    name: str = wire("Name", default="")
    default_for_failover: bool = wire("DefaultForFailover", default=False, json_omit=True)
    include_local: bool = wire("IncludeLocal", default=False, json_omit=True)
    members: tuple[SamenessGroupMember, ...] | None = wire("Members", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
