"""The certificates of the built-in provider: roots, cross-signed roots and leaves. Bad input raises ValueError.

Times are whole seconds since 1970. Nothing here knows of the state or of raft.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID

from pyconsul_agent.env import issuing
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.structs.base import GoTime, seconds
from pyconsul_agent.structs.connect_ca import CAConsulProviderState, CARoot, IssuedCert
from pyconsul_agent.wire.spiffe import Identity, parse_identity

CLOCK_SKEW_S = 60
CROSS_SIGNED_S = 7 * 24 * 3600
COMMON_NAME_MAX = 64
CSR_BYTES_MAX = 64 * 1024
RSA_BITS_MIN = 2048


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """All that is taken from a CSR: its subject and other extensions never reach a certificate."""

    identity: Identity
    public_key: CertificatePublicKeyTypes
    hosts: tuple[x509.DNSName | x509.IPAddress, ...]


def read_request(text: str) -> SigningRequest:
    """A CSR that is signed by its own key and names one identity."""
    if len(text) > CSR_BYTES_MAX:
        raise ValueError(f"CSR is longer than {CSR_BYTES_MAX} bytes")
    data = issuing.pem_bytes(text)
    try:
        csr = x509.load_pem_x509_csr(data)
        names = list(issuing.extension(csr, x509.SubjectAlternativeName) or ())
        key, signed = csr.public_key(), csr.is_signature_valid
    except issuing.MALFORMED:
        raise ValueError("CSR is malformed") from None
    if not signed:
        raise ValueError("CSR has an invalid signature")
    _refuse_weak(key)
    uris = [name.value for name in names if isinstance(name, x509.UniformResourceIdentifier)]
    hosts = tuple(name for name in names if isinstance(name, x509.DNSName | x509.IPAddress))
    if len(uris) != 1:
        raise ValueError(f"CSR SAN contains an invalid number of URIs: {len(uris)}")
    if len(hosts) + 1 != len(names):
        raise ValueError("CSR SAN may only contain a URI, DNS names and IP addresses")
    identity = parse_identity(uris[0])
    # compat: agents with auto_encrypt trust this CA, and would take the holder of such a name for a server.
    of_servers = (f"server.{identity.datacenter}.", f"*.{identity.datacenter}.")
    for host in hosts:
        if "/" in str(host.value):  # Envoy's RBAC takes any name of a certificate for its SPIFFE ID
            raise ValueError(f"CSR SAN contains an invalid host name: {host.value}")
        if str(host.value).lower().startswith(of_servers):
            raise ValueError(f"CSR SAN contains a name that is reserved for servers: {host.value}")
    return SigningRequest(identity, key, hosts)


class Signer:
    """A root certificate with its key. Loading an RSA key takes too long for the event loop."""

    def __init__(self, private_key: str, root_cert: str) -> None:
        self._root = root = issuing.load_certificate(root_cert)
        self._key = issuing.load_key(private_key)
        self.private_key, self.root_cert = private_key, issuing.certificate_pem(root)
        if self._key.public_key() != root.public_key():
            raise ValueError("the private key is not that of the root certificate")
        constraints, usage = issuing.extension(root, x509.BasicConstraints), issuing.extension(root, x509.KeyUsage)
        if constraints is None or not constraints.ca or (usage is not None and not usage.key_cert_sign):
            raise ValueError("the root certificate is not that of a CA")

    @classmethod
    def create(cls, settings: CASettings, trust_domain: str, label: str, serial: int, now: int) -> Signer:
        """Generates what the settings do not give. `label` tells the root's subject from those of earlier ones."""
        key = issuing.load_key(settings.private_key) if settings.private_key else issuing.make_key(*settings.key_kind)
        _refuse_weak(key.public_key())
        template = issuing.Template(
            serial=serial,
            subject=issuing.common_name(f"pri-{label}.consul.ca.{trust_domain[:8]}.consul"),
            public_key=key.public_key(),
            validity=_validity(now, seconds(settings.root_ttl)),
            ca=True,
            names=[x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")],
        )
        signer = cls(issuing.key_pem(key), settings.root_cert or issuing.issue(template, key))
        signer._refuse_expired(now)
        if signer._root.not_valid_before_utc.timestamp() > now + CLOCK_SKEW_S:
            raise ValueError("the root certificate is not valid yet")
        return signer

    def state(self, provider_id: str) -> CAConsulProviderState:
        """The row that holds the key."""
        return CAConsulProviderState(id=provider_id, private_key=self.private_key, root_cert=self.root_cert)

    def row(self, cluster_id: str) -> CARoot:
        """The row of the active root."""
        root = self._root
        return CARoot(
            id=root.fingerprint(hashes.SHA1()).hex(":"),  # noqa: S303 - a name, as Consul forms it
            name="Consul CA Primary Cert",
            serial_number=root.serial_number % 2**64,
            signing_key_id=issuing.key_id(root).hex(":"),
            external_trust_domain=cluster_id,
            not_before=_instant(root.not_valid_before_utc),
            not_after=_instant(root.not_valid_after_utc),
            root_cert=self.root_cert,
            active=True,
            private_key_type="rsa" if isinstance(self._key, rsa.RSAPrivateKey) else "ec",
            private_key_bits=self._key.key_size,
        )

    def cross_sign(self, successor: Signer, serial: int, now: int) -> str:
        """The next root as an intermediate of this one, for peers that know only this one."""
        self._refuse_expired(now)
        validity = _validity(now - CLOCK_SKEW_S, CROSS_SIGNED_S)
        return issuing.cross_sign(successor._root, serial, validity, self._key, self._root)

    def sign(self, request: SigningRequest, serial: int, now: int, ttl_s: float) -> IssuedCert:
        """A leaf certificate, without intermediates."""
        self._refuse_expired(now)
        identity = request.identity
        begin, end = _validity(now - CLOCK_SKEW_S, ttl_s)
        template = issuing.Template(
            serial=serial,
            subject=issuing.common_name(_leaf_name(identity)),
            public_key=request.public_key,
            validity=(begin, end),
            names=[*request.hosts, x509.UniformResourceIdentifier(identity.uri)],
            purposes=[ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH],
            key_agreement=True,
        )
        return IssuedCert(
            serial_number=serial.to_bytes((serial.bit_length() + 7) // 8, "big").hex(":"),
            cert_pem=issuing.issue(template, self._key, self._root),
            service="" if identity.is_agent else identity.name,
            service_uri="" if identity.is_agent else identity.uri,
            agent=identity.name if identity.is_agent else "",
            agent_uri=identity.uri if identity.is_agent else "",
            valid_after=_instant(begin),
            valid_before=_instant(min(end, self._root.not_valid_after_utc)),
        )

    def _refuse_expired(self, now: int) -> None:
        if self._root.not_valid_after_utc.timestamp() <= now:
            raise ValueError("the root certificate has expired")


def _refuse_weak(key: CertificatePublicKeyTypes) -> None:
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < RSA_BITS_MIN:
        raise ValueError(f"an RSA key must have at least {RSA_BITS_MIN} bits")


def _leaf_name(identity: Identity) -> str:
    suffix = f".{'agnt' if identity.is_agent else 'svc.default'}.{identity.trust_domain[:8]}.consul"
    return re.sub("[^a-z0-9]", "", identity.name.lower())[: COMMON_NAME_MAX - len(suffix)] + suffix


def _validity(begin: int, span_s: float) -> tuple[datetime, datetime]:
    return datetime.fromtimestamp(begin, UTC), datetime.fromtimestamp(begin + int(span_s), UTC)


def _instant(when: datetime) -> GoTime:
    return GoTime(int(when.timestamp()))
