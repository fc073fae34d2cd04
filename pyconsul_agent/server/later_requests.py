"""Refuses RPCs of later Consul agents that would mean something else without the fields that we do not know."""

from __future__ import annotations

from typing import Any, TypeVar

from pyconsul_agent import patterns
from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire.msgpack import decode, unpack
from pyconsul_agent.wire.unknown_fields import build_noting_unknown

RequestT = TypeVar("RequestT")

NAMED_MAX = 8
SELECTORS = (".PeerName", ".Peer", ".SamenessGroup")
"""Fields of reads that say what is asked about. Other unknown ones only tune the answer."""
_MAY_SELECT = patterns.pattern(rb"(?:Peer(?:Name)?|SamenessGroup)[\xa1-\xbf\xd9-\xdb]").search
"""One of these keys before a value that is not empty: spares all other reads the search for unknown fields."""


def decode_call(method: Method[RequestT, Any], body: bytes) -> RequestT:
    """The request in `body`. Raises DecodeError.

    Raises RPCError for a write that sets an unknown field, and for a read with one of SELECTORS.
    """
    if method.name == methods.KVS_APPLY.name or not (method.write or _MAY_SELECT(body)):
        return decode(method.request, body)  # writes of keys have the same fields in every version
    request, unknown = build_noting_unknown(method.request, unpack(body))
    names = [name for name in unknown if method.write or name.endswith(SELECTORS)]
    if names:
        raise RPCError(f"{method.name}: this server does not support {', '.join(names[:NAMED_MAX])}")
    return request
