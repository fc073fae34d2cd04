"""The HTTP client interface that auth methods use to fetch public keys and request token reviews."""

from __future__ import annotations

from typing import Protocol


class HTTPClient(Protocol):
    """Makes HTTP requests. See `agent.outgoing.providers`."""

    async def __call__(self, url: str, *, ca_cert: str = "", bearer: str = "", body: bytes | None = None) -> bytes:
        """Return the body of a successful response. With `body`, the request is a JSON POST.

        `ca_cert` is the only trusted CA, in PEM. If it is empty, the system's CAs are trusted. Raises NetError, whose
        text contains no secret. An outage of the server raises its subclass ProviderDown.
        """
