"""Remembers the requests that this server has proposed, so that it need not decode its own commands."""

from __future__ import annotations

from pyconsul_agent.structs.requests import KVSRequest, TxnRequest

REQUESTS_MAX = 1024
BODY_BYTES_MAX = 16 * 1024
"""The maximum size of a cached command. Longer commands consist mostly of a value, which decoding only has to copy."""


class ProposedRequests:
    """Maps a command's encoded body to its decoded request.

    The bytes themselves are the key, so a cached request is valid for any entry with those bytes, even one that another
    server proposed. Requests from failed proposals remain until the table is full. On a cache miss, the body is decoded
    normally.
    """

    def __init__(self) -> None:
        self.requests: dict[bytes, KVSRequest | TxnRequest] = {}

    def remember(self, body: bytes, request: KVSRequest | TxnRequest) -> None:
        """Remember a request. It must equal what `body` decodes to, or this server would differ from the others."""
        if len(body) <= BODY_BYTES_MAX:
            if len(self.requests) >= REQUESTS_MAX:
                self.requests.clear()
            self.requests[body] = request
