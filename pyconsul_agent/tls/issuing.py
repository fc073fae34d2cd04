"""Creates keys and X.509 certificates, for `consul tls` and for Connect's CA.

Keys and certificates are passed as PEM strings. Invalid input raises ValueError.

The `cryptography` library is slow to load, so import this module only when a certificate is needed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from datetime import datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes as PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from pyconsul_agent.primitives.record import Record

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

CURVES = {curve.key_size: curve for curve in (ec.SECP224R1(), ec.SECP256R1(), ec.SECP384R1(), ec.SECP521R1())}
PARSE_ERRORS = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""The exceptions that `cryptography` raises for input that it cannot parse."""


class CertificateTemplate(Record, kw_only=True):
    """The contents of a certificate to be issued."""

    serial: int
    subject: x509.Name
    public_key: PublicKey
    validity: tuple[datetime, datetime]
    ca: bool = False
    path_length: int | None = None
    names: Sequence[x509.GeneralName] = ()
    purposes: Sequence[x509.ObjectIdentifier] = ()
    permitted_domains: Sequence[str] = ()
    """The domains that a CA may sign for. Empty means all domains."""
    key_agreement: bool = False
    """Adds key agreement and data encipherment to the key usage."""


def issue(template: CertificateTemplate, signer: Key, parent: x509.Certificate | None = None) -> str:
    """Issue a certificate that expires no later than `parent`. Without a parent, it is self-signed."""
    ca = template.ca
    not_before, end = template.validity
    own_id = _public_key_digest(template.public_key)
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=not ca,
        data_encipherment=template.key_agreement,
        key_agreement=template.key_agreement,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder()
        .serial_number(template.serial)
        .subject_name(template.subject)
        .issuer_name(parent.subject if parent else template.subject)
        .public_key(template.public_key)
        .not_valid_before(not_before)
        .not_valid_after(min(end, parent.not_valid_after_utc) if parent else end)
        .add_extension(usage, critical=True)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=template.path_length), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(own_id), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier(key_id(parent) if parent else own_id, None, None), critical=False)
    )
    if template.names:
        builder = builder.add_extension(x509.SubjectAlternativeName(template.names), critical=False)
    if template.purposes:
        builder = builder.add_extension(x509.ExtendedKeyUsage(template.purposes), critical=False)
    if template.permitted_domains:
        domains = [x509.DNSName(name) for name in template.permitted_domains]
        builder = builder.add_extension(x509.NameConstraints(domains, None), critical=True)
    return certificate_pem(builder.sign(signer, hashes.SHA256()))


def cross_sign(
    root: x509.Certificate, serial: int, validity: tuple[datetime, datetime], signer: Key, parent: x509.Certificate
) -> str:
    """Reissue `root` as an intermediate of `parent`, keeping all its names, usages and constraints."""
    builder = x509.CertificateBuilder(parent.subject, root.subject, root.public_key(), serial)
    builder = builder.not_valid_before(validity[0]).not_valid_after(validity[1])
    for ext in root.extensions:
        if not isinstance(ext.value, x509.AuthorityKeyIdentifier):
            builder = builder.add_extension(ext.value, ext.critical)
    builder = builder.add_extension(x509.AuthorityKeyIdentifier(key_id(parent), None, None), critical=False)
    return certificate_pem(builder.sign(signer, hashes.SHA256()))


def signing_request(key: Key, uri: str, extra_names: Sequence[x509.GeneralName] = (), name: str = "") -> str:
    """Return a CSR for the identity `uri`, with `name` as the common name."""
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *extra_names])
    subject = common_name(name) if name else x509.Name([])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject).add_extension(names, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def host_names(hosts: Sequence[str]) -> list[x509.GeneralName]:
    """Convert host names to DNS names for a CSR. Raises ValueError."""
    return [x509.DNSName(host) for host in hosts]


def make_key(kind: str = "ec", bits: int = 256) -> Key:
    """Generate an `ec` or `rsa` key. RSA keys can take seconds."""
    return rsa.generate_private_key(65537, bits) if kind == "rsa" else ec.generate_private_key(CURVES[bits])


def key_pem(key: Key) -> str:
    """Return the key in the PEM format that Consul writes."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode()


def certificate_pem(certificate: x509.Certificate) -> str:
    """Return the certificate as PEM, with a trailing newline."""
    return certificate.public_bytes(Encoding.PEM).decode()


def pem_bytes(text: str) -> bytes:
    """Encode PEM text as bytes. Raises ValueError if it contains no PEM block."""
    if "-----BEGIN " not in text:
        raise ValueError("no PEM-encoded data found")
    return text.encode("utf-8", "replace")


def load_key(text: str) -> Key:
    """Parse a PEM private key. Error messages never quote the input."""
    data = pem_bytes(text)
    try:
        key = serialization.load_pem_private_key(data, None)
    except PARSE_ERRORS:
        raise ValueError("the private key is malformed or encrypted") from None
    if not isinstance(key, Key):
        raise ValueError("private key type must be either 'ec' or 'rsa'")
    return key


def load_certificate(text: str) -> x509.Certificate:
    """Parse the first certificate in PEM text."""
    data = pem_bytes(text)
    try:
        certificate = x509.load_pem_x509_certificate(data)
        _ = certificate.extensions, certificate.subject, certificate.public_key()  # the library parses this lazily
    except PARSE_ERRORS:
        raise ValueError("the certificate is malformed") from None
    return certificate


def common_name(text: str) -> x509.Name:
    """Return a subject that contains only a common name."""
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])


def find_extension[ExtensionT: x509.ExtensionType](
    certificate: x509.Certificate | x509.CertificateSigningRequest, kind: type[ExtensionT]
) -> ExtensionT | None:
    """Return the extension of this type, or None."""
    return next((ext.value for ext in certificate.extensions if type(ext.value) is kind), None)


def key_id(certificate: x509.Certificate) -> bytes:
    """Return the ID by which certificates signed by this CA refer to its key."""
    extension = find_extension(certificate, x509.SubjectKeyIdentifier)
    return extension.digest if extension else _public_key_digest(certificate.public_key())


def authority_key_id(text: str) -> bytes:
    """Return the ID of the key that signed a certificate, or empty bytes if it is not stated."""
    data = pem_bytes(text)
    try:
        extension = find_extension(x509.load_pem_x509_certificate(data), x509.AuthorityKeyIdentifier)
    except PARSE_ERRORS:
        raise ValueError("the certificate is malformed") from None
    return (extension.key_identifier if extension else None) or b""


def _public_key_digest(public_key: PublicKey) -> bytes:
    return hashlib.sha256(public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
