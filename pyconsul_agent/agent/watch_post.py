"""Sends the results of watches to their HTTP handlers."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer
from pyconsul_agent.watch.handler import HTTP, OUTPUT_BYTES_MAX


class HTTPPoster:
    """Posts watch results with the agent's HTTP client."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def post(self, handler: HTTP, headers: Sequence[tuple[str, str]], body: bytes) -> tuple[int, bytes]:
        """Send the request, and return the response's status and first OUTPUT_BYTES_MAX bytes. Raises NetError."""
        request = Request(
            url=handler.url, method=handler.method, headers=tuple(headers), body=body, skip_verify=handler.skip_verify
        )
        response_body = HeadBuffer(OUTPUT_BYTES_MAX)
        response = await self._client.ask(request, response_body, timeout_s=handler.timeout_s)
        return response.status, response_body.data
