"""Alias checks that mirror the health of another node, or of a service on that node, as recorded in the catalog."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from pyconsul_agent.agent.checks.runners import ALIAS_REFRESH_S, ReportCallback, Result, alias_result
from pyconsul_agent.agent.checks.status import CRITICAL
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.methods import CATALOG_NODE_SERVICE_LIST, HEALTH_NODE_CHECKS
from pyconsul_agent.structs.requests import NodeSpecificRequest

MAX_STALE_S = 15.0
RETRY_DELAY_S = 1.0
FAILURES_BEFORE_BACKOFF = 3


async def run_remote_alias(
    check: CheckType, caller: RPCCaller, report: ReportCallback, *, datacenter: str, token: Callable[[], str]
) -> NoReturn:
    """Report the aliased health after each change, until cancelled. A single failed query is ignored."""
    index = 0
    failures = 0
    while True:
        try:
            result, index = await _fetch_result(check, caller, index, datacenter, token())
        except ConsulError as error:
            failures += 1
            index = 0
            if failures > 1:
                report(check.check_id, CRITICAL, f"Failure checking aliased node or service: {error}")
            await sleep(retry_delay_s(failures))
            continue
        failures = 0
        report(check.check_id, result.status, result.output)


def retry_delay_s(failures: int) -> float:
    """Return how long to wait after the given number of consecutive failures."""
    return RETRY_DELAY_S if failures <= FAILURES_BEFORE_BACKOFF else backoff_s(failures, 1.0, ALIAS_REFRESH_S)


async def _fetch_result(
    check: CheckType, caller: RPCCaller, index: int, datacenter: str, token: str
) -> tuple[Result, int]:
    request = NodeSpecificRequest(
        datacenter=datacenter,
        node=check.alias_node,
        token=token,
        min_query_index=index,
        max_query_time=duration(ALIAS_REFRESH_S),
        allow_stale=True,
        max_stale_duration=duration(MAX_STALE_S),
    )
    reply = await caller.call(HEALTH_NODE_CHECKS, request)
    rows = [row for row in reply.health_checks or () if row.service_id in ("", check.alias_service)]
    service_exists = True
    if check.alias_service:
        now = NodeSpecificRequest(datacenter=datacenter, node=check.alias_node, token=token, allow_stale=True)
        node_services = (await caller.call(CATALOG_NODE_SERVICE_LIST, now)).node_services
        service_exists = any(service.id == check.alias_service for service in node_services.services or ())
    result = alias_result(check.alias_service, service_exists, rows, node=check.alias_node)
    # If the index went backwards, the history has changed: start over. A reply without one must not cause a busy loop.
    return result, reply.index if reply.index > index or index == 0 else (index if reply.index == index else 0)
