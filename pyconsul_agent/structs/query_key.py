"""The identity of a catalog or KV query, for the caches of the read path."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import msgspec

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.methods import Method

KEY_BYTES_MAX = 1024
LIST_METHODS: dict[str, Method[Any, Any]] = {
    method.name: method
    for method in (
        methods.CATALOG_LIST_NODES,
        methods.CATALOG_LIST_SERVICES,
        methods.CATALOG_NODE_SERVICES,
        methods.CATALOG_NODE_SERVICE_LIST,
        methods.CATALOG_SERVICE_NODES,
        methods.HEALTH_CHECKS_IN_STATE,
        methods.HEALTH_NODE_CHECKS,
        methods.HEALTH_SERVICE_CHECKS,
        methods.HEALTH_SERVICE_NODES,
        methods.INTERNAL_NODE_DUMP,
        methods.INTERNAL_SERVICE_DUMP,
        methods.KVS_LIST,
        methods.KVS_LIST_KEYS,
    )
}
"""The queries that list catalog rows or keys."""


def query_key(method: Method[Any, Any], request: Any) -> Hashable | None:
    """Return a key that is equal for requests that differ only in their token, consistency mode or blocking index.

    Returns None for a request that is too long to keep, or whose text is not valid UTF-8.
    """
    request = replace(request, token="", allow_stale=False, require_consistent=False, must_revalidate=False)
    if request.min_query_index > 1:  # the index of a missing node depends on whether the caller may have seen it
        request = replace(request, min_query_index=2, max_query_time=0)
    try:
        encoded = msgspec.msgpack.encode(msgspec.structs.astuple(request))
    except UnicodeEncodeError:
        return None
    return (method.name, encoded) if len(encoded) <= KEY_BYTES_MAX else None
