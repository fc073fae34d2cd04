"""The built-in `consul` CA provider, which keeps its keys in the replicated state and signs on the leader."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

from cryptography import x509

from pyconsul_agent.aio.pacing import Pacer
from pyconsul_agent.env.base import Env, Worker
from pyconsul_agent.server.ca.certificates import CLOCK_SKEW_S, LEAF_PURPOSES, ca_name, check_ca, leaf_name
from pyconsul_agent.server.ca.csr import SigningRequest, intermediate_csr_public_key
from pyconsul_agent.server.ca.provider import KeyPair, SignCSR
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.server.ca.tables import CATables
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, seconds
from pyconsul_agent.structs.connect_ca import CARoot
from pyconsul_agent.tls import issuing

CROSS_SIGNED_TTL_S = 7 * 24 * 3600

Signer = tuple[issuing.Key, x509.Certificate]


class BuiltinProvider:
    """The built-in implementation of `Provider`.

    Keys are generated and loaded on `worker_thread`, because RSA is too slow for the event loop or the shared thread.
    """

    root_signs_leaves = True

    def __init__(self, settings: CASettings, tables: CATables, env: Env, worker_thread: Worker) -> None:
        self.settings = settings
        self._tables = tables
        self._clock = env.clock
        self._new_uuid = env.uuid
        self._worker_thread = worker_thread
        self._pacer = Pacer()
        self._load_lock = asyncio.Lock()
        self._cached_signer: tuple[CARoot, Signer] | None = None

    async def root(self, trust_domain: str) -> KeyPair:
        settings = self.settings
        if settings.private_key:
            key = await self._worker_thread(lambda: issuing.load_key(settings.private_key))
        else:
            key = await self._new_key()
        if settings.root_cert:
            return KeyPair(
                issuing.certificate_pem(_matching_certificate(key, settings.root_cert, "root")), issuing.key_pem(key)
            )
        template = issuing.CertificateTemplate(
            serial=await self._tables.next_serial(),
            subject=issuing.common_name(ca_name("consul", trust_domain, self._new_uuid(), is_root=True)),
            public_key=key.public_key(),
            validity=self._validity_period(seconds(settings.root_ttl)),
            ca=True,
            names=[x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")],
        )
        return KeyPair(issuing.issue(template, key), issuing.key_pem(key))

    async def new_intermediate(self, trust_domain: str, sign: SignCSR) -> KeyPair:
        key = await self._new_key()
        name = ca_name("consul", trust_domain, self._new_uuid(), is_root=False)
        signed_pem = await sign(issuing.signing_request(key, f"spiffe://{trust_domain}", name=name))
        return KeyPair(
            issuing.certificate_pem(_matching_certificate(key, signed_pem, "intermediate")), issuing.key_pem(key)
        )

    async def can_sign(self, root: CARoot) -> bool:
        try:
            await self._load_signer(root)
        except ValueError:
            return False
        return True

    async def sign_leaf(self, root: CARoot, request: SigningRequest) -> str:
        signer, serial = await self._load_signer(root), await self._tables.next_serial()
        await self._pacer.wait_turn()  # one commit can wake many signing requests together
        template = issuing.CertificateTemplate(
            serial=serial,
            subject=issuing.common_name(leaf_name(request.identity)),
            public_key=request.public_key,
            validity=self._validity_period(seconds(self.settings.leaf_ttl)),
            names=[*request.hosts, x509.UniformResourceIdentifier(request.identity.uri)],
            purposes=LEAF_PURPOSES,
            key_agreement=True,
        )
        return issuing.issue(template, *signer)

    async def sign_intermediate(self, root: CARoot, trust_domain: str, csr: str) -> str:
        key, signer = intermediate_csr_public_key(csr, trust_domain), await self._load_signer(root)
        template = issuing.CertificateTemplate(
            serial=await self._tables.next_serial(),
            subject=issuing.common_name(ca_name("consul", trust_domain, self._new_uuid(), is_root=False)),
            public_key=key,
            validity=self._validity_period(seconds(self.settings.intermediate_ttl)),
            ca=True,
            path_length=0,
            names=[x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")],
        )
        return issuing.issue(template, *signer)

    async def cross_sign(self, root: CARoot, successor_pem: str) -> str:
        signer, serial = await self._load_signer(root), await self._tables.next_serial()
        return issuing.cross_sign(
            issuing.load_certificate(successor_pem), serial, self._validity_period(CROSS_SIGNED_TTL_S), *signer
        )

    async def refresh(self) -> float:
        """Return infinity, because this provider has no credentials to renew."""
        return float("inf")

    async def _load_signer(self, root: CARoot) -> Signer:
        row = self._tables.key_of(root)
        if row is None:
            raise ValueError("the active root's private key is missing from the state store")
        role = "intermediate" if row.intermediate_cert else "root"
        async with self._load_lock:
            if self._cached_signer is None or self._cached_signer[0] is not root:
                key = await self._worker_thread(lambda: issuing.load_key(row.private_key))
                self._cached_signer = (
                    root,
                    (key, _matching_certificate(key, row.intermediate_cert or row.root_cert, role)),
                )
            key, certificate = self._cached_signer[1]
        check_ca(certificate, role, self._now())
        return key, certificate

    async def _new_key(self) -> issuing.Key:
        return await self._worker_thread(lambda: issuing.make_key(*self.settings.key_kind))

    def _validity_period(self, span_s: float) -> tuple[datetime, datetime]:
        not_before = self._now() - CLOCK_SKEW_S
        return datetime.fromtimestamp(not_before, UTC), datetime.fromtimestamp(not_before + int(span_s), UTC)

    def _now(self) -> int:
        return self._clock.wall_ns() // NANOSECONDS_PER_SECOND


def _matching_certificate(key: issuing.Key, text: str, role: str) -> x509.Certificate:
    certificate = issuing.load_certificate(text)
    if key.public_key() != certificate.public_key():
        raise ValueError(f"the private key does not match the {role} certificate")
    return certificate
