"""The interface for CA providers, which hold the CA's keys. Certificates and keys are PEM strings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.server.ca.csr import SigningRequest
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.structs.connect_ca import CARoot

SignCSR = Callable[[str], Awaitable[str]]


class KeyPair(Record):
    """A CA certificate and its private key. The key is empty unless it is to be stored in the replicated state."""

    certificate: str
    private_key: str = field(default="", repr=False)
    issuers: str = ""
    """The issuer chain, if the Connect root is itself an intermediate of an external CA."""


class Provider(Protocol):
    """A CA provider for one configuration. Methods raise ValueError or RPCError."""

    settings: CASettings
    root_signs_leaves: bool
    """Whether the root signs leaves directly. If not, the primary datacenter also uses an intermediate."""

    async def root(self, trust_domain: str) -> KeyPair:
        """Return the root that the configuration specifies, or else generate one."""

    async def new_intermediate(self, trust_domain: str, sign: SignCSR) -> KeyPair:
        """Generate a key, and have `sign` issue an intermediate certificate for it."""

    async def can_sign(self, root: CARoot) -> bool:
        """Return whether the provider has the signing key that this root row names."""

    async def sign_leaf(self, root: CARoot, request: SigningRequest) -> str:
        """Sign a leaf certificate, and return it without intermediates."""

    async def sign_intermediate(self, root: CARoot, trust_domain: str, csr: str) -> str:
        """Sign an intermediate CA certificate that may issue only leaves."""

    async def cross_sign(self, root: CARoot, successor_pem: str) -> str:
        """Sign the next root as an intermediate of this one, for peers that trust only this one."""

    async def refresh(self) -> float:
        """Renew the provider's credentials, and return the seconds until the next renewal is due."""
