"""The protocol of the HTTP client with which auth methods fetch published keys and have tokens reviewed."""

from __future__ import annotations

from typing import Protocol


class HTTPClient(Protocol):
    """Asks over HTTP. See `agent.outgoing.providers`."""

    async def __call__(self, url: str, *, ca_cert: str = "", bearer: str = "", body: bytes | None = None) -> bytes:
        """The body of a good answer; with `body` it is a POST of JSON. Raises NetError, which holds no secret.

        `ca_cert` is the only authority that is trusted, in PEM; empty: those of the system.
        """
