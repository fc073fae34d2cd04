"""Encodes outgoing HTTP requests, and derives the next request after a redirect. Performs no I/O."""

from __future__ import annotations

from functools import cached_property
from urllib.parse import urlsplit

from pyconsul_agent.agent.outgoing.url import URL, parse
from pyconsul_agent.errors import ConnectionLost
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoStruct

METHODS_WITH_BODY = {"POST", "PUT", "PATCH"}
_HTTP_TOKEN_PATTERN = patterns.pattern(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_LINE_BREAK_OR_NUL = patterns.pattern(r"[\x00\r\n]")
_RESERVED_HEADERS = {"host", "content-length", "transfer-encoding", "trailer", "connection"}
_SECRET_HEADERS = {"authorization", "cookie", "www-authenticate"}


class BadRequest(ValueError):
    """The request cannot be sent as intended. The message gives the reason."""


class HTTP1Required(ConnectionLost):
    """The server chose HTTP/2 in the handshake, and then asked for this request in HTTP/1.1."""


class Request(GoStruct, dict=True):
    """An outgoing HTTP request. A check sends the same one at every run, so it is parsed and encoded only once."""

    url: str
    method: str = "GET"
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = b""
    follows: bool = True
    """Whether to follow redirects."""
    keeps_tls: bool = False
    """Whether to refuse redirects from https to http."""
    skip_verify: bool = False
    server_name: str = ""
    """The TLS server name to use instead of the URL's host."""
    unix_path: str = ""
    """A Unix socket to connect to instead of the URL's host."""
    is_check: bool = False
    """Whether to offer HTTP/2 and older cipher suites too, as Consul's checks do."""
    needs_http1: bool = False
    """Whether the server has refused to serve this request over HTTP/2."""

    @cached_property
    def parsed_url(self) -> URL:
        """The parsed `url`. Raises BadURL."""
        return parse(self.url)

    @cached_property
    def encoded(self) -> bytes:
        """The request in HTTP/1.1, as it is sent to the host itself. Raises BadURL or BadRequest."""
        return encode_request(self, None)

    @cached_property
    def accepts_gzip(self) -> bool:
        """Whether the client may request gzip and decompress the response transparently."""
        return self.method != "HEAD" and not {"accept-encoding", "range"} & {name.lower() for name, _ in self.headers}


def request_headers(request: Request) -> list[tuple[str, str]]:
    """Return the headers to send in any version of HTTP, starting with `Host`. Raises BadRequest."""
    url = request.parsed_url
    if not _HTTP_TOKEN_PATTERN.fullmatch(request.method):
        raise BadRequest(f'net/http: invalid method "{request.method}"')
    for name, value in request.headers:
        if not _HTTP_TOKEN_PATTERN.fullmatch(name):
            raise BadRequest(f'net/http: invalid header field name "{name}"')
        if _LINE_BREAK_OR_NUL.search(value):
            raise BadRequest(f'net/http: invalid header field value for "{name}"')
    host = next((value for name, value in request.headers if name.lower() == "host" and value), url.authority)
    headers = [("Host", host)]
    headers += [(name, value) for name, value in request.headers if name.lower() not in _RESERVED_HEADERS]
    if request.body or request.method in METHODS_WITH_BODY:
        headers.append(("Content-Length", str(len(request.body))))
    if url.credentials and not any(name.lower() == "authorization" for name, _ in request.headers):
        headers.append(("Authorization", url.credentials))
    if request.accepts_gzip:
        headers.append(("Accept-Encoding", "gzip"))
    return headers


def encode_request(request: Request, proxy: URL | None) -> bytes:
    """Encode the request in HTTP/1.1, for the host itself or for a proxy. Raises BadRequest."""
    url = request.parsed_url
    target = f"http://{url.authority}{url.target}" if proxy is not None else url.target
    lines = [f"{request.method} {target} HTTP/1.1", *map(": ".join, request_headers(request))]
    if proxy is not None and proxy.credentials:
        lines.append(f"Proxy-Authorization: {proxy.credentials}")
    return "\r\n".join([*lines, "Connection: close", "", ""]).encode("utf-8", "surrogateescape") + request.body


def follow_redirect(request: Request, status: int, location: str) -> Request:
    """Return the request that follows a redirect. Raises BadURL or BadRequest.

    A custom `Host` header is kept only for a relative location, and credentials only within the same domain.
    """
    url = request.parsed_url
    target = url.join(location)
    if request.keeps_tls and url.scheme == "https" and target.scheme != "https":
        raise BadRequest("refusing to follow a redirect from https to http")
    dropped_headers = set[str]()
    if urlsplit(location).scheme:
        dropped_headers.add("host")
    if target.host != url.host and not target.host.endswith(f".{url.host}"):
        dropped_headers |= _SECRET_HEADERS
    headers = tuple((name, value) for name, value in request.headers if name.lower() not in dropped_headers)
    if status in (307, 308):
        return replace(request, url=target.text, headers=headers)
    method = request.method if request.method in ("GET", "HEAD") else "GET"
    return replace(request, url=target.text, headers=headers, method=method, body=b"")
