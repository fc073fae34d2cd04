"""The memory of an HTTP/2 connection."""

from types import SimpleNamespace

from pyconsul_agent.runtime.rpc.http2 import CLOSED_STREAMS_MAX, HTTP2Connection


def test_connection_remembers_few_closed_streams():
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    writer = SimpleNamespace(write=lambda data: None, is_closing=lambda: False)
    closed_streams = HTTP2Connection(None, writer, clock, print, is_client=True).h2._closed_streams
    for stream_id in range(2 * CLOSED_STREAMS_MAX):
        closed_streams[stream_id] = None
    assert len(closed_streams) == CLOSED_STREAMS_MAX
