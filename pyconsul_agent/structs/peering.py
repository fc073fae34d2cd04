"""Replies of the cluster peering RPCs, which only agents of Consul 1.13 and later call."""

from __future__ import annotations

from pyconsul_agent.structs.base import wire
from pyconsul_agent.structs.requests import QueryMeta
from pyconsul_agent.structs.virtual_ip import PeeredServiceName


class IndexedPeeredServiceList(QueryMeta):
    """Reply of `Internal.PeeredUpstreams`."""

    services: tuple[PeeredServiceName, ...] | None = wire("Services", default=None)


class IndexedMessages(QueryMeta):
    """Peerings or trust bundles, each as the protobuf message that a leader of Consul has stored."""

    messages: tuple[bytes, ...] = wire("Messages", default=())
