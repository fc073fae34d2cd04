"""Keeps a service's leaf certificate, CA roots and intentions up to date, and verifies peers against them."""

from __future__ import annotations

import asyncio
import ssl
import time
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import quote_name
from pyconsul_agent.api.connect.intentions import ANY, Decision, decisions_by_source, default_decision
from pyconsul_agent.api.connect.watched import WatchedValue
from pyconsul_agent.api.errors import APIError
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.tls.pem import certificates, load_key_pair
from pyconsul_agent.wire.spiffe import Identity, parse_identity

SILENCE_S_MAX = 30.0
"""How long the CA roots are trusted without a response from the agent: three blocking query periods.

A longer silence means that the agent is hung, or that this is a forked process in which no watches are running.
"""
APPLICATION_VERIFICATION = 50
"""OpenSSL's code for a certificate that the application refuses."""


class PeerRefused(ssl.SSLCertVerificationError):
    """The peer is not the expected service, may not connect, or cannot be checked now."""

    def __init__(self, text: str) -> None:
        super().__init__(ssl.SSL_ERROR_SSL, text)
        self.verify_code = APPLICATION_VERIFICATION
        self.verify_message = text
        self.library = "SSL"
        self.reason = "CERTIFICATE_VERIFY_FAILED"


class Roots(NamedTuple):
    """The trust domain and its CA root certificates, in DER form."""

    trust_domain: str
    certificates: frozenset[bytes]


@dataclass(frozen=True, slots=True)
class Leaf:
    """A service's leaf certificate. `chain` is DER-encoded and `key` is PEM-encoded."""

    identity: Identity
    chain: list[bytes]
    key: str = field(repr=False)


class Credentials:
    """A service's certificates and intentions. Peer checks never block and can run in any thread."""

    def __init__(self, caller: Caller, service: str) -> None:
        self._caller = caller
        self._service = service
        self.roots = WatchedValue(caller, "/v1/agent/connect/ca/roots", {"wait": "10s"}, _parse_roots)
        self.leaf = WatchedValue(caller, f"/v1/agent/connect/ca/leaf/{quote_name(service)}", {"wait": "60s"}, _leaf)
        query = {"by": "destination", "name": service, "wait": "30s"}
        self._intention_decisions = WatchedValue(caller, "/v1/connect/intentions/match", query, self._read_decisions)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Load the credentials and start watching them for changes. Raises ConsulError."""
        if self._tasks:
            raise ConsulError(f"the TLS context manager for {self._service} is already open")
        watches = (self.roots, self.leaf, self._intention_decisions)
        try:
            for watch in watches:
                await watch.load()
        except APIError as error:
            hint = " (the token needs service:write for it)" if error.status == 403 else ""
            raise APIError(f'cannot set up TLS for service "{self._service}": {error}{hint}', error.status) from None
        self._tasks = [asyncio.create_task(watch.follow(), name=f"TLS of {self._service}") for watch in watches]

    async def stop(self) -> None:
        """Stop the watches. All later peer checks fail."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def require_started(self) -> None:
        """Raise ConsulError unless the watches are running."""
        if not self._tasks:
            raise ConsulError(f"TLS for {self._service} cannot be used outside of its `with` block")

    def authenticate(self, certificate: Any, verified_by: Roots) -> Identity:
        """Return the identity in a certificate that OpenSSL verified against `verified_by`. Raises PeerRefused."""
        if failure := (self.roots.failure if self._tasks else "stopped"):
            raise PeerRefused(f"the CA roots are unavailable: {failure}")
        if time.monotonic() - self.roots.answered_at > SILENCE_S_MAX:
            raise PeerRefused(f"the CA roots are unavailable: no response from the agent for {SILENCE_S_MAX:g} s")
        roots = self.roots.value
        if not verified_by.certificates <= roots.certificates:
            raise PeerRefused("a CA root was removed during the handshake")
        peer = peer_identity(certificate)
        if peer.trust_domain != roots.trust_domain:
            raise PeerRefused(f"{peer.uri} belongs to another trust domain")
        return peer

    def authorize(self, peer: Identity) -> None:
        """Raise PeerRefused unless the intentions allow this peer to connect."""
        if failure := self._intention_decisions.failure:
            raise PeerRefused(f"the intentions are unavailable: {failure}")
        decisions = self._intention_decisions.value
        decision = decisions.get(peer.name, decisions[ANY])
        if not decision.allowed:
            raise PeerRefused(
                f'authz call denied: service={self._service} source={peer.name} reason="{decision.reason}"'
            )

    async def _read_decisions(self, document: Any) -> dict[str, Decision]:
        decisions = decisions_by_source(document[self._service] or ())
        if ANY not in decisions:
            decisions[ANY] = await default_decision(self._caller, self.leaf.value.identity)
        return decisions


def peer_identity(certificate: Any) -> Identity:
    """Extract the service identity from a `getpeercert` result. Raises PeerRefused."""
    uris = [name for kind, name in (certificate or {}).get("subjectAltName", ()) if kind == "URI"]
    if len(uris) != 1:
        raise PeerRefused(f"the peer's certificate has {len(uris)} URIs instead of one")
    try:
        identity = parse_identity(uris[0])
    except ValueError as error:
        raise PeerRefused(str(error)) from None
    if identity.is_agent:
        raise PeerRefused(f"{identity.uri} is not a service identity")
    return identity


async def _parse_roots(document: Any) -> Roots:
    root_certificates = frozenset(der for root in document["Roots"] or () for der in certificates(root["RootCert"]))
    return Roots(document["TrustDomain"].lower(), root_certificates)


async def _leaf(document: Any) -> Leaf:
    leaf = Leaf(parse_identity(document["ServiceURI"]), certificates(document["CertPEM"]), document["PrivateKeyPEM"])
    # Validate the new certificate before it replaces a working one.
    load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), leaf.chain, leaf.key)
    return leaf
