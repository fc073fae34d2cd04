"""Data types for expiring keys, a pyconsul extension."""

from __future__ import annotations

from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, duration, wire
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions

EXPIRE_AFTER_MIN = duration(1.0)
EXPIRE_AFTER_MAX = duration(10 * 365 * 24 * 3600.0)
OUT_OF_RANGE = "expire-after must be between 1s and 87600h"
EXPIRY_UNSUPPORTED = "keys cannot expire in this cluster"
KEYS_AGED_OP = "pyconsul-keys-aged"
"""The operation of a system metadata command with which the leader records how much time has passed."""


class ExpiringEntry(DirEntry):
    """The snapshot record of a key that expires. Consul reads it as a permanent key."""

    expire_after: Duration = wire("ExpireAfter", default=Duration(0))
    expire_left: Duration = wire("ExpireLeft", default=Duration(0))
    expire_index: int = wire("ExpireIndex", default=0)


class KeyExpiryRequest(QueryOptions):
    """A request for the expiry time of one key or, with `recurse`, of all keys with that prefix."""

    datacenter: str = wire("Datacenter", default="")
    key: bytes = wire("Key", default=b"")
    recurse: bool = wire("Recurse", default=False)


class KeyExpiry(GoStruct):
    """When a key expires. `expires_at` is estimated using the responding server's clock."""

    key: bytes = wire("Key", default=b"")
    expire_after: Duration = wire("ExpireAfter", default=Duration(0))
    remaining: Duration = wire("Remaining", default=Duration(0))
    expires_at: GoTime = wire("ExpiresAt", default=GoTime())


class IndexedKeyExpiries(QueryMeta):
    """The response of `KVS.Expiries`."""

    expiries: tuple[KeyExpiry, ...] | None = wire("Expiries", default=None)
