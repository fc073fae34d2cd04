"""Decides whether Connect is enabled on this server."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.state.store import Store

if TYPE_CHECKING:
    from pyconsul_agent.server.ca.duty import CADuty


class ConnectSwitch:
    """`connect.enabled` decides. Where it is unset, a CA in the state does, so that a moved mesh keeps working."""

    def __init__(self, config: ServerConfig, store: Store, make_ca: Callable[[], CADuty]) -> None:
        self._config = config
        self._store = store
        self._make_ca = make_ca

    def is_on(self) -> bool:
        """Whether it is on now."""
        config = self._config
        return config.connect_enabled or (config.connect_follows_state and len(self._store.tables.ca_roots) > 0)

    def ca(self) -> CADuty | None:
        """The duty that tends the CA; None while Connect is off."""
        return self._duty if self.is_on() else None

    @cached_property
    def _duty(self) -> CADuty:
        return self._make_ca()

    async def create_ca(self) -> None:
        """As the leader, turn Connect on where it follows the state. Raises RPCError."""
        await self._duty.authority.initialize()

    async def establish(self) -> None:
        """`CADuty.establish`, if Connect is on."""
        if ca := self.ca():
            await ca.establish()

    async def run(self) -> None:
        """`CADuty.run`, if Connect is on. A leader begins its duties anew when its state has been replaced."""
        if ca := self.ca():
            await ca.run()
