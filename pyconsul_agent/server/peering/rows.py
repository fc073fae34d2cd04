"""Reads and writes stored peering data: Consul's peering rows, and pyconsul's additions in system metadata."""

from __future__ import annotations

import hashlib
from hmac import compare_digest

from pyconsul_agent.errors import ConsulError, RaftError, RPCError
from pyconsul_agent.fsm.opaque import peering as stored
from pyconsul_agent.primitives.record import Record, field, replace
from pyconsul_agent.server.metadata_tables import (
    DELETED_PEERINGS,
    PEERING_SIGNING_KEY,
    PEERING_TOKEN_EXPIRIES,
    SERVER_TOKEN,
)
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.keys import exact_key, row_id
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.peering import Peering, PendingTermination, TokenExpiry, TrustBundle
from pyconsul_agent.wire.peering import PEERING, TRUST_BUNDLE
from pyconsul_agent.wire.protobuf import bytes_field


class Secrets(Record):
    """A peering's token secret, active stream secret, and pending stream secret (activated on first use)."""

    establishment: str = field(default="", repr=False)
    active: str = field(default="", repr=False)
    pending: str = field(default="", repr=False)


def is_same_secret(stored_secret: str, candidate: str) -> bool:
    """Compare two secrets in constant time. An empty secret never matches."""
    return bool(stored_secret) and compare_digest(exact_key(stored_secret), exact_key(candidate))


def secrets_request(peering_id: str, step: int, *secrets: str) -> bytes:
    """Return a request to change a peering's secrets. `step` is one of those in `fsm.opaque.peering`."""
    values = b"".join(bytes_field(number, exact_key(secret)) for number, secret in enumerate(secrets, 1))
    return bytes_field(stored.ID, exact_key(peering_id)) + bytes_field(step, values)


class PeeringRows:
    """Provides access to stored peerings. Reads use the local state. Writes require leadership, and raise RPCError."""

    def __init__(self, store: Store, proposer: Proposer) -> None:
        self._store = store
        self._proposer = proposer

    def all(self) -> list[Peering]:
        """Return the peerings by name."""
        return [PEERING.decode(row.data) for row in stored.PEERINGS.all(self._store.tables)]

    def named(self, name: str) -> Peering | None:
        """Return the peering with the given name, or None."""
        row = stored.PEERINGS.get(self._store, fold(name))
        return None if row is None else PEERING.decode(row.data)

    def find_by_id(self, peering_id: str) -> Peering | None:
        """Return the peering with the given local ID, or None."""
        row = stored.PEERINGS.find(self._store, row_id(peering_id))
        return None if row is None else PEERING.decode(row.data)

    def secrets(self, peering_id: str) -> Secrets:
        """Return a peering's secrets."""
        row = stored.SECRETS.get(self._store, row_id(peering_id))
        return Secrets() if row is None else Secrets(*stored.secrets_of(row))

    def bundle(self, name: str) -> TrustBundle | None:
        """Return a peer's trust bundle."""
        row = stored.BUNDLES.get(self._store, fold(name))
        return None if row is None else TRUST_BUNDLE.decode(row.data)

    async def put(self, peering: Peering, secrets: bytes = b"") -> None:
        """Create or replace a peering, together with a `secrets_request`."""
        step = bytes_field(2, secrets) if secrets else b""
        await self._apply(CommandType.PEERING_WRITE, bytes_field(1, PEERING.encode(peering)) + step)

    async def change_secrets(self, step: bytes) -> None:
        """Commit a change to a peering's secrets, as built by `secrets_request`."""
        await self._apply(CommandType.PEERING_SECRETS_WRITE, step)

    async def terminate(self, peering_id: str) -> None:
        """Record that the peer has deleted a peering."""
        await self._apply(CommandType.PEERING_TERMINATE, bytes_field(1, exact_key(peering_id)))

    async def delete(self, name: str) -> None:
        """Remove a peering that was terminated or marked for deletion."""
        await self._apply(CommandType.PEERING_DELETE, bytes_field(1, exact_key(name)))

    async def put_bundle(self, bundle: TrustBundle) -> None:
        """Store a trust bundle. It also replaces the roots with which a dialer verifies its peer."""
        await self._apply(CommandType.PEERING_TRUST_BUNDLE_WRITE, bytes_field(1, TRUST_BUNDLE.encode(bundle)))

    async def delete_bundle(self, name: str) -> None:
        """Remove a peer's trust bundle."""
        await self._apply(CommandType.PEERING_TRUST_BUNDLE_DELETE, bytes_field(1, exact_key(name)))

    async def _apply(self, kind: int, body: bytes) -> None:
        try:
            result = await self._proposer.apply(kind, body)
        except RaftError as error:
            raise RPCError(str(error)) from error
        if isinstance(result, ConsulError):
            raise RPCError(f"failed to write peering: {result}") from result

    # --- system metadata ------------------------------------------------------------------------------------------

    def token_expiry_s(self, peering_id: str) -> int | None:
        """Return when the current peering token expires. Tokens generated by a Consul leader never expire."""
        if PEERING_TOKEN_EXPIRIES.is_unreadable(self._store.tables, peering_id):
            return 0  # the limit is unknown, so the token counts as expired
        expiry = PEERING_TOKEN_EXPIRIES.get(self._store.tables, peering_id)
        if expiry is None or expiry.secret_digest != _secret_digest(self.secrets(peering_id).establishment):
            return None
        return expiry.expires_at_s

    async def put_token_expiry(self, peering_id: str, secret: str, expiry_s: int) -> None:
        """Store when the token with this secret expires."""
        await PEERING_TOKEN_EXPIRIES.put(self._proposer, TokenExpiry(_secret_digest(secret), expiry_s), peering_id)

    async def delete_token_expiry(self, peering_id: str) -> None:
        """Delete a token's expiry, if it is stored."""
        if PEERING_TOKEN_EXPIRIES.entry(self._store.tables, peering_id):
            await PEERING_TOKEN_EXPIRIES.delete(self._proposer, peering_id)

    def pending_terminations(self) -> list[PendingTermination]:
        """Return the deleted peerings whose peers may not know of the deletion."""
        return DELETED_PEERINGS.values(self._store.tables)

    async def put_pending_termination(self, termination: PendingTermination) -> None:
        """Remember a deleted peering."""
        stripped_termination = replace(termination, peering=replace(termination.peering, meta=None))
        await DELETED_PEERINGS.put(self._proposer, stripped_termination, termination.peering.id)

    async def delete_pending_termination(self, peering_id: str) -> None:
        """Forget a deleted peering, if it is stored."""
        if DELETED_PEERINGS.entry(self._store.tables, peering_id):
            await DELETED_PEERINGS.delete(self._proposer, peering_id)

    def signing_key(self) -> str:
        """Return the key that authorizes `Peering.Sign`, or an empty string if there is none."""
        return PEERING_SIGNING_KEY.get(self._store.tables) or ""

    async def put_signing_key(self, key: str) -> None:
        """Replace the key that authorizes `Peering.Sign`."""
        await PEERING_SIGNING_KEY.put(self._proposer, key)

    def server_token(self) -> str:
        """Return the token with which a Consul leader signs server certificates, or an empty string."""
        return SERVER_TOKEN.get(self._store.tables) or ""


def _secret_digest(secret: str) -> str:
    return hashlib.sha256(exact_key(secret)).hexdigest()
