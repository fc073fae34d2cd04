"""Builds Envoy's JWT filter, the clusters that fetch signing keys, and the RBAC matchers for claims.

The filter never rejects a request. It puts the payload of each valid token into the request's metadata, and the RBAC
rules decide. So whatever keeps the filter from working (a missing provider, rejected keys, a key server that is down)
leaves the metadata empty, and every rule that needs a token denies.

Every HTTP listener references the filter by name, and its configuration is a resource of its own. A change to the
listener would not reach open connections until Envoy has drained them, which takes up to ten minutes. They would accept
a revoked key until then. And after the first requirement is written, they would have new rules but no filter, and deny
every token.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from urllib.parse import urlsplit

from pyconsul_agent.primitives.hostport import is_ip
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.config_effect import unserved_features
from pyconsul_agent.structs.config_jwt import JWKSCluster, JWTProviderConfigEntry, LocalJWKS, RemoteJWKS
from pyconsul_agent.structs.config_options import IntentionJWTProvider, IntentionJWTRequirement
from pyconsul_agent.structs.intention import Intention, required_providers
from pyconsul_agent.structs.unsupported import JWKS_DISCOVERY_TYPES, Unsupported
from pyconsul_agent.wire.xds import TYPE_PREFIX, Document, typed_any
from pyconsul_agent.xds import elements

FILTER_NAME = "envoy.filters.http.jwt_authn"
FILTER_CONFIG_TYPE = "envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication"
FETCH_TIMEOUT_NS = 5_000_000_000
"""The default for `RequestTimeoutMs`. Requests wait for a fetch, so there must be a limit."""
RETRY_INTERVAL_NS = 1_000_000_000
UINT32_MAX = 2**32 - 1
DEFAULT_PORTS = {"http": 80, "https": 443}


class Verifier(Record):
    """A JWT provider in Envoy's format. `cluster` is used to fetch remote keys."""

    issuer: str
    config: Document
    cluster: Document | None = None


Verifiers = Mapping[str, Verifier]
"""The usable providers by name."""


def verifiers(
    intentions: Sequence[Intention], entries: Mapping[str, JWTProviderConfigEntry], *, is_http: bool
) -> tuple[Verifiers, list[str]]:
    """Return the referenced JWT providers that Envoy can use, and the problems found in the providers."""
    names = sorted(required_providers(intentions))
    if names and not is_http:
        return {}, [Unsupported.JWT_WITHOUT_HTTP.refusal()]
    by_name = {}
    problems = []
    for name in names:
        try:
            if name not in entries:
                raise ValueError("the provider does not exist, or the proxy's token cannot read it")
            by_name[name] = _build_verifier(name, entries[name])
        except ValueError as error:
            problems.append(f"jwt-provider {name} rejects all tokens: {error}")
            continue
        if _is_key_server_unverified(entries[name]):
            problems.append(f"jwt-provider {name}: {Unsupported.JWT_STRICTER.refusal()}")
    return by_name, problems


def resource_name(service: str) -> str:
    """Return the xDS resource name of a destination's JWT filter."""
    return f"jwt_authn/{service}"


def filter_reference(service: str, source: Document) -> Document:
    """Return the listener's reference to the JWT filter resource. It must precede the RBAC filter."""
    config_discovery = {
        "config_source": source,
        "default_config": typed_any(FILTER_CONFIG_TYPE, {}),
        "type_urls": [TYPE_PREFIX + FILTER_CONFIG_TYPE],
    }
    return {"name": resource_name(service), "config_discovery": config_discovery}


def http_filter(name: str, verifiers: Verifiers) -> Document:
    """Return the filter with its configuration, for a listener or as a resource. Without providers it does nothing."""
    if not verifiers:
        return elements.extension(name, FILTER_CONFIG_TYPE, {})
    optional_requirements = [
        {"requires_any": {"requirements": [{"provider_name": provider}, {"allow_missing_or_failed": {}}]}}
        for provider in verifiers
    ]
    requirement: Document
    if len(optional_requirements) == 1:
        requirement = optional_requirements[0]
    else:
        requirement = {"requires_all": {"requirements": optional_requirements}}
    config = {
        "providers": {provider: verifier.config for provider, verifier in verifiers.items()},
        "rules": [{"match": {"prefix": "/"}, "requires": requirement}],
    }
    return elements.extension(name, FILTER_CONFIG_TYPE, config)


# --- RBAC -----------------------------------------------------------------------------------------------------


def token_present_permission(requirement: IntentionJWTRequirement, verifiers: Verifiers) -> Document | None:
    """Return the RBAC permission that matches a token of any required provider. None if no token can match."""
    options = [
        _token_matcher(provider, verifiers, matches_list_claims=False)
        for provider in requirement.providers or ()
        if _can_check(provider, verifiers)
    ]
    if requirement.unknown or not options:
        return None
    return {"or_rules": {"rules": options}}


def token_absent_permission(requirement: IntentionJWTRequirement, verifiers: Verifiers) -> Document | None:
    """Return the RBAC permission that matches requests without a required token, or None if that is undecidable."""
    providers = requirement.providers or ()
    if requirement.unknown or not all(_can_check(provider, verifiers) for provider in providers):
        return None
    return {
        "not_rule": {
            "or_rules": {
                "rules": [_token_matcher(provider, verifiers, matches_list_claims=True) for provider in providers]
            }
        }
    }


def _can_check(provider: IntentionJWTProvider, verifiers: Verifiers) -> bool:
    claims = provider.verify_claims or ()
    are_claims_valid = all(claim.path and all(claim.path) and not claim.unknown for claim in claims)
    return provider.name in verifiers and not provider.unknown and are_claims_valid


def _token_matcher(provider: IntentionJWTProvider, verifiers: Verifiers, *, matches_list_claims: bool) -> Document:
    """Match a verified token with all of the claims. With `matches_list_claims`, a list with the value matches."""
    rules = [_claim_matcher(provider.name, ("iss",), {"string_match": {"exact": verifiers[provider.name].issuer}})]
    for claim in provider.verify_claims or ():
        value = {"string_match": {"exact": claim.value}}
        rule = _claim_matcher(provider.name, claim.path or (), value)
        if matches_list_claims:
            list_matcher = _claim_matcher(provider.name, claim.path or (), {"list_match": {"one_of": value}})
            rule = {"or_rules": {"rules": [rule, list_matcher]}}
        rules.append(rule)
    return {"and_rules": {"rules": rules}}


def _claim_matcher(provider: str, path: Sequence[str], value: Document) -> Document:
    keys = [{"key": key} for key in (_payload_key(provider), *path)]
    return {"metadata": {"filter": FILTER_NAME, "path": keys, "value": value}}


def _payload_key(provider: str) -> str:
    return f"jwt_payload_{provider}"


# --- providers ------------------------------------------------------------------------------------------------


def _build_verifier(name: str, entry: JWTProviderConfigEntry) -> Verifier:
    """Convert a `jwt-provider` entry to a `Verifier`.

    Raises ValueError if Envoy would reject the provider or enforce it only in part.
    """
    if unknown_features := unserved_features(entry):
        raise ValueError(f"this agent does not know the {unknown_features[0]}")
    if not entry.issuer:
        raise ValueError("the provider has no Issuer")
    config: Document = {
        "issuer": entry.issuer,
        "audiences": list(entry.audiences or ()),
        "payload_in_metadata": _payload_key(name),
        "clock_skew_seconds": _require_unsigned("ClockSkewSeconds", entry.clock_skew_seconds) or None,
        **_token_locations(entry),
    }
    if entry.forwarding is not None:
        config["forward_payload_header"] = entry.forwarding.header_name
        config["pad_forward_payload_header"] = entry.forwarding.pad_forward_payload_header
    if entry.cache_config is not None and entry.cache_config.size:
        config["jwt_cache_config"] = {"jwt_cache_size": _require_unsigned("CacheConfig.Size", entry.cache_config.size)}
    keys = entry.json_web_key_set
    if keys is not None and keys.local is not None:
        return Verifier(entry.issuer, {**config, "local_jwks": _local_jwks(keys.local)})
    if keys is not None and keys.remote is not None:
        cluster = _jwks_cluster(f"jwks_cluster_{name}", keys.remote)
        return Verifier(entry.issuer, {**config, "remote_jwks": _remote_jwks(keys.remote, cluster["name"])}, cluster)
    raise ValueError("the provider has no JSONWebKeySet")


def _require_unsigned(field: str, value: int, maximum: int = UINT32_MAX) -> int:
    if value < 0:
        raise ValueError(f"{field} is negative")
    if value > maximum:
        raise ValueError(f"{field} is too large")
    return value


def _duration_ns(field: str, value: int) -> int:
    return _require_unsigned(field, value, maximum=2**63 - 1)


def _token_locations(entry: JWTProviderConfigEntry) -> Document:
    """Return the provider fields that specify where to look for tokens.

    Envoy has a single `forward` setting for all headers. As in Consul, the last header's value is used.
    """
    locations = entry.locations or ()
    headers = [location.header for location in locations if location.header is not None]
    return {
        "from_headers": [{"name": header.name, "value_prefix": header.value_prefix} for header in headers],
        "from_params": [location.query_param.name for location in locations if location.query_param is not None],
        "from_cookies": [location.cookie.name for location in locations if location.cookie is not None],
        "forward": bool(headers) and headers[-1].forward,
    }


def _local_jwks(local: LocalJWKS) -> Document:
    """Return the source of a local key set.

    Inline keys are validated here, because Envoy would otherwise reject the whole filter, including the other
    providers.
    """
    if not local.jwks:
        return {"filename": local.filename}
    try:
        text = base64.b64decode(local.jwks).decode("utf-8-sig")
        parsed_jwks = json.loads(text)
    except ValueError, RecursionError:
        raise ValueError("JWKS is not base64-encoded UTF-8 JSON") from None
    if not (isinstance(parsed_jwks, dict) and isinstance(parsed_jwks.get("keys"), list) and parsed_jwks["keys"]):
        raise ValueError('JWKS has no list of "keys"')
    return {"inline_string": text}


def _remote_jwks(remote: RemoteJWKS, cluster: str) -> Document:
    """Return the settings for fetching a remote key set.

    Keys are fetched by the first request that needs them, because a dynamically updated filter has no startup phase in
    which to wait for them.

    compat: Consul 1.16 rounds the timeout down to seconds, and misreads the cache duration's nanoseconds as seconds.
    """
    timeout_ns = _require_unsigned("RequestTimeoutMs", remote.request_timeout_ms) * 1_000_000
    config: Document = {
        "http_uri": {"uri": remote.uri, "cluster": cluster, "timeout": timeout_ns or FETCH_TIMEOUT_NS},
        "cache_duration": _duration_ns("CacheDuration", remote.cache_duration) or None,
    }
    if (retry := remote.retry_policy) is not None:
        config["retry_policy"] = {"num_retries": _require_unsigned("NumRetries", retry.num_retries)}
        if (backoff := retry.retry_policy_back_off) is not None:
            max_interval_ns = _duration_ns("MaxInterval", backoff.max_interval)
            default_ns = min(RETRY_INTERVAL_NS, max_interval_ns or RETRY_INTERVAL_NS)
            config["retry_policy"]["retry_back_off"] = {
                "base_interval": _duration_ns("BaseInterval", backoff.base_interval) or default_ns,
                "max_interval": max_interval_ns or None,
            }
    return config


def _jwks_cluster(name: str, remote: RemoteJWKS) -> Document:
    """Return the cluster for the key server in the JWKS URI."""
    url = urlsplit(remote.uri)
    options = remote.jwks_cluster or JWKSCluster()
    if url.scheme not in DEFAULT_PORTS or not url.hostname:
        raise ValueError("URI must begin with http:// or https:// and a host")
    discovery_type = options.discovery_type or "STRICT_DNS"
    if discovery_type not in JWKS_DISCOVERY_TYPES:
        raise ValueError(f"{Unsupported.JWT_KEY_SERVER.refusal(f'DiscoveryType {discovery_type}')}; use STRICT_DNS")
    if discovery_type == "STATIC" and not is_ip(url.hostname):
        raise ValueError("DiscoveryType STATIC needs an IP address in the URI")
    address = elements.address(url.hostname, url.port or DEFAULT_PORTS[url.scheme], by_name=True)
    return {
        "name": name,
        "type": "STATIC" if is_ip(url.hostname) else discovery_type,
        "dns_lookup_family": "V4_PREFERRED",
        "connect_timeout": _duration_ns("ConnectTimeout", options.connect_timeout) or elements.CONNECT_TIMEOUT_NS,
        "load_assignment": elements.single_endpoint_assignment(name, address),
        "transport_socket": _tls(url.hostname, options) if url.scheme == "https" else None,
    }


def _tls(host: str, options: JWKSCluster) -> Document:
    """Return the TLS settings for connecting to a key server.

    compat: Consul 1.16 sends no SNI, and accepts a certificate from the trusted CA for any name.
    """
    context: Document = {"tls_params": {"tls_maximum_protocol_version": "TLSv1_3"}}
    is_ip_address = is_ip(host)
    if options.tls_certificates is not None:
        name = {"san_type": "IP_ADDRESS" if is_ip_address else "DNS", "matcher": {"exact": host}}
        source = next(_trusted_ca(options), None)
        if source is None:
            raise ValueError(f"{Unsupported.JWT_KEY_SERVER.refusal('CaCertificateProviderInstance')}; use TrustedCA")
        context["validation_context"] = {"trusted_ca": source, "match_typed_subject_alt_names": [name]}
    return elements.client_tls(context, "" if is_ip_address else host)


def _trusted_ca(options: JWKSCluster) -> Iterator[Document]:
    """Yield the data sources that `TrustedCA` sets. A valid entry has one."""
    ca = options.tls_certificates.trusted_ca if options.tls_certificates else None
    for source in ("filename", "environment_variable", "inline_string", "inline_bytes"):
        if value := getattr(ca, source, None):
            yield {source: value}


def _is_key_server_unverified(entry: JWTProviderConfigEntry) -> bool:
    remote = entry.json_web_key_set.remote if entry.json_web_key_set else None
    if remote is None or urlsplit(remote.uri).scheme != "https":
        return False
    return remote.jwks_cluster is None or remote.jwks_cluster.tls_certificates is None
