"""The identity of a catalog or KV query, for the caches of the read path."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import msgspec

from pyconsul_agent.record import replace
from pyconsul_agent.structs.methods import Method

KEY_BYTES_MAX = 1024


def query_key(method: Method[Any, Any], request: Any) -> Hashable | None:
    """Return a key that is equal for requests that differ only in their token, consistency mode or blocking index.

    Returns None for a request that is too long to keep, or whose text is not valid UTF-8.
    """
    request = replace(request, token="", allow_stale=False, require_consistent=False)
    if request.min_query_index > 1:  # the index of a missing node depends on whether the caller may have seen it
        request = replace(request, min_query_index=2, max_query_time=0)
    try:
        encoded = msgspec.msgpack.encode(msgspec.structs.astuple(request))
    except UnicodeEncodeError:
        return None
    return (method.name, encoded) if len(encoded) <= KEY_BYTES_MAX else None
