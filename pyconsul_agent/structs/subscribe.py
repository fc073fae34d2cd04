"""Requests and events of streaming health subscriptions (Consul's `pbsubscribe`)."""

from __future__ import annotations

import enum

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.health import CheckServiceNode


class Topic(enum.IntEnum):
    """The topics that a client can subscribe to."""

    SERVICE_HEALTH = 1
    """The instances of a service."""
    SERVICE_HEALTH_CONNECT = 2
    """The instances that offer Connect for a service."""


class CatalogOp(enum.IntEnum):
    """The kind of catalog change that an event reports for a service instance."""

    REGISTER = 0
    DEREGISTER = 1


class NamedSubject(GoStruct):
    """The subscription subject that Consul 1.13 and later agents use to identify the service."""

    key: str = wire("Key", default="")
    peer_name: str = wire("PeerName", default="")


class SubscribeRequest(GoStruct):
    """A subscription to the service named `key`. `index` is the last one seen, or 0 to get a full snapshot."""

    topic: int = wire("Topic", default=0)
    key: str = wire("Key", default="")
    token: str = wire("Token", default="")
    index: int = wire("Index", default=0)
    datacenter: str = wire("Datacenter", default="")
    namespace: str = wire("Namespace", default="")
    peer_name: str = wire("PeerName", default="")
    named_subject: NamedSubject | None = wire("NamedSubject", default=None)


class ServiceHealthUpdate(GoStruct):
    """An instance that was added, changed or (if `op` is `CatalogOp.DEREGISTER`) removed."""

    op: int = wire("Op", default=0)
    check_service_node: CheckServiceNode | None = wire("CheckServiceNode", default=None)


class EventBatch(GoStruct):
    """A batch of events that share one Raft index."""

    events: tuple[SubscribeEvent, ...] | None = wire("Events", default=None)


class SubscribeEvent(GoStruct):
    """An event with its index. Exactly one of the other four fields is set."""

    index: int = wire("Index", default=0)
    end_of_snapshot: bool = wire("EndOfSnapshot", default=False)
    new_snapshot_to_follow: bool = wire("NewSnapshotToFollow", default=False)
    event_batch: EventBatch | None = wire("EventBatch", default=None)
    service_health: ServiceHealthUpdate | None = wire("ServiceHealth", default=None)
