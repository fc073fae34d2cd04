"""Streams of a connection that was reset."""

import asyncio

import pytest

from pyconsul_agent.env.base import StreamProtocol


@pytest.mark.parametrize(("kind", "reports"), [(asyncio.StreamReaderProtocol, 1), (StreamProtocol, 0)])
async def test_reset_is_not_logged_when_future_is_finalized_first(kind, reports):
    contexts = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: contexts.append(context))
    protocol = kind(asyncio.StreamReader())
    protocol.connection_lost(ConnectionResetError())
    protocol._closed.__del__()
    assert len(contexts) == reports
