"""`auto_reload_config`: reloads the configuration when its files change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.env.timeouts import sleep

INTERVAL_S = 5.0


async def reload_when_changed(look: Callable[[], Awaitable[object]], request: Callable[[], None]) -> None:
    """Call `request` whenever the result of `look` has changed and is stable for two polls, until cancelled.

    The second poll leaves time to replace both a certificate and its key.
    """
    loaded_state = last = await look()
    while True:
        await sleep(INTERVAL_S)
        before, last = last, await look()
        if last == before != loaded_state:
            loaded_state = last
            request()
