"""Clients of HTTP/1.0, such as ApacheBench, are answered as Consul 1.8.7 answers them."""

import gzip
import io
import tarfile

import pytest

from tests.support.example_cluster import WARM, example

KEEP = b"Connection: Keep-Alive\r\n"


@pytest.mark.gate
@pytest.mark.parametrize("place", ["leader", "client"])
def test_http10_keep_alive_request_gets_keep_alive_header(place):
    async def scenario(site):
        line = await site.line(site.place(place))
        for _ in range(WARM):
            line.writer.write(b"GET /v1/kv/a?raw HTTP/1.0\r\n%b\r\n" % KEEP)
            assert b"\r\nConnection: keep-alive\r\n" in await line.reader.readuntil(b"\r\n\r\n1")

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("header", [b"", KEEP, b"Accept-Encoding: gzip\r\n"])
def test_snapshot_is_unchunked_and_closes_connection(header):
    async def scenario(site):
        line = await site.line(site.leader)
        line.writer.write(b"GET /v1/snapshot HTTP/1.0\r\n%b\r\n" % header)
        head, _, body = (await line.reader.read()).partition(b"\r\n\r\n")
        assert b"Transfer-Encoding" not in head and b"Connection: close" in head
        archive = gzip.decompress(body) if b"Content-Encoding: gzip" in head else body
        with tarfile.open(fileobj=io.BytesIO(gzip.decompress(archive))) as tar:
            assert tar.getnames() == ["meta.json", "state.bin", "SHA256SUMS"]

    example(scenario)


@pytest.mark.gate
def test_http10_request_gets_no_100_continue():
    async def scenario(site):
        line = await site.line(site.leader)
        line.writer.write(b"PUT /v1/kv/b HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx")
        assert (await line.reader.read()).startswith(b"HTTP/1.0 200 OK\r\n")

    example(scenario)
