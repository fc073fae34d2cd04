"""Helpers for HTTP handlers that read from the servers: caching, staleness limits and WAN address translation.

`params.read_fields` parses a read's options and limits its wait time. `params.meta_headers` builds the response
headers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

from pyconsul_agent.agent.cache import reads as cache
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.errors import ConsulError, ReadsOverloaded
from pyconsul_agent.interfaces.http.params import Defaults, meta_headers
from pyconsul_agent.interfaces.http.server.message import HTTPError
from pyconsul_agent.interfaces.http.server.pipeline import status_for_error
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.query.addresses import with_wan_addresses
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions


async def read[RequestT: QueryOptions, ReplyT: QueryMeta](
    caller: RPCCaller, method: Method[RequestT, ReplyT], rpc_request: RequestT, *, error_headers: bool = True
) -> ReplyT:
    """Perform a read RPC. An error becomes an HTTPError with zeroed meta headers, unless `error_headers` is False.

    If the reply is staler than the request allows (`max_stale`, `discovery_max_stale`), the read is retried on the
    leader.
    """
    try:
        reply = await caller.call(method, rpc_request)
        if rpc_request.allow_stale and 0 < rpc_request.max_stale_duration < reply.last_contact:
            reply = await caller.call(method, replace(rpc_request, allow_stale=False, max_stale_duration=Duration(0)))
        return reply
    except ConsulError as error:
        if not error_headers:
            raise
        _raise_read_error(error)


async def read_cached[RequestT: QueryOptions, ReplyT: QueryMeta](
    caller: RPCCaller, agent_cache: cache.Cache, kind: cache.CacheType[RequestT, ReplyT], rpc_request: RequestT
) -> tuple[ReplyT, dict[str, str], Callable[[], bool] | None]:
    """Read as `read` does, or from the agent's cache if the request asks for that.

    Also returns the headers that report the age of the result, and `Cached.is_current`.
    """
    if not rpc_request.use_cache:
        return await read(caller, kind.method, rpc_request), {}, None
    try:
        cache_result = await agent_cache.get(kind, rpc_request)
    except ConsulError as error:
        _raise_read_error(error)
    return cache_result.value, cache_result.headers, cache_result.is_current


def translate_addresses[ReplyT: QueryMeta](reply: ReplyT, datacenter: str, defaults: Defaults) -> ReplyT:
    """Return a reply from `datacenter` with addresses that this agent's clients can reach (`translate_wan_addrs`)."""
    return with_wan_addresses(reply) if defaults.translates_addresses and datacenter != defaults.datacenter else reply


def translation_datacenter(rpc_request: Any) -> str:
    """Return the datacenter to pass to `translate_addresses`.

    A cluster peer always counts as remote, whatever its name.
    """
    return f"{rpc_request.peer_name}.peer" if rpc_request.peer_name else str(rpc_request.datacenter)


def _raise_read_error(error: ConsulError) -> NoReturn:
    if isinstance(error, ReadsOverloaded):
        raise error  # not final: `answer_within_memory` repeats the read
    raise HTTPError(status_for_error(error), str(error), headers=meta_headers(QueryMeta())) from error
