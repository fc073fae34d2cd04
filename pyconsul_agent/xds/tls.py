"""Builds Envoy's TLS settings: those inside the mesh, and the versions and cipher suites of config entries.

All raise ValueError.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.structs.config_entry import GatewayTLSConfig
from pyconsul_agent.structs.config_options import CIPHER_SUITES, MeshDirectionalTLSConfig
from pyconsul_agent.structs.connect_ca import IssuedCert
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements
from pyconsul_agent.xds.settings import HTTP, HTTP2
from pyconsul_agent.xds.snapshot import Destination, ProxySnapshot

VERSIONS = ("TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")


def parameters(*configs: MeshDirectionalTLSConfig | GatewayTLSConfig | None) -> Document:
    """Each setting from the first config that has it. The lowest version is 1.2 unless one says otherwise."""
    given = [each for each in configs if each is not None]
    lowest = next((each.tls_min_version for each in given if each.tls_min_version), "")
    highest = next((each.tls_max_version for each in given if each.tls_max_version), "")
    ciphers = next((each.cipher_suites for each in given if each.cipher_suites), ())
    if unknown := {lowest, highest}.difference(VERSIONS, [""]) | set(ciphers).difference(CIPHER_SUITES):
        raise ValueError(f"unknown TLS version or cipher suite {min(unknown)}")
    return {
        "tls_minimum_protocol_version": lowest or "TLSv1_2",
        # As a client Envoy ends at 1.2 by default, which a higher minimum would put out of reach.
        "tls_maximum_protocol_version": highest or (lowest if lowest == "TLSv1_3" else None),
        "cipher_suites": [CIPHER_SUITES[each] for each in ciphers],
    }


def application_protocols(protocol: str) -> list[str]:
    """What a listener offers by ALPN."""
    return ["h2", "http/1.1"] if protocol in HTTP2 else ["http/1.1"] if protocol in HTTP else []


def certificate(leaf: IssuedCert) -> Document:
    """A leaf with its key."""
    return {"certificate_chain": _pem(leaf.cert_pem), "private_key": _pem(leaf.private_key_pem)}


def inbound(snapshot: ProxySnapshot, destination: Destination) -> Document:
    """The transport socket that admits every service of the trust domain, and nobody else."""
    services = {"prefix": f"spiffe://{snapshot.roots.trust_domain}/ns/default/dc/"}
    context = _mutual(snapshot, destination.leaf, [services], snapshot.mesh.tls.incoming if snapshot.mesh.tls else None)
    context["alpn_protocols"] = application_protocols(destination.protocol)
    return elements.server_tls(context, is_mutual=True)


def outbound(snapshot: ProxySnapshot, peers: Sequence[Identity], sni: str) -> Document:
    """The transport socket that connects only to one of these services."""
    assert snapshot.leaf is not None
    matchers = [{"exact": each.uri} for each in peers]
    context = _mutual(snapshot, snapshot.leaf, matchers, snapshot.mesh.tls.outgoing if snapshot.mesh.tls else None)
    return elements.client_tls(context, sni)


def _mutual(
    snapshot: ProxySnapshot, leaf: IssuedCert, peers: Sequence[Document], config: MeshDirectionalTLSConfig | None
) -> Document:
    """Shows the leaf, trusts every root, and takes only a peer whose URI fits one of these string matchers."""
    assert peers, "without a matcher Envoy would take any name"
    return {
        "tls_params": parameters(config),
        "tls_certificates": [certificate(leaf)],
        "validation_context": {
            "trusted_ca": _pem(*(root.root_cert for root in snapshot.roots.roots or ())),
            "match_typed_subject_alt_names": [{"san_type": "URI", "matcher": peer} for peer in peers],
        },
    }


def _pem(*blocks: str) -> Document:
    return {"inline_string": "".join(f"{block.strip()}\n" for block in blocks)}
