"""`auto_reload_config`: reloads the configuration when its files change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.timeouts import sleep

INTERVAL_S = 5.0


class AutoReload:
    """Calls `request` whenever the result of `read_state` has changed and is stable for two polls.

    The second poll leaves time to replace both a certificate and its key.
    """

    def __init__(self, read_state: Callable[[], Awaitable[object]], request: Callable[[], None]) -> None:
        self._read_state = read_state
        self._request = request
        self._loaded_state: object = None

    async def run(self) -> None:
        """Poll until cancelled."""
        current_state = await self._read_state()
        if self._loaded_state is None:
            self._loaded_state = current_state
        while True:
            await sleep(INTERVAL_S)
            previous_state, current_state = current_state, await self._read_state()
            if current_state == previous_state != self._loaded_state:
                self._loaded_state = current_state
                self._request()
