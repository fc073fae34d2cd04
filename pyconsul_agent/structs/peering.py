"""Cluster peerings, and the arguments and replies of their RPCs (docs/internals/peering.md)."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.structs.base import GoStruct, GoTime, wire
from pyconsul_agent.structs.catalog import Locality, ServiceName
from pyconsul_agent.structs.requests import QueryMeta, WriteRequest
from pyconsul_agent.structs.virtual_ip import PeeredServiceName

DEFAULT_PORT = 8503
PORT_TAG = "grpc_tls_port"
"""The key for a server's peering port, in its gossip tags and in the `consul` service's metadata."""
MESH_GATEWAY_KIND = "mesh-gateway"
SIDECAR_SUFFIX = "-sidecar-proxy"
"""The suffix of the additional name under which a mesh service is exported."""
PEERING_DISABLED = "peering must be enabled to use this endpoint"
TOKEN_REFUSED_ERROR = "a new peering token must be generated"  # noqa: S105  (an error message)
"""The error prefix for a peering token that the issuing cluster rejected. The HTTP API maps it to status 403."""


class PeeringState(enum.IntEnum):
    """The state of a peering. ACTIVE and FAILING are never stored: the leader derives them from the stream."""

    UNDEFINED = 0
    PENDING = 1
    ESTABLISHING = 2
    ACTIVE = 3
    FAILING = 4
    DELETING = 5
    TERMINATED = 6


class RemoteInfo(GoStruct):
    """The location that a peer reports for itself."""

    partition: str = wire("Partition", default="")
    datacenter: str = wire("Datacenter", default="")
    locality: Locality | None = wire("Locality", default=None, json_omit=True)


class StreamStatus(GoStruct):
    """The status of a peering's stream, as seen by the leader."""

    imported_services: tuple[str, ...] | None = wire("ImportedServices", default=None)
    exported_services: tuple[str, ...] | None = wire("ExportedServices", default=None)
    last_heartbeat: GoTime | None = wire("LastHeartbeat", default=None)
    last_receive: GoTime | None = wire("LastReceive", default=None)
    last_send: GoTime | None = wire("LastSend", default=None)
    cause: str = wire("Cause", default="", json_omit=True)
    """A pyconsul extension: why the peering is not active, or what is failing even though it is."""
    since: GoTime | None = wire("Since", default=None, json_omit=True)
    """A pyconsul extension: when this leader first observed the current state."""


class Peering(GoStruct):
    """One end of a peering. The end that generated the token accepts connections, and the other one dials."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    partition: str = wire("Partition", default="", json_omit=True)
    deleted_at: GoTime | None = wire("DeletedAt", default=None, json_omit=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    state: int = wire("State", default=0)
    peer_id: str = wire("PeerID", default="", json_omit=True)
    """The ID of this peering in the accepting cluster. This field and the next three are set only on the dialer."""
    peer_ca_pems: tuple[str, ...] | None = wire("PeerCAPems", default=None, json_omit=True)
    peer_server_name: str = wire("PeerServerName", default="", json_omit=True)
    peer_server_addresses: tuple[str, ...] | None = wire("PeerServerAddresses", default=None, json_omit=True)
    stream_status: StreamStatus | None = wire("StreamStatus", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
    remote: RemoteInfo | None = wire("Remote", default=None)
    manual_server_addresses: tuple[str, ...] | None = wire("ManualServerAddresses", default=None, json_hidden=True)

    @property
    def dial_addresses(self) -> tuple[str, ...]:
        """The addresses to dial, which are empty on the acceptor.

        Manually configured addresses override the addresses that the peer sends.
        """
        return self.manual_server_addresses or self.peer_server_addresses or ()

    @property
    def has_ended(self) -> bool:
        """Whether either cluster has deleted the peering."""
        return self.state in (PeeringState.DELETING, PeeringState.TERMINATED)


class TrustBundle(Record, kw_only=True):
    """The roots of a peer's Connect CA."""

    trust_domain: str = ""
    peer_name: str = ""
    partition: str = ""
    root_pems: tuple[str, ...] | None = None
    exported_partition: str = ""


class PeeringToken(GoStruct):
    """The token that `generate-token` creates for the other cluster, encoded as base64 JSON."""

    ca: tuple[str, ...] | None = wire("CA", default=None)
    manual_server_addresses: tuple[str, ...] | None = wire("ManualServerAddresses", default=None)
    server_addresses: tuple[str, ...] | None = wire("ServerAddresses", default=None)
    server_name: str = wire("ServerName", default="")
    peer_id: str = wire("PeerID", default="")
    establishment_secret: str = wire("EstablishmentSecret", default="", secret=True)
    remote: RemoteInfo = wire("Remote", default=RemoteInfo())


class PeeringRequest(WriteRequest):
    """Arguments of `Peering.GenerateToken`, `Peering.Establish` and `Peering.Delete`."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = wire("PeerName", default="")
    partition: str = wire("Partition", default="")
    meta: Mapping[str, str] | None = wire("Meta", default=None)
    server_external_addresses: tuple[str, ...] | None = wire("ServerExternalAddresses", default=None)
    peering_token: str = wire("PeeringToken", default="", secret=True)
    await_imports: bool = wire("AwaitImports", default=False)
    """Whether `Peering.Establish` waits briefly for the peer's list of services."""


class ExchangeRequest(WriteRequest):
    """Arguments of `Peering.Exchange`, which a server sends to its leader for a dialer."""

    datacenter: str = wire("Datacenter", default="")
    peer_id: str = wire("PeerID", default="")
    establishment_secret: str = wire("EstablishmentSecret", default="", secret=True)


class ExchangeOutcome(GoStruct):
    """The result of a secret exchange: either the stream secret or the reason why the token was rejected."""

    stream_secret: str = wire("StreamSecret", default="", secret=True)
    refusal: str = wire("Refusal", default="")


class PeeringSignRequest(WriteRequest):
    """Arguments of `Peering.Sign`. `key` proves that the caller is a server: only the replicated state has it."""

    datacenter: str = wire("Datacenter", default="")
    csr: str = wire("CSR", default="")
    key: str = wire("Key", default="", secret=True)


class IndexedPeerings(QueryMeta):
    """Reply of `Peering.List`."""

    peerings: tuple[Peering, ...] = wire("Peerings", default=())


class IndexedExports(QueryMeta):
    """Reply of `Peering.Exports`: the peers of each exported service."""

    services: Mapping[str, tuple[str, ...]] | None = wire("Services", default=None)


class IndexedImports(QueryMeta):
    """Reply of `Peering.Imports`: the services that were imported from each peer."""

    services: Mapping[str, tuple[str, ...]] | None = wire("Services", default=None)


class IndexedExportedServiceList(QueryMeta):
    """Reply of `Internal.ExportedPeeredServices`: the exported services of each peer."""

    services: Mapping[str, tuple[ServiceName, ...]] | None = wire("Services", default=None)


class IndexedPeeredServiceList(QueryMeta):
    """Reply of `Internal.PeeredUpstreams`."""

    services: tuple[PeeredServiceName, ...] | None = wire("Services", default=None)


class IndexedMessages(QueryMeta):
    """A reply that contains trust bundles, each encoded as its stored protobuf message."""

    messages: tuple[bytes, ...] = wire("Messages", default=())


class PendingTermination(Record, kw_only=True):
    """A record of a locally deleted peering, kept until the peer has been notified."""

    peering: Peering = Peering()
    secret: str = field(default="", repr=False)
    until_s: int = 0


class TokenExpiry(Record):
    """When the peering token expires whose secret has this SHA-256 digest."""

    secret_digest: str
    expires_at_s: int
