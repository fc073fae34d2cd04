"""Parses X.509 certificates and creates signing requests.

The `cryptography` library is imported on first use.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from typing import Any

lazy from cryptography import x509
lazy from cryptography.x509.oid import ExtendedKeyUsageOID

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
lazy from pyconsul_agent.tls import issuing
lazy from pyconsul_agent.tls.issuing import find_extension

HOST_PATTERN = patterns.pattern(r"(\*\.)?[A-Za-z0-9_.:-]+")
"""Matches the host names and addresses that may be requested in a certificate."""


class Certificate(Record):
    """The fields of an X.509 certificate. Times are seconds since 1970."""

    subject: str
    names: tuple[str, ...]
    """The DNS names for which the certificate is valid."""
    begins: float
    ends: float
    for_servers: bool
    for_clients: bool
    issuer: str = ""


def request_certificate(uri: str, names: Sequence[str], addresses: Sequence[str]) -> tuple[str, str]:
    """Generate a P-256 key and return (signing request, key) as PEM. Raises ValueError for an invalid address."""

    key = issuing.make_key()
    hosts = [*map(x509.DNSName, names), *(x509.IPAddress(ipaddress.ip_address(address)) for address in addresses)]
    return issuing.signing_request(key, uri, hosts), issuing.key_pem(key)


def read_certificate(der: bytes) -> Certificate:
    """Parse a DER certificate. Raises ValueError if it is invalid."""
    certificate = x509.load_der_x509_certificate(der)
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(
            x509.DNSName
        )
    except x509.ExtensionNotFound:
        names = []
    try:
        usages = set(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        usages = {ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}  # the certificate's usage is unrestricted
    any_usage = ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in usages
    return Certificate(
        subject=certificate.subject.rfc4514_string(),
        names=tuple(names),
        begins=certificate.not_valid_before_utc.timestamp(),
        ends=certificate.not_valid_after_utc.timestamp(),
        for_servers=any_usage or ExtendedKeyUsageOID.SERVER_AUTH in usages,
        for_clients=any_usage or ExtendedKeyUsageOID.CLIENT_AUTH in usages,
        issuer=certificate.issuer.rfc4514_string(),
    )


def forbidden_names(der: bytes, authorities: Sequence[bytes]) -> list[str]:
    """Return the certificate's DNS names and addresses that violate the name constraints of its signers.

    Signers are looked up by name in `authorities`. Raises ValueError for an invalid certificate.
    """

    child_cert = x509.load_der_x509_certificate(der)
    names = list(find_extension(child_cert, x509.SubjectAlternativeName) or ())
    violating_names: list[str] = []
    remaining_cas = list(map(x509.load_der_x509_certificate, authorities))
    while signer := next(
        (certificate for certificate in remaining_cas if certificate.subject == child_cert.issuer), None
    ):
        remaining_cas = [certificate for certificate in remaining_cas if certificate.subject != signer.subject]
        child_cert = signer
        if (rules := find_extension(signer, x509.NameConstraints)) is None:
            continue
        for name in (name for name in names if isinstance(name, x509.DNSName | x509.IPAddress)):
            permitted_matches, excluded_matches = (
                [
                    _matches_constraint(name.value, subtree.value)
                    for subtree in subtrees or ()
                    if type(subtree) is type(name)
                ]
                for subtrees in (rules.permitted_subtrees, rules.excluded_subtrees)
            )
            if (permitted_matches and not any(permitted_matches)) or any(excluded_matches):
                violating_names.append(str(name.value))
    return list(dict.fromkeys(violating_names))


def _matches_constraint(name: Any, subtree: Any) -> bool:
    """Return whether `name` is within the name constraint `subtree` (RFC 5280, 4.2.1.10).

    A domain with a leading dot matches only its subdomains.
    """
    if not isinstance(name, str):
        return name in subtree
    host = name.lower()
    domain = subtree.lower()
    return not domain or host == domain or host.endswith(f".{domain.removeprefix('.')}")
