"""An HTTP client with one request per connection and no retries, so that each request's outcome can be recorded."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from pyconsul_agent.sim.http_client import HTTPResponse as Parsed
from pyconsul_agent.sim.http_client import NoAnswer, encode, read_response

__all__ = ["Answer", "NoAnswer", "ask"]
HTTP_PORT = 8500
CONNECT_S = 3.0


class Answer:
    """An HTTP response, with lowercase header names."""

    def __init__(self, parsed: Parsed) -> None:
        self.status, self.headers, self.body = parsed.status, parsed.headers, parsed.body

    def json(self) -> Any:
        """Decode the body as JSON. Raises ValueError."""
        return json.loads(self.body)

    @property
    def index(self) -> int:
        """The value of the X-Consul-Index header."""
        return int(self.headers.get("x-consul-index", "0"))


async def ask(ip: str, method: str, path: str, body: bytes = b"", *, timeout_s: float = 10.0) -> Answer:
    """Send one request. Raises NoAnswer, which indicates whether the request may have reached the server."""
    was_sent = False
    writer: asyncio.StreamWriter | None = None
    try:
        async with asyncio.timeout(timeout_s):
            async with asyncio.timeout(CONNECT_S):
                reader, writer = await asyncio.open_connection(ip, HTTP_PORT)
            was_sent = True
            writer.write(encode(ip, method, path, body, keep_alive=True))
            return Answer(await read_response(reader))
    except (OSError, ValueError) as error:  # a TimeoutError is an OSError
        raise NoAnswer(repr(error), sent=was_sent) from error
    finally:
        if writer is not None:
            writer.transport.abort()
