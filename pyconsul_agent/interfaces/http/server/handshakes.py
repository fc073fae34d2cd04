"""Runs the TLS handshakes of HTTPS connections, limits their duration and number, and logs failures."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

from pyconsul_agent.aio.log import Log
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.env.base import Clock, peer_address
from pyconsul_agent.env.net_errors import tls_reason
from pyconsul_agent.telemetry.log_limits import ThrottledLog
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.tls.stream import UNRECOGNIZED_NAME, NotTLS, TLSLayer

PLAIN_HTTP_RESPONSE = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
HANDSHAKES_MAX = 4096
"""The limit on concurrent handshakes across all clients."""


class Handshakes:
    """Runs the TLS handshakes of one listener. `per_client_limit` returns how many one client may have in progress."""

    def __init__(
        self, tls: AgentTLS, log: Log, clock: Clock, *, timeout_s: float, per_client_limit: Callable[[], int]
    ) -> None:
        self._tls = tls
        self._log = log
        self._throttled_log = ThrottledLog(clock.monotonic)
        self._timeout_s = timeout_s
        self._per_client_limit = per_client_limit
        self._under_way: dict[TLSLayer, tuple[str, asyncio.TimerHandle]] = {}
        self._clients = PeerQuotas(HANDSHAKES_MAX)

    def wrap_protocol(self, upper_protocol: asyncio.BaseProtocol) -> asyncio.BaseProtocol:
        """Return a new connection's protocol, which hands over to `upper_protocol` after a successful handshake."""
        context = self._tls.now.https
        if context is None:
            return _NoCertificate(self._timeout_s)
        return _TrackedTLS(self, upper_protocol, context, self._on_finished, server_side=True)

    @property
    def is_busy(self) -> bool:
        """Whether a handshake is in progress."""
        return bool(self._under_way)

    def close(self) -> None:
        """Abort the handshakes in progress."""
        for tls_layer in list(self._under_way):
            self._stop_tracking(tls_layer)
            tls_layer.abort()

    def try_begin(self, tls_layer: TLSLayer, transport: asyncio.BaseTransport) -> bool:
        """Count a new handshake. Returns False if its client has too many."""
        client = peer_address(transport)[0]
        self._clients.per_peer_max = self._per_client_limit()
        if not self._clients.try_acquire(client):
            self._fail(transport, "too many TLS handshakes are in progress")
            return False
        timer = asyncio.get_running_loop().call_later(self._timeout_s, self._on_timeout, tls_layer)
        self._under_way[tls_layer] = client, timer
        return True

    def _stop_tracking(self, tls_layer: TLSLayer) -> bool:
        """Stop tracking a handshake. Returns False if it was no longer tracked."""
        client, timer = self._under_way.pop(tls_layer, (None, None))
        if client is None or timer is None:
            return False
        timer.cancel()
        self._clients.release(client)
        return True

    def _on_timeout(self, tls_layer: TLSLayer) -> None:
        self._stop_tracking(tls_layer)
        self._fail(tls_layer, "TLS handshake timed out")
        tls_layer.abort()

    def _on_finished(self, layer: TLSLayer, error: Exception | None) -> None:
        if not self._stop_tracking(layer):
            return
        if error is None:
            if not self._tls.accepts_user(layer):
                self._fail(layer, "the client's certificate was removed from the cluster")
                layer.abort()
            return
        if isinstance(error, NotTLS) and error.data[:1].isupper():
            layer.send_plaintext(PLAIN_HTTP_RESPONSE)
        self._fail(layer, tls_reason(error))

    def _fail(self, connection: asyncio.BaseTransport, reason: str) -> None:
        host, port = peer_address(connection)
        self._throttled_log.emit(self._log.warn, "TLS handshake failed", from_=f"{host}:{port}", error=reason)


class _TrackedTLS(TLSLayer):
    """A TLS layer that registers with `Handshakes` when its connection is made."""

    __slots__ = ("_handshakes",)

    def __init__(self, handshakes: Handshakes, *arguments: Any, **kwargs: Any) -> None:
        super().__init__(*arguments, **kwargs)
        self._handshakes = handshakes

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._handshakes.try_begin(self, transport):
            super().connection_made(transport)
        else:
            cast(asyncio.Transport, transport).abort()


class _NoCertificate(asyncio.Protocol):
    """Responds with a TLS alert when HTTPS is enabled but no certificate is configured."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(self._timeout_s, transport.close)

    def data_received(self, data: bytes) -> None:
        self._transport.write(UNRECOGNIZED_NAME)
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
