"""Data types of the nested blocks that config entries gained after Consul 1.10.

Loaded when the first entry is decoded.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.base import Open, newer_field, wire

ESCAPED_SLASHES_ACTIONS = (
    "IMPLEMENTATION_SPECIFIC_DEFAULT",
    "KEEP_UNCHANGED",
    "REJECT_REQUEST",
    "UNESCAPE_AND_REDIRECT",
    "UNESCAPE_AND_FORWARD",
)
UNDERSCORES_ACTIONS = ("ALLOW", "REJECT_REQUEST", "DROP_HEADER")
RETRY_CONDITIONS = frozenset(
    {"5xx", "gateway-error", "reset", "connect-failure", "envoy-ratelimited", "retriable-4xx", "refused-stream"}
    | {"cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable"}
)
CIPHER_SUITES = {
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
}
"""Maps each valid `CipherSuites` value to its Envoy and OpenSSL name."""


class DestinationConfig(Open):
    """The addresses and port of a service outside the catalog, reached through a terminating gateway."""

    addresses: tuple[str, ...] | None = wire("Addresses", default=None, json_omit=True)
    port: int = wire("Port", default=0, json_omit=True)


class MeshDirectionalTLSConfig(Open):
    """TLS versions and cipher suites for one direction of mesh traffic."""

    tls_min_version: str = wire("TLSMinVersion", default="", json_omit=True)
    tls_max_version: str = wire("TLSMaxVersion", default="", json_omit=True)
    cipher_suites: tuple[str, ...] | None = wire("CipherSuites", default=None, json_omit=True)


class MeshTLSConfig(Open):
    """The mesh's TLS settings for incoming and outgoing connections."""

    incoming: MeshDirectionalTLSConfig | None = wire("Incoming", default=None, json_omit=True)
    outgoing: MeshDirectionalTLSConfig | None = wire("Outgoing", default=None, json_omit=True)


class RequestNormalizationMeshConfig(Open):
    """How a proxy normalizes a request before it applies intentions."""

    insecure_disable_path_normalization: bool = wire("InsecureDisablePathNormalization", default=False, json_omit=True)
    merge_slashes: bool = wire("MergeSlashes", default=False, json_omit=True)
    path_with_escaped_slashes_action: str = wire("PathWithEscapedSlashesAction", default="", json_omit=True)
    headers_with_underscores_action: str = wire("HeadersWithUnderscoresAction", default="", json_omit=True)

    def problem(self) -> str | None:
        """Return an error message if either action is unknown to Envoy, or None if both are valid."""
        for name, action, valid_actions in (
            ("PathWithEscapedSlashesAction", self.path_with_escaped_slashes_action, ESCAPED_SLASHES_ACTIONS),
            ("HeadersWithUnderscoresAction", self.headers_with_underscores_action, UNDERSCORES_ACTIONS),
        ):
            if action and action not in valid_actions:
                return f"RequestNormalization.{name} must be one of {', '.join(valid_actions)}"
        return None


class MeshDirectionalHTTPConfig(Open):
    """The mesh's HTTP settings for one direction of traffic."""

    request_normalization: RequestNormalizationMeshConfig | None = wire(
        "RequestNormalization", default=None, json_omit=True
    )


class MeshHTTPConfig(Open):
    """The mesh's HTTP settings."""

    sanitize_x_forwarded_client_cert: bool = wire("SanitizeXForwardedClientCert", default=False)
    incoming: MeshDirectionalHTTPConfig | None = newer_field("Incoming", default=None)

    @property
    def normalization(self) -> RequestNormalizationMeshConfig:
        """The settings for incoming requests, or their defaults."""
        config = self.incoming.request_normalization if self.incoming else None
        return config or RequestNormalizationMeshConfig()


class PeeringMeshConfig(Open):
    """Whether the control traffic of cluster peering goes through mesh gateways."""

    peer_through_mesh_gateways: bool = wire("PeerThroughMeshGateways", default=False)


class GatewayTLSSDSConfig(Open):
    """The secret discovery service (SDS) from which a gateway gets a certificate."""

    cluster_name: str = wire("ClusterName", default="", json_omit=True)
    cert_resource: str = wire("CertResource", default="", json_omit=True)


class GatewayServiceTLSConfig(Open):
    """The certificate source of one service on an ingress listener."""

    sds: GatewayTLSSDSConfig | None = wire("SDS", default=None, json_omit=True)


class HTTPHeaderModifiers(Open):
    """Headers to add, set or remove in a request or a response."""

    add: Mapping[str, str] | None = wire("Add", default=None, json_omit=True)
    set: Mapping[str, str] | None = wire("Set", default=None, json_omit=True)
    remove: tuple[str, ...] | None = wire("Remove", default=None, json_omit=True)


class ServiceResolverFailoverPolicy(Open):
    """The order in which failover targets are tried."""

    mode: str = wire("Mode", default="", json_omit=True)
    regions: tuple[str, ...] | None = wire("Regions", default=None, json_omit=True)


class ServiceResolverPrioritizeByLocality(Open):
    """Whether instances in the caller's own locality are preferred."""

    mode: str = wire("Mode", default="", json_omit=True)


class ServiceResolverFailoverTarget(Open):
    """One service, subset, datacenter or peer to fail over to."""

    service: str = wire("Service", default="", json_omit=True)
    service_subset: str = wire("ServiceSubset", default="", json_omit=True)
    partition: str = wire("Partition", default="", json_omit=True)
    namespace: str = wire("Namespace", default="", json_omit=True)
    datacenter: str = wire("Datacenter", default="", json_omit=True)
    peer: str = wire("Peer", default="", json_omit=True)


class IntentionJWTClaimVerification(Open):
    """The value that a claim of a token must have."""

    path: tuple[str, ...] | None = wire("Path", default=None, json_omit=True)
    value: str = wire("Value", default="", json_omit=True)


class IntentionJWTProvider(Open):
    """A `jwt-provider` whose tokens an intention accepts, and the claims that it requires."""

    name: str = wire("Name", default="", json_omit=True)
    verify_claims: tuple[IntentionJWTClaimVerification, ...] | None = wire("VerifyClaims", default=None, json_omit=True)


class IntentionJWTRequirement(Open):
    """The providers whose tokens an intention requires."""

    providers: tuple[IntentionJWTProvider, ...] | None = wire("Providers", default=None, json_omit=True)
