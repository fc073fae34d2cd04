"""The HTTP client for checks, watches and calls to the Docker Engine.

It behaves like Go's client with keep-alive disabled, which existing definitions were tested against: one connection per
request, no state between requests, redirects followed, and proxies chosen by the rules in `proxies`. Once a status has
been received, errors in the rest of the response do not invalidate it.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Protocol

from pyconsul_agent.agent.outgoing.proxies import SOCKS_SCHEMES, Proxies
from pyconsul_agent.agent.outgoing.request import BadRequest, HTTP1Required, Request, encode_request, follow_redirect
from pyconsul_agent.agent.outgoing.response_parser import BodySink, HeadBuffer, ResponseParser
from pyconsul_agent.agent.outgoing.url import URL, BadURL
from pyconsul_agent.aio.timeouts import timeout_at
from pyconsul_agent.env.base import Blocking, Net, Resolver, StreamProtocol, Writer
from pyconsul_agent.env.dialing import Stream, open_by_name
from pyconsul_agent.env.net_errors import error_text
from pyconsul_agent.errors import ConnectionLost, DecodeError, NetError, NetTimeout
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.wire.redaction import redacted_url
lazy from pyconsul_agent.agent.outgoing.http2 import HTTP2Client, HTTP2Exchange
lazy from pyconsul_agent.agent.outgoing.socks import open_socks_tunnel

REDIRECTS_MAX = 10
READ_BYTES = 64 * 1024
HEADER_TIMEOUT_ERROR = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
BODY_TIMEOUT_ERROR = "context deadline exceeded (Client.Timeout exceeded while reading body)"


class ResponseReader(Protocol):
    """The source of a response's bytes."""

    async def read(self, size_hint: int, /) -> bytes:
        """Return more bytes, or b"" at the end."""


class ResponseHead(Record):
    """An HTTP response without its body. `problem` says why the body ended early, if it did."""

    status: int
    status_text: str
    """The status code and reason phrase, as the server sent them."""
    headers: Mapping[str, str]
    problem: str | None = None


class Client:
    """An HTTP client that keeps no state between requests."""

    def __init__(
        self, net: Net, resolver: Resolver, blocking: Blocking, environ: Mapping[str, str], tls: AgentTLS
    ) -> None:
        """Create a client. `tls` defines the trusted CAs, and `blocking` is used to load them."""
        self._net = net
        self._resolver = resolver
        self._blocking = blocking
        self._proxies = Proxies(environ)
        self._tls = tls

    async def ask(self, request: Request, body: BodySink, *, timeout_s: float) -> ResponseHead:
        """Send a request, follow redirects, and feed the final body to `body`.

        Raises NetError with Go's error message.
        """
        end = asyncio.get_running_loop().time() + timeout_s
        with ExitStack() as connection:
            response, reader = await self.begin(request, body, connection, timeout_s=timeout_s)
            problem = response.problem if response.is_complete else await _read_body(response, reader, end)
        return ResponseHead(response.status, response.status_text, response.headers, problem)

    async def begin(
        self, request: Request, body: BodySink, connection: ExitStack, *, timeout_s: float
    ) -> tuple[ResponseParser, ResponseReader]:
        """Send a request like `ask`, but return once the headers have arrived.

        The caller reads the rest and closes `connection`.
        """
        end = asyncio.get_running_loop().time() + timeout_s
        verb = request.method.capitalize()
        current_url = request.url
        try:
            for _ in range(REDIRECTS_MAX):
                current_url = request.url
                try:
                    response, reader = await self._exchange(request, body, connection, end)
                except HTTP1Required:  # compat: Consul fails the check. IIS does this for some kinds of authentication
                    connection.close()
                    response, reader = await self._exchange(replace(request, needs_http1=True), body, connection, end)
                if not response.location:
                    break
                connection.close()
                request = follow_redirect(request, response.status, response.location)
            else:
                raise ConnectionLost(f"stopped after {REDIRECTS_MAX} redirects")
        except NetError as error:
            raise type(error)(f'{verb} "{redacted_url(current_url)}": {error}') from error
        except (BadURL, BadRequest, DecodeError) as error:
            raise NetError(f'{verb} "{redacted_url(current_url)}": {error}') from error
        return response, reader

    async def _exchange(
        self, request: Request, body: BodySink, connection: ExitStack, end: float
    ) -> tuple[ResponseParser, ResponseReader]:
        """Send one request and read its status and headers. Raises NetError, BadURL, BadRequest or DecodeError."""
        url = request.parsed_url
        proxy = None if request.unix_path else self._proxies.for_url(url)
        uses_tunnel = proxy is not None and (url.scheme == "https" or proxy.scheme in SOCKS_SCHEMES)
        request_bytes = request.encoded if proxy is None or uses_tunnel else encode_request(request, proxy)
        stream = await self._connect(request, url, proxy, end)
        reader: ResponseReader
        reader, writer = stream
        connection.callback(writer.close)
        try:
            async with timeout_at(end):
                if proxy is not None and uses_tunnel:
                    await self._open_tunnel(request, url, proxy, stream)
                if _has_chosen_http2(writer):
                    reader = HTTP2Exchange(HTTP2Client(*stream, url.scheme), request)
                else:
                    writer.write(request_bytes)
                response = ResponseParser(
                    body, method=request.method, follows_redirects=request.follows, accepts_gzip=request.accepts_gzip
                )
                await _read_head(response, reader)
        except TimeoutError:
            raise NetTimeout(HEADER_TIMEOUT_ERROR) from None
        except EOFError:
            raise ConnectionLost("unexpected EOF") from None
        except OSError as error:
            raise ConnectionLost(error_text(error)) from error
        return response, reader

    async def _connect(self, request: Request, url: URL, proxy: URL | None, end: float) -> Stream:
        loop = asyncio.get_running_loop()
        if request.unix_path:
            reader = asyncio.StreamReader(loop=loop)
            transport, protocol = await self._net.connect_unix(
                lambda: StreamProtocol(reader, loop=loop), request.unix_path
            )
            return reader, Writer(transport, protocol, reader, loop)
        next_hop = proxy or url
        tls = None
        name = ""
        if next_hop.scheme == "https":
            tls, name = await self._tls_for_host(request, next_hop.host, is_proxy=proxy is not None)
        left_s = max(end - loop.time(), 0.0)
        return await open_by_name(
            self._net, self._resolver, next_hop.host, next_hop.port, timeout_s=left_s, tls=tls, server_name=name
        )

    async def _tls_for_host(self, request: Request, host: str, *, is_proxy: bool = False) -> tuple[ssl.SSLContext, str]:
        """Return the TLS context for `host`, and the server name to expect."""
        rules = self._tls.now.checks
        offers_http2 = request.is_check and not request.needs_http1 and not is_proxy
        protocols = ("h2", "http/1.1") if offers_http2 else ("http/1.1",)
        context = await rules.cached_context(
            self._blocking, *protocols, verify=not request.skip_verify, is_check=request.is_check
        )
        return context, rules.name(request.server_name, host)

    async def _open_tunnel(self, request: Request, url: URL, proxy: URL, stream: Stream) -> None:
        """Open a tunnel through a proxy, and start TLS for an https URL. Raises NetError, DecodeError or OSError."""
        if proxy.scheme in SOCKS_SCHEMES:
            await open_socks_tunnel(stream, proxy, url)
        else:
            await _open_http_tunnel(stream, proxy, url)
        if url.scheme == "https":
            _, writer = stream
            context, name = await self._tls_for_host(request, url.host)
            await writer.start_tls(context, server_hostname=name)


async def _open_http_tunnel(stream: Stream, proxy: URL, url: URL) -> None:
    reader, writer = stream
    authority = endpoint(url.host, url.port)
    lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
    if proxy.credentials:
        lines.append(f"Proxy-Authorization: {proxy.credentials}")
    writer.write("\r\n".join([*lines, "", ""]).encode())
    response = ResponseParser(HeadBuffer(0), method="CONNECT", follows_redirects=False, accepts_gzip=False)
    await _read_head(response, reader)
    if response.status != 200:
        raise ConnectionLost(f"proxyconnect tcp: {response.status_text}")


def _has_chosen_http2(writer: asyncio.StreamWriter) -> bool:
    ssl_object = writer.get_extra_info("ssl_object")
    return ssl_object is not None and ssl_object.selected_alpn_protocol() == "h2"


async def _read_head(response: ResponseParser, reader: ResponseReader) -> None:
    """Read until the status and headers are complete. Raises ConnectionLost, DecodeError or OSError."""
    while not response.has_started:
        data = await reader.read(READ_BYTES)
        if not data:
            raise ConnectionLost("EOF")
        response.feed(data)


async def _read_body(response: ResponseParser, reader: ResponseReader, end: float) -> str | None:
    """Read the body. Return why it ended early, or None if it did not."""
    try:
        async with timeout_at(end):
            while not response.is_complete:
                data = await reader.read(READ_BYTES)
                if not data:
                    return "unexpected EOF" if response.has_length else None
                response.feed(data)
    except TimeoutError:
        return BODY_TIMEOUT_ERROR
    except OSError as error:
        return error_text(error)
    except ConnectionLost as error:
        return str(error)
    return response.problem
