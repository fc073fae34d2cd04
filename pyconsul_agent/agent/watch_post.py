"""Sends the results of watches to their HTTP handlers."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer
from pyconsul_agent.errors import NetError
from pyconsul_agent.watch.handler import HTTP, OUTPUT_BYTES_MAX
from pyconsul_agent.wire.redaction import host_only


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
        try:
            response = await self._client.ask(request, response_body, timeout_s=handler.timeout_s)
        except NetError as error:
            # Use the cause, because the client's own error message includes the URL's path.
            reason = error.__cause__ if isinstance(error.__cause__, NetError) else "invalid URL, request or response"
            raise NetError(f'{handler.method.capitalize()} "{host_only(handler.url)}": {reason}') from None
        return response.status, response_body.data
