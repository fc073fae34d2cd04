"""`auto_reload_config`: reloads the configuration when its files change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.env.timeouts import sleep

INTERVAL_S = 5.0


async def reload_when_changed(read_state: Callable[[], Awaitable[object]], request: Callable[[], None]) -> None:
    """Call `request` whenever the result of `read_state` has changed and is stable for two polls, until cancelled.

    The second poll leaves time to replace both a certificate and its key.
    """
    loaded_state = current_state = await read_state()
    while True:
        await sleep(INTERVAL_S)
        previous_state, current_state = current_state, await read_state()
        if current_state == previous_state != loaded_state:
            loaded_state = current_state
            request()
