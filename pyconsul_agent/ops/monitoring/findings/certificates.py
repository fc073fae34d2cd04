"""Checks the agent's TLS certificates for problems that would make peers reject them, and for upcoming expiry."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from operator import attrgetter

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.structs.observations import Lifetime
from pyconsul_agent.tls.certificates import Certificate, forbidden_names, read_certificate
from pyconsul_agent.tls.contexts import AgentTLS, Contexts, TLSMaterial
from pyconsul_agent.tls.names import dns_name_matches

DAY_S = 86_400.0
EXPIRY_WARNING_DAYS = 28
EXPIRY_WARNING_FRACTION = 0.25
"""Most programs renew a certificate while a third or more of its lifetime remains."""
RENEWAL_OVERDUE_FRACTION = 0.09
"""The fraction of its lifetime remaining at which an `auto_encrypt` certificate should have been renewed."""
SHORT_LIFETIME_S_MAX = 8 * DAY_S
SHORT_LIVED_OVERDUE_FRACTION = 0.04
"""A program renews a certificate that lasts only days, possibly as late as after 95 % of its lifetime."""

Finding = tuple[bool, str, Mapping[str, object]]
"""A certificate problem: whether it is an error, its message, and the key-value pairs to log."""


class CertificateInspector:
    """Examines the certificates in use.

    `server_name` is the name that other servers expect in this server's certificate, and is empty on a client.
    """

    def __init__(self, tls: AgentTLS, wall_ns: Callable[[], int], *, server_name: str) -> None:
        self._tls = tls
        self._wall_ns = wall_ns
        self._server_name = server_name
        self._parsed_certificates: dict[bytes, Certificate] = {}
        self._cached_evaluation: tuple[Contexts, list[Lifetime], list[str]] | None = None

    def _certificates(self) -> Iterator[Certificate]:
        der_certificates = self._tls.now.certificates
        self._parsed_certificates = {
            der: self._parsed_certificates.get(der) or read_certificate(der) for der in der_certificates
        }
        return iter(self._parsed_certificates.values())

    def _remaining_lifetime_s(self, certificate: Certificate) -> float:
        return certificate.ends - self._wall_ns() / 1e9

    def _warning_period_s(self, certificate: Certificate) -> float:
        if certificate is self._parsed_certificates.get(self._tls.now.issued_certificate):
            return RENEWAL_OVERDUE_FRACTION * (self._tls.now.issued_lifetime_s or certificate.ends - certificate.begins)
        return _file_warning_period_s(certificate)

    def issued_expires_at(self) -> int:
        """Return when the cluster-issued certificate expires, in Unix seconds, or 0 if there is none."""
        pairs = zip(self._certificates(), self._tls.now.certificates, strict=True)
        return next((int(certificate.ends) for certificate, der in pairs if der == self._tls.now.issued_certificate), 0)

    def gauges(self) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Yield a gauge with the seconds until the first certificate expires."""
        if remaining_s := [self._remaining_lifetime_s(certificate) for certificate in self._certificates()]:
            yield "agent.tls.cert.expiry", max(min(remaining_s), 0.0), {}

    def findings(self) -> Iterator[Finding]:
        """Yield the certificates' current and imminent problems."""
        now = self._tls.now
        materials = {
            material.chain[0]: material for material in (now.https_material, now.rpc_material) if material.chain
        }
        for certificate, der in zip(self._certificates(), now.certificates, strict=True):
            left_s = self._remaining_lifetime_s(certificate)
            material = materials.get(der)
            pairs: dict[str, object] = {"certificate": certificate.subject}
            if material and material.settings.cert_file and der != now.issued_certificate:
                pairs["file"] = material.settings.cert_file
            if left_s <= 0:
                yield True, "this agent's certificate has expired", pairs
            elif certificate.begins > self._wall_ns() / 1e9:
                yield True, "this agent's certificate is not valid yet: check the clock", pairs
            elif left_s < self._warning_period_s(certificate):
                yield False, "this agent's certificate expires soon", {"days": int(left_s / DAY_S), **pairs}
            if material and (names := _forbidden_names(material)):
                message = "the CA's name constraints forbid names in this agent's certificate"
                yield True, message, {"names": ", ".join(names), **pairs}
        if self._server_name and now.rpc_certificate:
            yield from self._check_server_usage(self._parsed_certificates[now.rpc_certificate])

    def lifetimes(self) -> list[Lifetime]:
        """Return the validity periods of the certificates and of the CAs that they depend on."""
        return self._evaluate_contexts()[0]

    def usage_problems(self) -> list[str]:
        """Return the reasons, other than its validity period, why peers would refuse a certificate."""
        return self._evaluate_contexts()[1]

    def _evaluate_contexts(self) -> tuple[list[Lifetime], list[str]]:
        """Return the lifetimes and the problems, computing them once per reload."""
        now = self._tls.now
        if self._cached_evaluation is None or self._cached_evaluation[0] is not now:
            self._cached_evaluation = (
                now,
                list(dict.fromkeys(self._iter_lifetimes(now))),
                list(self._find_problems(now)),
            )
        return self._cached_evaluation[1:]

    def _iter_lifetimes(self, now: Contexts) -> Iterator[Lifetime]:
        materials = {
            material.chain[0]: material for material in (now.https_material, now.rpc_material) if material.chain
        }
        for own_cert, der in zip(self._certificates(), now.certificates, strict=True):
            issuer = "from enrollment" if now.issued_lifetime_s else "from auto_encrypt"
            name = issuer if der == now.issued_certificate else materials[der].settings.cert_file
            yield Lifetime(
                "certificate",
                f"The agent's certificate {name}",
                own_cert.begins,
                own_cert.ends,
                self._warning_period_s(own_cert),
            )
        for material in (now.rpc_material, now.https_material):
            for certificate in _iter_issuers(material):
                yield Lifetime(
                    "ca",
                    f'The agent\'s CA "{certificate.subject}"',
                    certificate.begins,
                    certificate.ends,
                    EXPIRY_WARNING_DAYS * DAY_S,
                )

    def _find_problems(self, now: Contexts) -> Iterator[str]:
        if now.rpc_material.chain and (names := _forbidden_names(now.rpc_material)):
            yield f"the name constraints of its CA forbid names in its certificate: {', '.join(names)}"
        if self._server_name and now.rpc_certificate and now.rpc_settings.verify_server_hostname:
            for _, message, pairs in self._check_server_usage(read_certificate(now.rpc_certificate)):
                yield f"{message} ({pairs['expected']})" if pairs else message

    def _check_server_usage(self, certificate: Certificate) -> Iterator[Finding]:
        if not any(dns_name_matches(name, self._server_name) for name in certificate.names):
            message = "this server's certificate lacks the name that other agents expect with verify_server_hostname"
            yield False, message, {"expected": self._server_name, "names": ", ".join(certificate.names) or "none"}
        if not (certificate.for_servers and certificate.for_clients):
            yield (
                False,
                "this server's certificate must be valid for both server and client authentication, but is not",
                {},
            )


class OwnCertificates(CertificateInspector):
    """A certificate inspector for a running agent, which logs the problems that it finds."""

    def __init__(self, tls: AgentTLS, log: Log, wall_ns: Callable[[], int], *, server_name: str) -> None:
        super().__init__(tls, wall_ns, server_name=server_name)
        self._log = log

    def log_findings(self) -> None:
        """Log the current findings. Called at startup, after each reload, and daily."""
        for is_error, message, pairs in self.findings():
            (self._log.error if is_error else self._log.warn)(message, **pairs)

    async def run(self) -> None:
        """Check the certificates once a day, until cancelled."""
        while True:
            self.log_findings()
            await sleep(DAY_S)


def _file_warning_period_s(certificate: Certificate) -> float:
    """Return how long before its expiry to warn of a certificate that the cluster did not issue."""
    lifetime_s = certificate.ends - certificate.begins
    if lifetime_s <= SHORT_LIFETIME_S_MAX:
        return SHORT_LIVED_OVERDUE_FRACTION * lifetime_s
    return min(EXPIRY_WARNING_FRACTION * lifetime_s, EXPIRY_WARNING_DAYS * DAY_S)


def _forbidden_names(material: TLSMaterial) -> list[str]:
    try:
        return forbidden_names(material.chain[0], [*material.chain[1:], *material.authorities])
    except ValueError:  # only OpenSSL can parse this CA, so any problem will surface in handshakes
        return []


def _iter_issuers(material: TLSMaterial) -> Iterator[Certificate]:
    """Yield the certificate's issuers or, if none is known, the CA that expires last.

    Of several CAs with the same subject, the one that expires last is used.
    """
    ca_by_subject: dict[str, Certificate] = {}
    for der in (*material.chain[1:], *material.authorities):
        with suppress(ValueError):  # skip CAs that only OpenSSL can parse
            certificate = read_certificate(der)
            ca_by_subject[certificate.subject] = max(
                certificate, ca_by_subject.get(certificate.subject, certificate), key=attrgetter("ends")
            )
    issuer = read_certificate(material.chain[0]).issuer if material.chain else ""
    if ca_by_subject and issuer not in ca_by_subject:
        yield max(ca_by_subject.values(), key=attrgetter("ends"))
    while signer := ca_by_subject.pop(issuer, None):
        yield signer
        issuer = signer.issuer
