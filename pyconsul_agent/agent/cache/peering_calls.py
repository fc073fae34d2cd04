"""Lets the cache read peerings and trust bundles like any other query, also from servers that lack them."""

from __future__ import annotations

from pyconsul_agent.agent.delegate import Delegate
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.errors import RPCError, UnknownMethod
from pyconsul_agent.structs.methods import PEERING_STATES, PEERING_TRUST_BUNDLES, Method
from pyconsul_agent.structs.requests import QueryOptions

NO_PEERING_POLL_S = 60.0
"""The polling interval for servers that do not support peering."""


class CacheCaller:
    """The cache's `RPCCaller`. Consul servers offer the peering methods only over gRPC."""

    def __init__(self, node: Delegate) -> None:
        self._node = node

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call a server. One without peering has no peers. Raises ConsulError."""
        if method.name not in (PEERING_STATES.name, PEERING_TRUST_BUNDLES.name):
            return await self._node.call(method, request)
        try:
            return await self._node.call_peering(method, request)
        except RPCError as error:
            if not isinstance(error, UnknownMethod) and not has_code(error, ErrorCode.PEERING_DISABLED):
                raise
        if isinstance(request, QueryOptions) and request.min_query_index == 1:  # it has the empty reply already
            await sleep(NO_PEERING_POLL_S)
        return method.reply()
