"""Reserves the memory that sending a large response takes (`env.large_reads`)."""

from __future__ import annotations

from collections.abc import AsyncIterator

from pyconsul_agent.env.large_reads import current_reader, reserve
from pyconsul_agent.interfaces.http.server.message import Response

LARGE_BODY_BYTES = 768 * 1024
"""A shorter body needs no reservation. The JSON of one key is shorter, with the default limit on values."""
BODY_COPIES = 3
SLICE_COPIES = 6
"""The measured peak of a stream, in slices: they are in the renderer, in a chunk, and in the socket's buffer."""
SLICE_BYTES_MIN = 192 * 1024


async def reserve_for_sending(response: Response) -> None:
    """Reserve memory for the response to a read. Raises RPCError.

    The first slice of a stream is rendered here. It shows how large the rows are, while an error can still be sent.
    """
    if response.stream is None:
        reserve(BODY_COPIES * len(response.body))
    elif (reader := current_reader()) is not None:
        async with reader.admitted():
            first_slice = await anext(response.stream)
            reserve(SLICE_COPIES * max(len(first_slice), SLICE_BYTES_MIN))
        response.stream = _prepend(first_slice, response.stream)


async def _prepend(chunk: bytes, stream: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield chunk
    del chunk
    async for later_chunk in stream:
        yield later_chunk
