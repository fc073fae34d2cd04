"""Parses and validates certificate signing requests for Connect's CA. Bad input raises ValueError."""

from __future__ import annotations

from collections.abc import Callable

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.ca.certificates import check_key_strength
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.certificates import HOST_PATTERN
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.spiffe import Identity, parse_csr_identity

CSR_BYTES_MAX = 64 * 1024


class SigningRequest(Record):
    """The parts of a CSR that are used. Its subject and other extensions never reach a certificate."""

    identity: Identity
    public_key: CertificatePublicKeyTypes
    hosts: tuple[x509.DNSName | x509.IPAddress, ...]
    pem: str


def parse_leaf_csr(text: str, server_name: Callable[[str], str]) -> SigningRequest:
    """Parse and validate a leaf CSR. `server_name` returns the TLS name of a datacenter's servers."""
    uri, key, names = _read(text)
    hosts = tuple(name for name in names if isinstance(name, x509.DNSName | x509.IPAddress))
    if len(hosts) + 1 != len(names):
        raise ValueError("CSR SAN may only contain a URI, DNS names and IP addresses")
    for host in (str(host.value) for host in hosts):
        if not HOST_PATTERN.fullmatch(host):
            raise ValueError(f"CSR SAN contains an invalid name: {quote(host)}")
        # compat: agents with auto_encrypt trust this CA, and would mistake the holder of such a name for a server.
        first_label, _, other_labels = host.lower().rstrip(".").partition(".")
        second_label = other_labels.partition(".")[0]
        has_server_label = first_label == "server" or (first_label == "*" and second_label != "ingress")
        if has_server_label and f"server.{other_labels}" == server_name(second_label).lower():
            raise ValueError(f"CSR SAN contains a name that is reserved for servers: {host}")
    return SigningRequest(parse_csr_identity(uri), key, hosts, text)


def intermediate_csr_public_key(text: str, trust_domain: str) -> CertificatePublicKeyTypes:
    """Return the public key from a CSR for an intermediate CA of this trust domain."""
    uri, key, _ = _read(text)
    if uri.lower() != f"spiffe://{trust_domain}":
        raise ValueError(f"an intermediate CA's CSR must be for spiffe://{trust_domain}, not for {uri}")
    return key


def _read(text: str) -> tuple[str, CertificatePublicKeyTypes, list[x509.GeneralName]]:
    """Verify a CSR's self-signature, and return its single URI, its key and all its names."""
    if len(text) > CSR_BYTES_MAX:
        raise ValueError(f"CSR is longer than {CSR_BYTES_MAX} bytes")
    data = issuing.pem_bytes(text)
    try:
        csr = x509.load_pem_x509_csr(data)
        names = list(issuing.find_extension(csr, x509.SubjectAlternativeName) or ())
        key = csr.public_key()
        is_signed = csr.is_signature_valid
    except issuing.PARSE_ERRORS:
        raise ValueError("CSR is malformed") from None
    if not is_signed:
        raise ValueError("CSR has an invalid signature")
    check_key_strength(key)
    uris = [name.value for name in names if isinstance(name, x509.UniformResourceIdentifier)]
    if len(uris) != 1:
        raise ValueError(f"CSR SAN contains an invalid number of URIs: {len(uris)}")
    return uris[0], key, names
