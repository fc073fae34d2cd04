"""Reads and writes stored peering data: Consul's peering rows, and pyconsul's additions in system metadata."""

from __future__ import annotations

import base64
import hashlib
from hmac import compare_digest

from pyconsul_agent.errors import ConsulError, RaftError, RPCError
from pyconsul_agent.fsm.opaque import peering as stored
from pyconsul_agent.record import Record, field, replace
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store, raw, row_id
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.peering import Peering, TrustBundle
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest
from pyconsul_agent.wire.peering import PEERING, TRUST_BUNDLE
from pyconsul_agent.wire.protobuf import Message, Sub, Text, Unsigned, bytes_field

PREFIX = "pyconsul-peering/"
SIGNING_KEY = f"{PREFIX}signing-key"
EXPIRIES = f"{PREFIX}token/"
FAREWELLS = f"{PREFIX}deleted/"


class Secrets(Record):
    """A peering's token secret, active stream secret, and pending stream secret (activated on first use)."""

    establishment: str = field(default="", repr=False)
    active: str = field(default="", repr=False)
    pending: str = field(default="", repr=False)


class Farewell(Record, kw_only=True):
    """A record of a locally deleted peering, kept until the peer has been notified."""

    peering: Peering = Peering()
    secret: str = field(default="", repr=False)
    until_s: int = 0


_FAREWELL = Message(Farewell, Sub(1, "peering", PEERING), Text(2, "secret"), Unsigned(3, "until_s"))


def is_same_secret(stored_secret: str, given: str) -> bool:
    """Compare two secrets in constant time. An empty secret never matches."""
    return bool(stored_secret) and compare_digest(raw(stored_secret), raw(given))


def secret_step(peering_id: str, step: int, *secrets: str) -> bytes:
    """Return a request to change a peering's secrets. `step` is one of those in `fsm.opaque.peering`."""
    values = b"".join(bytes_field(number, raw(secret)) for number, secret in enumerate(secrets, 1))
    return bytes_field(stored.ID, raw(peering_id)) + bytes_field(step, values)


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

    def with_id(self, peering_id: str) -> Peering | None:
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
        """Create or replace a peering, together with a `secret_step`."""
        step = bytes_field(2, secrets) if secrets else b""
        await self._apply(CommandType.PEERING_WRITE, bytes_field(1, PEERING.encode(peering)) + step)

    async def change_secrets(self, step: bytes) -> None:
        """Commit a change to a peering's secrets, as built by `secret_step`."""
        await self._apply(CommandType.PEERING_SECRETS_WRITE, step)

    async def terminate(self, peering_id: str) -> None:
        """Record that the peer has deleted a peering."""
        await self._apply(CommandType.PEERING_TERMINATE, bytes_field(1, raw(peering_id)))

    async def delete(self, name: str) -> None:
        """Remove a peering that was terminated or marked for deletion."""
        await self._apply(CommandType.PEERING_DELETE, bytes_field(1, raw(name)))

    async def put_bundle(self, bundle: TrustBundle) -> None:
        """Store a trust bundle. It also replaces the roots with which a dialer verifies its peer."""
        await self._apply(CommandType.PEERING_TRUST_BUNDLE_WRITE, bytes_field(1, TRUST_BUNDLE.encode(bundle)))

    async def delete_bundle(self, name: str) -> None:
        """Remove a peer's trust bundle."""
        await self._apply(CommandType.PEERING_TRUST_BUNDLE_DELETE, bytes_field(1, raw(name)))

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
        digest, _, expiry = self.metadata(EXPIRIES + peering_id).partition(" ")
        return int(expiry) if expiry and digest == _digest(self.secrets(peering_id).establishment) else None

    async def put_token_expiry(self, peering_id: str, secret: str, expiry_s: int) -> None:
        """Store when the token with this secret expires."""
        await self.put_metadata(EXPIRIES + peering_id, f"{_digest(secret)} {expiry_s}")

    def farewells(self) -> list[Farewell]:
        """Return the deleted peerings whose peers may not know of the deletion."""
        rows = self._store.tables.system_metadata.scan(fold(FAREWELLS))
        return [_FAREWELL.decode(base64.b64decode(row.value)) for row in rows]

    async def put_farewell(self, farewell: Farewell) -> None:
        """Remember a deleted peering."""
        slim = replace(farewell, peering=replace(farewell.peering, meta=None))
        await self.put_metadata(FAREWELLS + farewell.peering.id, base64.b64encode(_FAREWELL.encode(slim)).decode())

    def metadata(self, key: str) -> str:
        """Return a system metadata value, or an empty string if it is not set."""
        row = self._store.tables.system_metadata.get(fold(key))
        return "" if row is None else row.value

    def metadata_ids(self, prefix: str) -> list[str]:
        """Return the IDs of the peerings that have a row under a prefix."""
        return [row.key.removeprefix(prefix) for row in self._store.tables.system_metadata.scan(fold(prefix))]

    async def put_metadata(self, key: str, value: str) -> None:
        """Store a system metadata value."""
        request = SystemMetadataRequest(op="upsert", entry=SystemMetadataEntry(key=key, value=value))
        await propose(self._proposer, CommandType.SYSTEM_METADATA, request)

    async def delete_metadata(self, key: str) -> None:
        """Delete a system metadata value, if it exists."""
        if self.metadata(key):
            request = SystemMetadataRequest(op="delete", entry=SystemMetadataEntry(key=key))
            await propose(self._proposer, CommandType.SYSTEM_METADATA, request)


def _digest(secret: str) -> str:
    return hashlib.sha256(raw(secret)).hexdigest()
