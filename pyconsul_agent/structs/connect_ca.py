"""Data types of the Connect CA: roots, configuration, built-in provider state and certificates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.structs.base import GoStruct, GoTime, newer_field, wire
from pyconsul_agent.structs.requests import QueryMeta, WriteRequest

NOT_INITIALIZED_ERROR = "CA has not finished initializing"
RATE_LIMITED = "Rate limit reached, try again later"
SEALED_CA_STATE_ID = "pyconsul-sealed-v1"
"""The ID of the provider state record that contains the encrypted CA in a `snapshot save` archive."""


def trust_domain(cluster_id: str) -> str:
    """Return the trust domain of a cluster's identities."""
    return f"{cluster_id}.consul".lower()


class CARoot(GoStruct):
    """A root certificate of the mesh with its intermediates; one root is active."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    serial_number: int = wire("SerialNumber", default=0)
    signing_key_id: str = wire("SigningKeyID", default="")
    external_trust_domain: str = wire("ExternalTrustDomain", default="")
    not_before: GoTime = wire("NotBefore", default=GoTime())
    not_after: GoTime = wire("NotAfter", default=GoTime())
    root_cert: str = wire("RootCert", default="")
    intermediate_certs: tuple[str, ...] | None = wire("IntermediateCerts", default=None)
    signing_cert: str = wire("SigningCert", default="", json_omit=True)
    signing_key: str = wire("SigningKey", default="", json_omit=True)
    active: bool = wire("Active", default=False)
    rotated_out_at: GoTime = wire("RotatedOutAt", default=GoTime(), json_hidden=True)
    private_key_type: str = wire("PrivateKeyType", default="")
    private_key_bits: int = wire("PrivateKeyBits", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class CAConfiguration(GoStruct):
    """The CA's provider and its settings; `cluster_id` determines the trust domain."""

    cluster_id: str = wire("ClusterID", default="", json_hidden=True)
    provider: str = wire("Provider", default="")
    config: Mapping[str, Any] | None = wire("Config", default=None)
    state: Mapping[str, str] | None = wire("State", default=None)
    force_without_cross_signing: bool = wire("ForceWithoutCrossSigning", default=False, snake=True)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class CAConsulProviderState(GoStruct):
    """The key and certificates of the built-in provider."""

    id: str = wire("ID", default="")
    private_key: str = wire("PrivateKey", default="")
    root_cert: str = wire("RootCert", default="")
    intermediate_cert: str = wire("IntermediateCert", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class CARequest(WriteRequest):
    """A request to change the CA's roots, configuration or provider state."""

    op: str = wire("Op", default="")
    datacenter: str = wire("Datacenter", default="")
    index: int = wire("Index", default=0)
    roots: tuple[CARoot, ...] | None = wire("Roots", default=None)
    config: CAConfiguration | None = wire("Config", default=None)
    provider_state: CAConsulProviderState | None = wire("ProviderState", default=None)


class CALeafRequest(WriteRequest):
    """The Raft command that allocates an index for a leaf certificate."""

    op: str = wire("Op", default="")
    datacenter: str = wire("Datacenter", default="")


class CASignRequest(WriteRequest):
    """Arguments of `ConnectCA.Sign` and `ConnectCA.SignIntermediate`."""

    datacenter: str = wire("Datacenter", default="")
    csr: str = wire("CSR", default="")


class IndexedCARoots(QueryMeta):
    """Reply of `ConnectCA.Roots`."""

    active_root_id: str = wire("ActiveRootID", default="")
    trust_domain: str = wire("TrustDomain", default="")
    roots: tuple[CARoot, ...] | None = wire("Roots", default=None)


class IssuedCert(GoStruct):
    """A signed leaf certificate of a service or an agent."""

    serial_number: str = wire("SerialNumber", default="")
    cert_pem: str = wire("CertPEM", default="")
    private_key_pem: str = wire("PrivateKeyPEM", default="", json_omit=True)
    service: str = wire("Service", default="", json_omit=True)
    service_uri: str = wire("ServiceURI", default="", json_omit=True)
    agent: str = wire("Agent", default="", json_omit=True)
    agent_uri: str = wire("AgentURI", default="", json_omit=True)
    server_uri: str = newer_field("ServerURI", default="")
    kind: str = newer_field("Kind", default="")
    kind_uri: str = newer_field("KindURI", default="")
    valid_after: GoTime = wire("ValidAfter", default=GoTime())
    valid_before: GoTime = wire("ValidBefore", default=GoTime())
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class SignedResponse(GoStruct):
    """The auto-encrypt response: an agent's certificate and the root certificates that it should trust."""

    issued_cert: IssuedCert = wire("IssuedCert", default=IssuedCert())
    connect_ca_roots: IndexedCARoots = wire("ConnectCARoots", default=IndexedCARoots())
    manual_ca_roots: tuple[str, ...] | None = wire("ManualCARoots", default=None)
    gossip_key: str = wire("GossipKey", default="")
    verify_server_hostname: bool = wire("VerifyServerHostname", default=False)
