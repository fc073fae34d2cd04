"""Rotates the CA root while services call each other through proxies that all run in this process."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable

from pyconsul_agent import Consul, Limits
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.proxy.running import Proxy, registered_config
from scripts.lib.host.speed import SLOWNESS
from tests.support.mesh import PATIENCE_S, ROTATION, can_echo, log_into, serve_application
from tests.support.waiting import eventually

CALLERS = 4
WATCHES = 4
"""The number of watches per proxy.

Real proxies run in separate processes, so they do not share the limit above which watches fall back to polling.
"""
PUBLIC_PORTS, UPSTREAM_PORTS = 22000, 23000
LIMIT_S = 170 * SLOWNESS


async def rotate_under_traffic(url: str, host: str, count: int, pause: Callable[[], Awaitable[object]]) -> Counter[str]:
    """Rotate the root while each service calls the next, until all have renewed their certificates.

    Return the connection counts by outcome: `refused`, or the pair of leaf certificates that was used.
    """
    client = Consul(url, limits=Limits(watches=WATCHES * count))
    async with (
        timeout(LIMIT_S),
        client as consul,
        serve_application(host) as local,
        contextlib.AsyncExitStack() as stack,
    ):
        caller, proxies = Caller(consul), []
        for number in range(count):
            await caller.put("/v1/agent/service/register", _definition(number, count, local))
            proxies.append(await stack.enter_async_context(Proxy(caller, log_into([]))))
            await proxies[-1].apply((await registered_config(caller, f"proxy-{number}"))[0])

        async def all_listed() -> bool:
            return len((await caller.get("/v1/catalog/services")).json().keys() - {"consul"}) == count

        await eventually(all_listed, f"the catalog lists {count} services", timeout_s=PATIENCE_S)
        old = [proxy.credentials.leaf.value for proxy in proxies]
        outcomes: Counter[str] = Counter()
        turns = itertools.cycle(range(count))

        def age(number: int) -> str:
            return "old" if proxies[number].credentials.leaf.value == old[number] else "new"

        async def call(number: int) -> None:
            met = f"{age(number)} to {age((number + 1) % count)}"
            outcomes[met if await can_echo((host, UPSTREAM_PORTS + number)) else "refused"] += 1

        async def traffic() -> None:
            while "old" in map(age, range(count)):
                await asyncio.gather(*map(call, itertools.islice(turns, CALLERS)))
                await pause()

        for number in range(count):
            await call(number)
        await asyncio.gather(traffic(), caller.put("/v1/connect/ca/configuration", ROTATION))
        for number in range(count):
            await call(number)
        return outcomes


def _definition(number: int, count: int, local: tuple[str, int]) -> dict[str, object]:
    host, port = local
    bind = {"LocalBindAddress": host, "LocalBindPort": UPSTREAM_PORTS + number}
    proxy = {
        "DestinationServiceName": f"service-{number}", "LocalServiceAddress": host, "LocalServicePort": port,
        "Upstreams": [{"DestinationName": f"service-{(number + 1) % count}", **bind}],
        "Config": {"local_connect_timeout_ms": 10_000},  # the application shares its event loop with all proxies
    }  # fmt: skip
    address_fields = {"Address": host, "Port": PUBLIC_PORTS + number}
    return {"Kind": "connect-proxy", "Name": f"proxy-{number}", "Proxy": proxy, **address_fields}
