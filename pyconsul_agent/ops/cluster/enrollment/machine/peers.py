"""Rejects removed machines as peers. This adds to what TLS checks, and also applies to open connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from pyconsul_agent.ops.cluster.enrollment.machine.certificates import read_peer_identity
from pyconsul_agent.structs.enrollment import EPHEMERAL, HTTPS, SERVER, Trust

PRUNE_THRESHOLD_MIN = 64
"""The minimum number of tracked connections before closed ones are pruned. Pruning recurs as the number doubles."""


def accepts_server(trust: Trust, fingerprint: str) -> bool:
    """Return whether to accept this key as a server's.

    While a removed server's CA is still trusted, that server can sign any certificate, so only known keys count.
    """
    return fingerprint in trust.servers if trust.removal == SERVER else fingerprint not in trust.removed


class PeerAuthorizer:
    """Authorizes connections on the server port and on HTTPS.

    A key may be retired even if the trust record does not list it as removed, because ephemeral machines leave no
    record and old records are dropped. Such a key must be checked against the enrolled machines. Only servers can do
    that, and they set `is_client` and `is_enrolled` for this purpose.
    """

    def __init__(self, trust: Trust) -> None:
        self.is_client: Callable[[str], bool] = lambda fingerprint: False
        self.is_enrolled: Callable[[str], bool] = lambda fingerprint: False
        self._trust = trust
        self._ephemeral_name = f"{EPHEMERAL}.{trust.datacenter}.{trust.domain}"
        self._server_name, self._user_name = (f"{role}.{trust.datacenter}.{trust.domain}" for role in (SERVER, HTTPS))
        self._open: dict[asyncio.WriteTransport, Callable[[], bool]] = {}
        self._prune_threshold = PRUNE_THRESHOLD_MIN

    def admit(self, writer: asyncio.StreamWriter) -> bool:
        """Return whether a connection may be used. Connections without a certificate are left to the TLS settings."""
        return self._admit(writer.transport, self._accepts_peer)

    def admit_user(self, transport: asyncio.WriteTransport) -> bool:
        """Return whether an HTTPS connection may be used.

        Its certificate may come from the operator's own CA, so only removed and retired keys are rejected.
        """
        return self._admit(transport, self._accepts_user)

    def _admit(self, transport: asyncio.WriteTransport, accepts_identity: Callable[[str, list[str]], bool]) -> bool:
        connection = transport.get_extra_info("ssl_object")
        if connection is None or not (der := connection.getpeercert(binary_form=True)):
            return True
        try:
            is_accepted = partial(accepts_identity, *read_peer_identity(der))
        except ValueError:
            return False
        if not is_accepted():
            return False
        if len(self._open) >= self._prune_threshold:
            self._open = {
                other_transport: accept_check
                for other_transport, accept_check in self._open.items()
                if not other_transport.is_closing()
            }
            self._prune_threshold = max(PRUNE_THRESHOLD_MIN, 2 * len(self._open))
        self._open[transport] = is_accepted
        return True

    def set_trust(self, trust: Trust) -> None:
        """Switch to a new trust record, and close the connections that it no longer allows."""
        self._trust = trust
        self.close_rejected()

    def close_rejected(self) -> None:
        """Close all connections whose keys are no longer accepted."""
        for transport, is_accepted in list(self._open.items()):
            if not is_accepted():
                del self._open[transport]
                transport.abort()

    def _accepts_user(self, fingerprint: str, names: list[str]) -> bool:
        if self._ephemeral_name in names and not self.is_enrolled(fingerprint):
            return False
        return fingerprint not in self._trust.removed

    def _accepts_peer(self, fingerprint: str, names: list[str]) -> bool:
        if self._user_name in names:
            return False
        may_lack_record = self._ephemeral_name in names or (self._trust.horizon > 0 and self._server_name not in names)
        if may_lack_record and not self.is_enrolled(fingerprint):
            return False
        if self._server_name in names or self._trust.removal != SERVER:
            return accepts_server(self._trust, fingerprint)
        return fingerprint not in self._trust.removed and self.is_client(fingerprint)
