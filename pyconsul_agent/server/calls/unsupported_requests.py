"""Rejects RPCs from newer Consul agents whose meaning would change if their unknown fields were ignored."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire.msgpack import decode
from pyconsul_agent.wire.unknown_fields import decode_noting_unknown

NAMED_FIELDS_MAX = 8
SELECTOR_FIELDS = (".PeerName", ".Peer", ".SamenessGroup")
"""The fields that select what a read is about. Other unknown fields only fine-tune the reply."""
_SELECTOR_PATTERN = patterns.pattern(rb"(?:Peer(?:Name)?|SamenessGroup)[\xa1-\xbf\xd9-\xdb]").search
"""Finds one of these keys followed by a non-empty value, so that all other reads skip the search for unknown fields."""


def decode_call[RequestT](method: Method[RequestT, Any], body: bytes) -> RequestT:
    """Decode the request in `body`.

    Raises DecodeError if it is malformed, and RPCError for a write that sets an unknown field or a read that sets one
    of `SELECTOR_FIELDS`.
    """
    if method.name == methods.KVS_APPLY.name or not (method.write or _SELECTOR_PATTERN(body)):
        return decode(method.request, body)  # KV writes have the same fields in every version
    request, unknown_fields = decode_noting_unknown(method.request, body)
    names = [name for name in unknown_fields if method.write or name.endswith(SELECTOR_FIELDS)]
    if names:
        raise RPCError(f"{method.name}: this server does not support {', '.join(names[:NAMED_FIELDS_MAX])}")
    return request
