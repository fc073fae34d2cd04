"""Which peers an enrolled machine talks to beyond what TLS checks: not with removed ones, also on open connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.runtime.enrollment.certificates import read_peer
from pyconsul_agent.structs.enrollment import SERVER, Trust

TRACKED_MIN = 64
"""Closed connections are forgotten when their number has doubled, from this one on."""


def accepts_server(trust: Trust, fingerprint: str) -> bool:
    """While a removed server's CA is still trusted, a certificate proves nothing: only known keys count."""
    return fingerprint in trust.servers if trust.removal == SERVER else fingerprint not in trust.removed


class Peers:
    """Judges connections to and from server ports. `is_client` tells the fingerprints of enrolled clients."""

    def __init__(self, trust: Trust) -> None:
        self.is_client: Callable[[str], bool] = lambda fingerprint: False
        self._trust = trust
        self._server_name = f"{SERVER}.{trust.datacenter}.{trust.domain}"
        self._open: dict[asyncio.WriteTransport, tuple[str, bool]] = {}
        self._tracked_max = TRACKED_MIN

    def admit(self, writer: asyncio.StreamWriter) -> bool:
        """Whether a connection may be used. One in clear or without a certificate is the TLS settings' to judge."""
        connection = writer.get_extra_info("ssl_object")
        if connection is None or not (der := connection.getpeercert(binary_form=True)):
            return True
        try:
            fingerprint, names = read_peer(der)
        except ValueError:
            return False
        peer = fingerprint, self._server_name in names
        if not self._accepts(*peer):
            return False
        if len(self._open) >= self._tracked_max:
            self._open = {each: known for each, known in self._open.items() if not each.is_closing()}
            self._tracked_max = max(TRACKED_MIN, 2 * len(self._open))
        self._open[writer.transport] = peer
        return True

    def use(self, trust: Trust) -> None:
        """Judge by this trust from now on, and cut the connections that it refuses."""
        self._trust = trust
        for transport, peer in list(self._open.items()):
            if not self._accepts(*peer):
                del self._open[transport]
                transport.abort()

    def _accepts(self, fingerprint: str, is_server: bool) -> bool:
        if is_server or self._trust.removal != SERVER:
            return accepts_server(self._trust, fingerprint)
        return fingerprint not in self._trust.removed and self.is_client(fingerprint)
