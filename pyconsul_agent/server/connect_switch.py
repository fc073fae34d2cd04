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
    """Enables or disables Connect according to `connect.enabled`.

    If that is unset, Connect is enabled whenever the state contains a CA, so that a migrated mesh keeps working.
    """

    def __init__(self, config: ServerConfig, store: Store, make_ca: Callable[[], CADuty]) -> None:
        self._config = config
        self._store = store
        self._make_ca = make_ca

    def is_on(self) -> bool:
        """Return whether Connect is currently enabled."""
        config = self._config
        return config.connect_enabled or (config.connect_follows_state and len(self._store.tables.ca_roots) > 0)

    def ca(self) -> CADuty | None:
        """Return the leader duty that maintains the CA, or None while Connect is disabled."""
        return self._duty if self.is_on() else None

    def maintenance_error(self) -> str | None:
        """Return `CADuty.maintenance_error`, or None while Connect is disabled."""
        ca = self.ca()
        return ca.maintenance_error if ca else None

    @cached_property
    def _duty(self) -> CADuty:
        return self._make_ca()

    async def create_ca(self) -> None:
        """Create the CA on the leader. Raises RPCError.

        This enables Connect on servers whose configuration leaves it unset.
        """
        await self._duty.authority.initialize()

    async def establish(self) -> None:
        """Call `CADuty.establish` if Connect is enabled."""
        if ca := self.ca():
            await ca.establish()

    async def run(self) -> None:
        """Call `CADuty.run` if Connect is enabled. A leader restarts its duties when its state is replaced."""
        if ca := self.ca():
            await ca.run()
