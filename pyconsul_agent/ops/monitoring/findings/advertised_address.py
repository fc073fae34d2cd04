"""Notices that the advertised address has left this machine. No other member can tell that to a single server."""

from __future__ import annotations

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Interfaces

GONE_AFTER_S = 30.0
"""How long the address must be missing. It also disappears briefly while the network is reconfigured."""


class AdvertisedAddress:
    """Watches the address only if it was on this machine at the start. Behind NAT, it never is."""

    def __init__(self, ip: str, interfaces: Interfaces, log: Log) -> None:
        self._ip = ip
        self._interfaces = interfaces
        self._log = log
        self._was_local = interfaces.has_address(ip) is True
        self._missing_since: float | None = None
        self._is_gone = False

    def observe(self, now: float) -> str | None:
        """Return the address if it has been missing for a while."""
        if not self._was_local:
            return None
        is_local = self._interfaces.has_address(self._ip)
        if is_local:
            self._note_present()
        elif is_local is not None:
            self._note_missing(now)
        return self._ip if self._is_gone else None

    def _note_present(self) -> None:
        if self._is_gone:
            self._log.info("the advertised address is on this machine again", address=self._ip)
        self._missing_since = None
        self._is_gone = False

    def _note_missing(self, now: float) -> None:
        if self._missing_since is None:
            self._missing_since = now
        if not self._is_gone and now - self._missing_since >= GONE_AFTER_S:
            self._is_gone = True
            self._log.warn(
                "the advertised address is no longer on this machine; restore it, or restart the agent",
                address=self._ip,
            )
