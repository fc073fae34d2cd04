"""The protocol of CA providers, which hold the CA's keys. Texts are PEM."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from pyconsul_agent.record import Record, field
from pyconsul_agent.server.ca.csr import SigningRequest
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.structs.connect_ca import CARoot

SignCSR = Callable[[str], Awaitable[str]]


class KeyPair(Record):
    """The certificate of a CA. The key is empty unless the replicated state is to hold it."""

    certificate: str
    private_key: str = field(default="", repr=False)
    issuers: str = ""
    """The certificates above a root that is itself an intermediate."""


class Provider(Protocol):
    """Made for one configuration. Methods raise ValueError or RPCError."""

    settings: CASettings
    root_signs_leaves: bool
    """If not, the primary datacenter has an intermediate too."""

    async def root(self, trust_domain: str) -> KeyPair:
        """The root that the configuration names, else a new one."""

    async def new_intermediate(self, trust_domain: str, sign: SignCSR) -> KeyPair:
        """A new key, and the certificate that `sign` makes for it."""

    async def can_sign(self, root: CARoot) -> bool:
        """Whether it has the key that this row names for leaves."""

    async def sign_leaf(self, root: CARoot, request: SigningRequest) -> str:
        """A leaf certificate, without intermediates."""

    async def sign_intermediate(self, root: CARoot, trust_domain: str, csr: str) -> str:
        """A CA below the root that may sign leaves only."""

    async def cross_sign(self, root: CARoot, successor: str) -> str:
        """The next root as an intermediate of this one, for peers that know only this one."""

    async def refresh(self) -> float:
        """Keep credentials valid; the seconds until that is due again."""
