"""Names and validates Connect CA certificates for all providers, and builds the rows that describe them.

Certificates are PEM strings, and times are Unix timestamps in whole seconds. Invalid input raises ValueError.
"""

from __future__ import annotations

import re
from datetime import datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.connect_ca import CARoot, IssuedCert
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire.spiffe import MESH_GATEWAY, SERVER, Identity

CLOCK_SKEW_S = 60
COMMON_NAME_MAX = 64
RSA_BITS_MIN = 2048
LEAF_PURPOSES = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH)


def leaf_name(identity: Identity) -> str:
    """Return the common name for a leaf certificate."""
    if identity.role:
        return f"{identity.role.replace('/', '-')}.{identity.trust_domain[:8]}.consul"
    suffix = f".{'agnt' if identity.is_agent else 'svc.default'}.{identity.trust_domain[:8]}.consul"
    return re.sub("[^a-z0-9]", "", identity.name.lower())[: COMMON_NAME_MAX - len(suffix)] + suffix


def ca_name(provider: str, trust_domain: str, new_uuid: str, *, is_root: bool) -> str:
    """Return the common name for a CA certificate. `new_uuid` distinguishes it from earlier ones."""
    return f"{'pri' if is_root else 'sec'}-{new_uuid[:8]}.{provider}.ca.{trust_domain[:8]}.consul"


def check_key_strength(key: CertificatePublicKeyTypes) -> None:
    """Raise ValueError for an RSA key that is too short."""
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < RSA_BITS_MIN:
        raise ValueError(f"an RSA key must have at least {RSA_BITS_MIN} bits")


def check_ca(certificate: x509.Certificate, role: str, now: int) -> None:
    """Raise ValueError unless this is a CA certificate that is currently valid."""
    constraints = issuing.find_extension(certificate, x509.BasicConstraints)
    usage = issuing.find_extension(certificate, x509.KeyUsage)
    if constraints is None or not constraints.ca or (usage is not None and not usage.key_cert_sign):
        raise ValueError(f"the {role} certificate is not a CA certificate")
    if certificate.not_valid_after_utc.timestamp() <= now:
        raise ValueError(f"the {role} certificate has expired")
    if certificate.not_valid_before_utc.timestamp() > now + CLOCK_SKEW_S:
        raise ValueError(f"the {role} certificate is not valid yet")


def check_new_root(text: str, trust_domain: str) -> None:
    """Raise ValueError if TLS peers would reject leaf certificates issued under this root.

    This must be checked up front, because a rotation reissues every leaf.
    """
    root = issuing.load_certificate(text)
    key = root.public_key()
    curves = [curve.name for curve in issuing.CURVES.values()]
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name not in curves:
        raise ValueError(f"the curve of the root certificate is {key.curve.name}, not one of {', '.join(curves)}")
    if key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo) not in root.tbs_certificate_bytes:
        raise ValueError(
            "the key of the root certificate must be plain RSA (not PSS), or uncompressed on a named curve"
        )
    purposes = issuing.find_extension(root, x509.ExtendedKeyUsage)
    if purposes is not None and not set(LEAF_PURPOSES) <= set(purposes):
        raise ValueError("the extended key usage of the root certificate must include serverAuth and clientAuth")
    if (constraints := issuing.find_extension(root, x509.NameConstraints)) is None:
        return
    common_name = leaf_name(Identity(trust_domain, "", "service"))  # OpenSSL treats this as a DNS name
    for kind, label, name in (
        (x509.UniformResourceIdentifier, "URI host", trust_domain),
        (x509.DNSName, "DNS name", common_name),
        (x509.DirectoryName, "subject", f"CN={common_name}"),
    ):
        permitted_matches, excluded_matches = (
            [_is_in_subtree(name, subtree) for subtree in subtrees or () if isinstance(subtree, kind)]
            for subtrees in (constraints.permitted_subtrees, constraints.excluded_subtrees)
        )
        if any(excluded_matches) or (permitted_matches and not any(permitted_matches)):
            raise ValueError(f"the name constraints of the root certificate forbid the {label} {name}")


def _is_in_subtree(name: str, subtree: x509.GeneralName) -> bool:
    if isinstance(subtree, x509.DirectoryName):
        return not subtree.value  # leaf subjects share no common prefix
    base: str = subtree.value.lower()
    if not base or base.startswith("."):
        return name.endswith(base)
    return name == base or (isinstance(subtree, x509.DNSName) and name.endswith(f".{base}"))


def check_intermediate(text: str, root: CARoot, now: int) -> None:
    """Raise ValueError unless certificates signed by this intermediate would be valid under `root`."""
    certificate = issuing.load_certificate(text)
    parent = issuing.load_certificate(root.root_cert)
    check_ca(certificate, "intermediate", now)
    constraints = issuing.find_extension(parent, x509.BasicConstraints)
    if constraints is not None and constraints.path_length == 0:
        raise ValueError("the root certificate has a path length of 0, so it cannot sign an intermediate CA")
    try:
        certificate.verify_directly_issued_by(parent)
    except (InvalidSignature, *issuing.PARSE_ERRORS):
        raise ValueError("the intermediate certificate is not signed by the active root") from None


def issuers_in(chain: str, leaf_pem: str) -> str:
    """Return the certificates in `chain` other than `leaf_pem`."""
    leaf = issuing.load_certificate(leaf_pem)
    return "".join(
        issuing.certificate_pem(certificate) for certificate in _load_certificates(chain) if certificate != leaf
    )


def is_issued_under(text: str, root: CARoot) -> bool:
    """Return whether the first certificate in `text` was signed by any certificate that `root` publishes."""
    certificate = issuing.load_certificate(text)
    for parent in _load_certificates(root.root_cert):
        try:
            certificate.verify_directly_issued_by(parent)
        except (InvalidSignature, *issuing.PARSE_ERRORS):
            continue
        return True
    return False


def _load_certificates(text: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(text.encode()) if text.strip() else []
    except issuing.PARSE_ERRORS:
        raise ValueError("a certificate in the chain is malformed") from None


def key_id(text: str) -> str:
    """Return a certificate's key ID in the format of `SigningKeyID`."""
    return issuing.key_id(issuing.load_certificate(text)).hex(":")


def root_row(text: str, provider: str, cluster_id: str, now: int) -> CARoot:
    """Build the row for an active root that signs leaves directly."""
    root = issuing.load_certificate(text)
    key = root.public_key()
    check_ca(root, "root", now)
    check_key_strength(key)
    if not isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey):
        raise ValueError("the key of the root certificate must be either 'ec' or 'rsa'")
    return CARoot(
        id=root.fingerprint(hashes.SHA1()).hex(":"),  # noqa: S303 - a name, as Consul forms it
        name=f"{provider.title()} CA Primary Cert",
        serial_number=root.serial_number % 2**64,
        signing_key_id=key_id(text),
        external_trust_domain=cluster_id,
        not_before=_to_go_time(root.not_valid_before_utc),
        not_after=_to_go_time(root.not_valid_after_utc),
        root_cert=issuing.certificate_pem(root),
        active=True,
        private_key_type="rsa" if isinstance(key, rsa.RSAPublicKey) else "ec",
        private_key_bits=key.key_size,
    )


def with_intermediate(root: CARoot, intermediate: str) -> CARoot:
    """Return the root row with `intermediate` as its signer, or the root itself if `intermediate` is empty.

    Earlier intermediates are dropped, except for cross-signed roots.
    """
    root_key_id = key_id(root.root_cert)
    chain = [text for text in root.intermediate_certs or () if key_id(text) == root_key_id]
    if intermediate:
        chain.append(f"{intermediate.strip()}\n")
    return replace(root, intermediate_certs=tuple(chain) or None, signing_key_id=key_id(intermediate or root.root_cert))


def intermediate_validity(root: CARoot) -> tuple[float, float]:
    """Return the start and end of the signing intermediate's validity, or (0, 0) if it is missing."""
    for text in reversed(root.intermediate_certs or ()):
        if key_id(text) == root.signing_key_id:
            certificate = issuing.load_certificate(text)
            return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    return 0, 0


def intermediate_is_due(root: CARoot, now: int) -> bool:
    """Return whether the signing intermediate is missing or past half of its lifetime."""
    return 2 * now >= sum(intermediate_validity(root))


def issued_cert_reply(text: str, identity: Identity, root: CARoot, index: int) -> IssuedCert:
    """Build the reply for an issued leaf. The intermediates follow it in the PEM, nearest first."""
    leaf = x509.load_pem_x509_certificate(text.encode())
    serial = leaf.serial_number
    return IssuedCert(
        serial_number=serial.to_bytes((serial.bit_length() + 7) // 8, "big").hex(":"),
        cert_pem="".join(f"{pem.strip()}\n" for pem in (text, *reversed(root.intermediate_certs or ()))),
        service="" if identity.is_agent else identity.name,
        service_uri="" if identity.is_agent or identity.role else identity.uri,
        server_uri=identity.uri if identity.role == SERVER else "",
        kind="mesh-gateway" if identity.role == MESH_GATEWAY else "",
        kind_uri=identity.uri if identity.role == MESH_GATEWAY else "",
        agent=identity.name if identity.is_agent else "",
        agent_uri=identity.uri if identity.is_agent else "",
        valid_after=_to_go_time(leaf.not_valid_before_utc),
        valid_before=_to_go_time(leaf.not_valid_after_utc),
        create_index=index,
        modify_index=index,
    )


def _to_go_time(timestamp: datetime) -> GoTime:
    return GoTime(int(timestamp.timestamp()))
