"""Reserves the memory that sending a large response takes (`budget.large_reads`)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from pyconsul_agent.budget.large_reads import current_reader, reserve
from pyconsul_agent.errors import ReadsOverloaded
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.interfaces.http.server.routes import Handler
from pyconsul_agent.primitives.record import replace

LARGE_BODY_BYTES = 768 * 1024
"""A shorter body needs no reservation. The JSON of one key is shorter, with the default limit on values."""
BODY_COPIES = 3
SLICE_COPIES = 6
"""The measured peak of a stream, in slices: they are in the renderer, in a chunk, and in the socket's buffer."""
SLICE_BYTES_MIN = 192 * 1024


async def answer_within_memory(handler: Handler, request: Request) -> Response:
    """Run a GET handler. A read that does not fit beside others waits for its turn. Raises what the handler raises."""
    try:
        return await _answer(handler, request)
    except ReadsOverloaded:
        reader = current_reader()
        if reader is None:
            raise
    # A blocking query has already ended its wait.
    return await reader.repeat(partial(_answer, handler, replace(request, query=request.query.without_wait())))


async def _answer(handler: Handler, request: Request) -> Response:
    response = await handler(request)
    if response.is_large or len(response.body) > LARGE_BODY_BYTES:
        await _reserve_for_sending(response)
    return response


async def _reserve_for_sending(response: Response) -> None:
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
