"""Builds Envoy's TLS settings for mesh traffic, including the versions and cipher suites from config entries.

The builders raise ValueError for invalid configuration.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.structs.config_entry import GatewayTLSConfig
from pyconsul_agent.structs.config_options import CIPHER_SUITES, MeshDirectionalTLSConfig
from pyconsul_agent.structs.connect_ca import IssuedCert
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements
from pyconsul_agent.xds.settings import HTTP, HTTP2
from pyconsul_agent.xds.snapshot import Destination, PeerTrust, ProxySnapshot

VERSIONS = ("TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")


def parameters(*configs: MeshDirectionalTLSConfig | GatewayTLSConfig | None) -> Document:
    """Return the TLS parameters, each from the first config that sets it. The minimum version defaults to 1.2."""
    given = [each for each in configs if each is not None]
    lowest = next((each.tls_min_version for each in given if each.tls_min_version), "")
    highest = next((each.tls_max_version for each in given if each.tls_max_version), "")
    ciphers = next((each.cipher_suites for each in given if each.cipher_suites), ())
    if unknown := {lowest, highest}.difference(VERSIONS, [""]) | set(ciphers).difference(CIPHER_SUITES):
        raise ValueError(f"unknown TLS version or cipher suite {min(unknown)}")
    return {
        "tls_minimum_protocol_version": lowest or "TLSv1_2",
        # As a client, Envoy's maximum defaults to 1.2, which would conflict with a higher minimum.
        "tls_maximum_protocol_version": highest or (lowest if lowest == "TLSv1_3" else None),
        "cipher_suites": [CIPHER_SUITES[each] for each in ciphers],
    }


def application_protocols(protocol: str) -> list[str]:
    """Return the ALPN protocols that a listener offers."""
    return ["h2", "http/1.1"] if protocol in HTTP2 else ["http/1.1"] if protocol in HTTP else []


def certificate(leaf: IssuedCert) -> Document:
    """Return a leaf certificate and its key in Envoy's format."""
    return {"certificate_chain": _pem(leaf.cert_pem), "private_key": _pem(leaf.private_key_pem)}


def inbound(snapshot: ProxySnapshot, destination: Destination) -> Document:
    """Return the transport socket that accepts services from the local trust domain and from cluster peers.

    Over TCP, a peer's services present their own certificates. Over HTTP, they connect through the local mesh gateway,
    which presents its certificate.
    """
    own, callers = _own(snapshot), destination.peers
    services = [{"prefix": own.service_prefix}]
    if callers is None:
        validation = _by_roots(own, services)
    elif destination.protocol in HTTP:
        validation = _by_roots(own, [*services, {"exact": callers.gateway}])
    else:
        validation = _by_trust_domain([own, *callers.trusts])
    return _server(snapshot, destination.leaf, validation, destination.protocol)


def from_peer(snapshot: ProxySnapshot, trust: PeerTrust, protocol: str) -> Document:
    """Return the transport socket with which a mesh gateway admits the services of one peer."""
    assert snapshot.leaf is not None
    return _server(snapshot, snapshot.leaf, _by_trust_domain([trust]), protocol)


def outbound(snapshot: ProxySnapshot, uris: Sequence[str], sni: str, trust: PeerTrust | None = None) -> Document:
    """Return a transport socket that connects only to the given identities, which are local or belong to `trust`."""
    assert snapshot.leaf is not None
    validation = _by_roots(trust or _own(snapshot), [{"exact": uri} for uri in uris])
    config = snapshot.mesh.tls.outgoing if snapshot.mesh.tls else None
    return elements.client_tls(_mutual(snapshot.leaf, validation, config), sni)


def _own(snapshot: ProxySnapshot) -> PeerTrust:
    return PeerTrust((), snapshot.roots.trust_domain, tuple(root.root_cert for root in snapshot.roots.roots or ()))


def _server(snapshot: ProxySnapshot, leaf: IssuedCert, validation: Document, protocol: str) -> Document:
    context = _mutual(leaf, validation, snapshot.mesh.tls.incoming if snapshot.mesh.tls else None)
    context["alpn_protocols"] = application_protocols(protocol)
    return elements.server_tls(context, is_mutual=True)


def _mutual(leaf: IssuedCert, validation: Document, config: MeshDirectionalTLSConfig | None) -> Document:
    return {"tls_params": parameters(config), "tls_certificates": [certificate(leaf)], "validation_context": validation}


def _by_roots(trust: PeerTrust, matchers: Sequence[Document]) -> Document:
    """Accept a certificate from these roots whose URI matches one of the string matchers."""
    return {"trusted_ca": _pem(*trust.roots), **_with_uri(matchers)}


def _by_trust_domain(trusts: Sequence[PeerTrust]) -> Document:
    """Accept a service from these trust domains, if the roots of its own domain have signed its certificate."""
    domains = [{"name": each.trust_domain, "trust_bundle": _pem(*each.roots)} for each in trusts]
    message = "envoy.extensions.transport_sockets.tls.v3.SPIFFECertValidatorConfig"
    validator = elements.extension("envoy.tls.cert_validator.spiffe", message, {"trust_domains": domains})
    return {"custom_validator_config": validator, **_with_uri([{"prefix": each.service_prefix} for each in trusts])}


def _with_uri(matchers: Sequence[Document]) -> Document:
    assert matchers, "without a matcher Envoy would accept any name"
    return {"match_typed_subject_alt_names": [{"san_type": "URI", "matcher": each} for each in matchers]}


def _pem(*blocks: str) -> Document:
    return {"inline_string": "".join(f"{block.strip()}\n" for block in blocks)}
