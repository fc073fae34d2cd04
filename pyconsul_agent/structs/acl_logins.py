"""Auth method configurations, and the identity fields that each method extracts from a login."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.base import GoStruct, wire


class JWTConfig(GoStruct):
    """The `Config` of an auth method of type `jwt`."""

    jwt_supported_algs: tuple[str, ...] | None = wire("JWTSupportedAlgs", default=None)
    bound_audiences: tuple[str, ...] | None = wire("BoundAudiences", default=None)
    claim_mappings: Mapping[str, str] | None = wire("ClaimMappings", default=None)
    list_claim_mappings: Mapping[str, str] | None = wire("ListClaimMappings", default=None)
    oidc_discovery_url: str = wire("OIDCDiscoveryURL", default="")
    oidc_discovery_ca_cert: str = wire("OIDCDiscoveryCACert", default="")
    jwks_url: str = wire("JWKSURL", default="")
    jwks_ca_cert: str = wire("JWKSCACert", default="")
    jwt_validation_pub_keys: tuple[str, ...] | None = wire("JWTValidationPubKeys", default=None)
    bound_issuer: str = wire("BoundIssuer", default="")
    expiration_leeway: int = wire("ExpirationLeeway", default=0)
    not_before_leeway: int = wire("NotBeforeLeeway", default=0)
    clock_skew_leeway: int = wire("ClockSkewLeeway", default=0)


class KubernetesConfig(GoStruct):
    """The `Config` of an auth method of type `kubernetes`."""

    host: str = wire("Host", default="")
    ca_cert: str = wire("CACert", default="")
    service_account_jwt: str = wire("ServiceAccountJWT", default="")


class JWTFields(GoStruct):
    """The fields of a JWT that selectors can use."""

    value: Mapping[str, str] | None = wire("value", default=None)
    list: Mapping[str, tuple[str, ...]] | None = wire("list", default=None)


class ServiceAccount(GoStruct):
    """The service account under which a pod runs."""

    namespace: str = wire("namespace", default="")
    name: str = wire("name", default="")
    uid: str = wire("uid", default="")


class KubernetesFields(GoStruct):
    """The fields of a service account that selectors can use."""

    service_account: ServiceAccount = wire("serviceaccount", default=ServiceAccount())
