"""The `jwt-provider` config entry: the issuer and keys of tokens that intentions may require."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from pyconsul_agent.structs.base import Duration, Open, newer_field, wire


class LocalJWKS(Open):
    """A key set that is given inline or as a file."""

    jwks: str = wire("JWKS", default="", json_omit=True)
    filename: str = wire("Filename", default="", json_omit=True)


class RetryPolicyBackOff(Open):
    """The initial and maximum delay between attempts to fetch a key set."""

    base_interval: Duration = wire("BaseInterval", default=Duration(0), json_omit=True)
    max_interval: Duration = wire("MaxInterval", default=Duration(0), json_omit=True)


class JWKSRetryPolicy(Open):
    """The retry policy for fetching a key set."""

    num_retries: int = wire("NumRetries", default=0, json_omit=True)
    retry_policy_back_off: RetryPolicyBackOff | None = wire("RetryPolicyBackOff", default=None, json_omit=True)


class JWKSTLSCertProviderInstance(Open):
    """The Envoy certificate provider that supplies the CA for the JWKS server."""

    instance_name: str = wire("InstanceName", default="", json_omit=True)
    certificate_name: str = wire("CertificateName", default="", json_omit=True)


class JWKSTLSCertTrustedCA(Open):
    """The CA for the JWKS server, given as a file, an environment variable or inline data."""

    filename: str = wire("Filename", default="", json_omit=True)
    environment_variable: str = wire("EnvironmentVariable", default="", json_omit=True)
    inline_string: str = wire("InlineString", default="", json_omit=True)
    inline_bytes: bytes | None = wire("InlineBytes", default=None, json_omit=True)


class JWKSTLSCertificate(Open):
    """The settings for verifying the JWKS server's certificate."""

    ca_certificate_provider_instance: JWKSTLSCertProviderInstance | None = wire(
        "CaCertificateProviderInstance", default=None, json_omit=True
    )
    trusted_ca: JWKSTLSCertTrustedCA | None = wire("TrustedCA", default=None, json_omit=True)


class JWKSCluster(Open):
    """The settings that Envoy uses to connect to the JWKS server."""

    discovery_type: str = wire("DiscoveryType", default="", json_omit=True)
    tls_certificates: JWKSTLSCertificate | None = wire("TLSCertificates", default=None, json_omit=True)
    connect_timeout: Duration = wire("ConnectTimeout", default=Duration(0), json_omit=True)


class RemoteJWKS(Open):
    """A key set that is fetched from a URI."""

    uri: str = wire("URI", default="", json_omit=True)
    request_timeout_ms: int = wire("RequestTimeoutMs", default=0, json_omit=True)
    cache_duration: Duration = wire("CacheDuration", default=Duration(0), json_omit=True)
    fetch_asynchronously: bool = wire("FetchAsynchronously", default=False, json_omit=True)
    use_sni: bool = newer_field("UseSNI", default=False)
    """Stored for clients that read it back. Envoy is always told to send SNI."""
    retry_policy: JWKSRetryPolicy | None = wire("RetryPolicy", default=None, json_omit=True)
    jwks_cluster: JWKSCluster | None = wire("JWKSCluster", default=None, json_omit=True)


class JSONWebKeySet(Open):
    """The keys that verify a provider's tokens: local or remote."""

    local: LocalJWKS | None = wire("Local", default=None, json_omit=True)
    remote: RemoteJWKS | None = wire("Remote", default=None, json_omit=True)


class JWTLocationHeader(Open):
    """The header that carries a token."""

    name: str = wire("Name", default="", json_omit=True)
    value_prefix: str = wire("ValuePrefix", default="", json_omit=True)
    forward: bool = wire("Forward", default=False, json_omit=True)


class JWTLocationQueryParam(Open):
    """The query parameter that carries a token."""

    name: str = wire("Name", default="", json_omit=True)


class JWTLocationCookie(Open):
    """The cookie that carries a token."""

    name: str = wire("Name", default="", json_omit=True)


class JWTLocation(Open):
    """A location in a request where Envoy looks for a JWT."""

    header: JWTLocationHeader | None = wire("Header", default=None, json_omit=True)
    query_param: JWTLocationQueryParam | None = wire("QueryParam", default=None, json_omit=True)
    cookie: JWTLocationCookie | None = wire("Cookie", default=None, json_omit=True)


class JWTForwardingConfig(Open):
    """The header in which a verified token's payload is passed to the service."""

    header_name: str = wire("HeaderName", default="", json_omit=True)
    pad_forward_payload_header: bool = wire("PadForwardPayloadHeader", default=False)


class JWTCacheConfig(Open):
    """How many verified tokens are cached."""

    size: int = wire("Size", default=0, json_omit=True)


class JWTProviderConfigEntry(Open):
    """The `jwt-provider` config entry: an issuer, its keys, and where requests carry its tokens."""

    KIND: ClassVar[str] = "jwt-provider"

    kind: str = wire("Kind", default="", json_omit=True)
    name: str = wire("Name", default="", json_omit=True)
    json_web_key_set: JSONWebKeySet | None = wire("JSONWebKeySet", default=None, json_omit=True)
    issuer: str = wire("Issuer", default="", json_omit=True)
    audiences: tuple[str, ...] | None = wire("Audiences", default=None, json_omit=True)
    locations: tuple[JWTLocation, ...] | None = wire("Locations", default=None, json_omit=True)
    forwarding: JWTForwardingConfig | None = wire("Forwarding", default=None, json_omit=True)
    clock_skew_seconds: int = wire("ClockSkewSeconds", default=0, json_omit=True)
    cache_config: JWTCacheConfig | None = wire("CacheConfig", default=None, json_omit=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
