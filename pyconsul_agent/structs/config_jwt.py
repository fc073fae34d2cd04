"""The config entry `jwt-provider`: the issuer and keys of tokens that intentions may require."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from pyconsul_agent.structs.base import Duration, Open, later, wire


class LocalJWKS(Open):
    """Consul's `LocalJWKS`."""

    jwks: str = wire("JWKS", default="", json_omit=True)
    filename: str = wire("Filename", default="", json_omit=True)


class RetryPolicyBackOff(Open):
    """Consul's `RetryPolicyBackOff`."""

    base_interval: Duration = wire("BaseInterval", default=Duration(0), json_omit=True)
    max_interval: Duration = wire("MaxInterval", default=Duration(0), json_omit=True)


class JWKSRetryPolicy(Open):
    """Consul's `JWKSRetryPolicy`."""

    num_retries: int = wire("NumRetries", default=0, json_omit=True)
    retry_policy_back_off: RetryPolicyBackOff | None = wire("RetryPolicyBackOff", default=None, json_omit=True)


class JWKSTLSCertProviderInstance(Open):
    """Consul's `JWKSTLSCertProviderInstance`."""

    instance_name: str = wire("InstanceName", default="", json_omit=True)
    certificate_name: str = wire("CertificateName", default="", json_omit=True)


class JWKSTLSCertTrustedCA(Open):
    """Consul's `JWKSTLSCertTrustedCA`."""

    filename: str = wire("Filename", default="", json_omit=True)
    environment_variable: str = wire("EnvironmentVariable", default="", json_omit=True)
    inline_string: str = wire("InlineString", default="", json_omit=True)
    inline_bytes: bytes | None = wire("InlineBytes", default=None, json_omit=True)


class JWKSTLSCertificate(Open):
    """Consul's `JWKSTLSCertificate`."""

    ca_certificate_provider_instance: JWKSTLSCertProviderInstance | None = wire(
        "CaCertificateProviderInstance", default=None, json_omit=True
    )
    trusted_ca: JWKSTLSCertTrustedCA | None = wire("TrustedCA", default=None, json_omit=True)


class JWKSCluster(Open):
    """Consul's `JWKSCluster`."""

    discovery_type: str = wire("DiscoveryType", default="", json_omit=True)
    tls_certificates: JWKSTLSCertificate | None = wire("TLSCertificates", default=None, json_omit=True)
    connect_timeout: Duration = wire("ConnectTimeout", default=Duration(0), json_omit=True)


class RemoteJWKS(Open):
    """Consul's `RemoteJWKS`."""

    uri: str = wire("URI", default="", json_omit=True)
    request_timeout_ms: int = wire("RequestTimeoutMs", default=0, json_omit=True)
    cache_duration: Duration = wire("CacheDuration", default=Duration(0), json_omit=True)
    fetch_asynchronously: bool = wire("FetchAsynchronously", default=False, json_omit=True)
    retry_policy: JWKSRetryPolicy | None = wire("RetryPolicy", default=None, json_omit=True)
    jwks_cluster: JWKSCluster | None = wire("JWKSCluster", default=None, json_omit=True)


class JSONWebKeySet(Open):
    """Consul's `JSONWebKeySet`."""

    local: LocalJWKS | None = wire("Local", default=None, json_omit=True)
    remote: RemoteJWKS | None = wire("Remote", default=None, json_omit=True)


class JWTLocationHeader(Open):
    """Consul's `JWTLocationHeader`."""

    name: str = wire("Name", default="", json_omit=True)
    value_prefix: str = wire("ValuePrefix", default="", json_omit=True)
    forward: bool = wire("Forward", default=False, json_omit=True)


class JWTLocationQueryParam(Open):
    """Consul's `JWTLocationQueryParam`."""

    name: str = wire("Name", default="", json_omit=True)


class JWTLocationCookie(Open):
    """Consul's `JWTLocationCookie`."""

    name: str = wire("Name", default="", json_omit=True)


class JWTLocation(Open):
    """Consul's `JWTLocation`."""

    header: JWTLocationHeader | None = wire("Header", default=None, json_omit=True)
    query_param: JWTLocationQueryParam | None = wire("QueryParam", default=None, json_omit=True)
    cookie: JWTLocationCookie | None = wire("Cookie", default=None, json_omit=True)


class JWTForwardingConfig(Open):
    """Consul's `JWTForwardingConfig`."""

    header_name: str = wire("HeaderName", default="", json_omit=True)
    pad_forward_payload_header: bool = wire("PadForwardPayloadHeader", default=False)


class JWTCacheConfig(Open):
    """Consul's `JWTCacheConfig`."""

    size: int = wire("Size", default=0, json_omit=True)


class JWTProviderConfigEntry(Open):
    """Consul's `JWTProviderConfigEntry`."""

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
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
