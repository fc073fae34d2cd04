"""Builds Envoy's TLS settings for mesh traffic, including the versions and cipher suites from config entries.

Leaf certificates and roots are separate resources (SDS), to which listeners and clusters refer by name. Envoy closes a
listener's connections when the listener changes, but not when one of its secrets does. A renewal, a CA rotation or an
agent restart therefore leaves connections open. The identities that may connect stay in the listener, so that they
change together with its intentions.

The builders raise ValueError for invalid configuration.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

from pyconsul_agent.structs.config_entry import GatewayTLSConfig
from pyconsul_agent.structs.config_options import CIPHER_SUITES, MeshDirectionalTLSConfig
from pyconsul_agent.structs.connect_ca import IssuedCert
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements
from pyconsul_agent.xds.settings import HTTP2_PROTOCOLS, HTTP_PROTOCOLS, Settings
from pyconsul_agent.xds.snapshot import Destination, PeerTrust, ProxySnapshot

VERSIONS = ("TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")
OWN_LEAF, OWN_ROOTS = "leaf", "roots"


def parameters(*configs: MeshDirectionalTLSConfig | GatewayTLSConfig | None) -> Document:
    """Return the TLS parameters, each from the first config that sets it. The minimum version defaults to 1.2."""
    present_configs = [config for config in configs if config is not None]
    min_version = next((config.tls_min_version for config in present_configs if config.tls_min_version), "")
    max_version = next((config.tls_max_version for config in present_configs if config.tls_max_version), "")
    ciphers = next((config.cipher_suites for config in present_configs if config.cipher_suites), ())
    if unknown_values := {min_version, max_version}.difference(VERSIONS, [""]) | set(ciphers).difference(CIPHER_SUITES):
        raise ValueError(f"unknown TLS version or cipher suite {min(unknown_values)}")
    return {
        "tls_minimum_protocol_version": min_version or "TLSv1_2",
        # As a client, Envoy's maximum defaults to 1.2, which would conflict with a higher minimum.
        "tls_maximum_protocol_version": max_version or (min_version if min_version == "TLSv1_3" else None),
        "cipher_suites": [CIPHER_SUITES[cipher] for cipher in ciphers],
    }


def application_protocols(protocol: str) -> list[str]:
    """Return the ALPN protocols that a listener offers."""
    if protocol in HTTP2_PROTOCOLS:
        return ["h2", "http/1.1"]
    return ["http/1.1"] if protocol in HTTP_PROTOCOLS else []


def secrets(snapshot: ProxySnapshot) -> Iterator[Document]:
    """Yield every secret that the proxy's transport sockets may refer to. Envoy receives only those that it uses."""
    local_trust = _local_trust(snapshot)
    yield {"name": OWN_ROOTS, "validation_context": {"trusted_ca": _inline_pem(*local_trust.roots)}}
    if snapshot.leaf is not None:
        yield _leaf_secret(OWN_LEAF, snapshot.leaf)
    for destination in snapshot.destinations:
        if destination.external is not None:
            yield _leaf_secret(_leaf_secret_name(destination), destination.leaf)
        if destination.peers is not None:
            yield _trust_domains_secret([local_trust, *destination.peers.trusts])
    inferred_upstreams = []
    if snapshot.transparent:
        inferred_upstreams = [upstream.resolved for upstream in snapshot.transparent.upstreams]
    for trust in {
        trust
        for resolved_upstream in (*snapshot.upstreams, *inferred_upstreams)
        for trust in resolved_upstream.trusts.values()
    }:
        yield {"name": _peer_roots_name(trust), "validation_context": {"trusted_ca": _inline_pem(*trust.roots)}}
    exports = snapshot.mesh_routes.exports if snapshot.mesh_routes else ()
    for trust in {trust for export in exports for trust in export.peers.values()}:
        yield _trust_domains_secret([trust])


def certificate_fields(snapshot: ProxySnapshot, *names: str) -> Document:
    """Return the field of a TLS context that presents the certificates in these secrets."""
    return {"tls_certificate_sds_secret_configs": [_secret_reference(snapshot, name) for name in names]}


def inbound_socket(snapshot: ProxySnapshot, destination: Destination) -> Document:
    """Return the transport socket that accepts services from the local trust domain and from cluster peers.

    Over TCP, a peer's services present their own certificates. Over HTTP, they connect through the local mesh gateway,
    which presents its certificate.
    """
    local_trust = _local_trust(snapshot)
    callers = destination.peers
    services = [{"prefix": local_trust.service_prefix}]
    if callers is None:
        validation = _validation_context(snapshot, OWN_ROOTS, services)
    elif destination.protocol in HTTP_PROTOCOLS:
        validation = _validation_context(snapshot, OWN_ROOTS, [*services, {"exact": callers.gateway}])
    else:
        validation = _trust_domain_validation_context(snapshot, [local_trust, *callers.trusts])
    return _server_socket(snapshot, _leaf_secret_name(destination), validation, destination.protocol)


def peer_inbound_socket(snapshot: ProxySnapshot, trust: PeerTrust, protocol: str) -> Document:
    """Return the transport socket with which a mesh gateway admits the services of one peer."""
    return _server_socket(snapshot, OWN_LEAF, _trust_domain_validation_context(snapshot, [trust]), protocol)


def outbound_socket(snapshot: ProxySnapshot, uris: Sequence[str], sni: str, trust: PeerTrust | None = None) -> Document:
    """Return a transport socket that connects only to the given identities, which are local or belong to `trust`."""
    roots = OWN_ROOTS if trust is None else _peer_roots_name(trust)
    validation = _validation_context(snapshot, roots, [{"exact": uri} for uri in uris])
    config = snapshot.mesh.tls.outgoing if snapshot.mesh.tls else None
    return elements.client_tls(_mutual_context(snapshot, OWN_LEAF, validation, config), sni)


def _local_trust(snapshot: ProxySnapshot) -> PeerTrust:
    return PeerTrust((), snapshot.roots.trust_domain, tuple(root.root_cert for root in snapshot.roots.roots or ()))


def _server_socket(snapshot: ProxySnapshot, leaf: str, validation: Document, protocol: str) -> Document:
    context = _mutual_context(snapshot, leaf, validation, snapshot.mesh.tls.incoming if snapshot.mesh.tls else None)
    context["alpn_protocols"] = application_protocols(protocol)
    return elements.server_tls(context, is_mutual=True)


def _mutual_context(
    snapshot: ProxySnapshot, leaf: str, validation: Document, config: MeshDirectionalTLSConfig | None
) -> Document:
    return {
        "tls_params": parameters(config),
        **certificate_fields(snapshot, leaf),
        "combined_validation_context": validation,
    }


def _validation_context(snapshot: ProxySnapshot, roots: str, matchers: Sequence[Document]) -> Document:
    """Accept a certificate that the secret `roots` verifies, and whose URI matches one of the string matchers."""
    assert matchers, "without a matcher Envoy would accept any name"
    names = [{"san_type": "URI", "matcher": matcher} for matcher in matchers]
    return {
        "default_validation_context": {"match_typed_subject_alt_names": names},
        "validation_context_sds_secret_config": _secret_reference(snapshot, roots),
    }


def _trust_domain_validation_context(snapshot: ProxySnapshot, trusts: Sequence[PeerTrust]) -> Document:
    """Accept a service from these trust domains, if the roots of its own domain have signed its certificate."""
    return _validation_context(
        snapshot, _trust_domains_name(trusts), [{"prefix": trust.service_prefix} for trust in trusts]
    )


# --- secrets --------------------------------------------------------------------------------------------------


def _secret_reference(snapshot: ProxySnapshot, name: str) -> Document:
    return {"name": name, "sds_config": elements.ads_config_source(Settings(snapshot.service.proxy.config))}


def _leaf_secret_name(destination: Destination) -> str:
    return OWN_LEAF if destination.external is None else f"{OWN_LEAF}/{destination.name}"


def _peer_roots_name(trust: PeerTrust) -> str:
    return f"peer-roots/{_trust_domains_digest([trust])}"


def _trust_domains_name(trusts: Sequence[PeerTrust]) -> str:
    return f"trust-domains/{_trust_domains_digest(trusts)}"


def _trust_domains_digest(trusts: Sequence[PeerTrust]) -> str:
    """Identify trust domains without dots, at which Envoy would split the names of the secret's metrics."""
    return hashlib.sha256(" ".join(trust.trust_domain for trust in trusts).encode()).hexdigest()[:32]


def _leaf_secret(name: str, leaf: IssuedCert) -> Document:
    pair = {"certificate_chain": _inline_pem(leaf.cert_pem), "private_key": _inline_pem(leaf.private_key_pem)}
    return {"name": name, "tls_certificate": pair}


def _trust_domains_secret(trusts: Sequence[PeerTrust]) -> Document:
    domains = [{"name": trust.trust_domain, "trust_bundle": _inline_pem(*trust.roots)} for trust in trusts]
    message = "envoy.extensions.transport_sockets.tls.v3.SPIFFECertValidatorConfig"
    validator = elements.extension("envoy.tls.cert_validator.spiffe", message, {"trust_domains": domains})
    return {"name": _trust_domains_name(trusts), "validation_context": {"custom_validator_config": validator}}


def _inline_pem(*blocks: str) -> Document:
    return {"inline_string": "".join(f"{block.strip()}\n" for block in blocks)}
