"""Parses HTTP responses as leniently as Go's client does, since usually only the status matters. No I/O.

Even in lenient mode, llhttp rejects headers that Go accepts: a repeated `Content-Length`, a space in a header's name,
two spaces before the status code, HTTP/1.2. conformance/test_checks.py compares this reader with Consul.
"""

from __future__ import annotations

import zlib
from collections.abc import Generator
from typing import Any, Protocol

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.wire.go.gotypes import quote

HEAD_BYTES_MAX = 10 * 1024 * 1024
HEADERS_KEPT_MAX = 256
"""The maximum number of stored headers. Further ones are ignored unless they are in `USED_HEADERS`."""
USED_HEADERS = frozenset({"content-length", "transfer-encoding", "content-encoding", "content-type", "location"})
CHUNK_LINE_BYTES_MAX = 4096
BODY_BYTES_MAX = 64 * 1024 * 1024
"""The maximum body size that is read, so that an endless body cannot monopolize the process."""
DECOMPRESS_CHUNK_BYTES = 256 * 1024
SHOWN_BYTES_MAX = 64
STATUS_TEXT_BYTES_MAX = 1024
SWITCHING_PROTOCOLS = 101
BODYLESS_STATUSES = (SWITCHING_PROTOCOLS, 204, 304)
REDIRECT_STATUSES = (301, 302, 303, 307, 308)

_STATUS_LINE = patterns.pattern(rb"(?s)HTTP/(\d\.\d) +((\d{3}|\+\d\d)(?: .*)?)")
_HEADER_NAME = patterns.pattern(rb"[ !#$%&'*+.^_`|~0-9A-Za-z-]*")
_CHUNK_SIZE = patterns.pattern(rb"(?s)([0-9A-Fa-f]{1,16})[ \t\r]*(?:;.*)?")
_CONTENT_LENGTH = patterns.pattern(r"0*([0-9]{1,19})")

type ParseSteps[T] = Generator[None, None, T]
"""A parsing step, which yields when it needs more bytes."""


class BodySink(Protocol):
    """A sink for a response body."""

    def feed(self, data: bytes) -> None:
        """Consume the next part of the body."""


class TailBuffer:
    """A `BodySink` that keeps only the last bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self.total = 0

    def feed(self, data: bytes) -> None:
        """Append data, discarding the oldest bytes beyond the limit."""
        self.total += len(data)
        self._buffer += data
        if len(self._buffer) > 2 * self._bytes_max:
            del self._buffer[: -self._bytes_max or None]

    @property
    def data(self) -> bytes:
        """The last bytes of the body, up to the limit."""
        return bytes(self._buffer[-self._bytes_max :]) if self._bytes_max else b""


class HeadBuffer:
    """A `BodySink` that keeps only the first bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.data = b""
        self.total = 0

    def feed(self, data: bytes) -> None:
        """Append data, discarding everything beyond the limit."""
        self.total += len(data)
        self.data += data[: self._bytes_max - len(self.data)]


class ResponseParser:
    """Parses one response.

    `has_started` is set once the headers are complete, and `is_complete` when no more data is needed.
    """

    def __init__(self, body_sink: BodySink, *, method: str, follows_redirects: bool, accepts_gzip: bool) -> None:
        """Create a parser. `accepts_gzip` means that this client requested gzip, so it must decompress the body."""
        self._body_sink = body_sink
        self._has_body = method not in ("HEAD", "CONNECT")
        self._follows_redirects = follows_redirects
        self._accepts_gzip = accepts_gzip
        self._decompressor: Any = None
        self._unread_data = bytearray()
        self._head_bytes = 0
        self._body_bytes = 0
        self._parse_steps = self._read_response()
        self.status = 0
        self.status_text = ""
        self.headers: dict[str, str] = {}
        """The headers by lowercase name. For a repeated header, the first value is kept."""
        self.has_length = False
        """Whether the body has explicit framing, rather than ending when the connection closes."""
        self.has_started = False
        self.is_complete = False
        self.problem: str | None = None
        """The reason why the body ended early, if it did."""

    @property
    def location(self) -> str:
        """The redirect target, or "" if there is no redirect to follow."""
        return self.headers.get("location", "") if self._follows_redirects and self.status in REDIRECT_STATUSES else ""

    def feed(self, data: bytes) -> None:
        """Parse more data. Raises DecodeError for a malformed head. A malformed body just ends the response."""
        if self.is_complete:
            return
        self._unread_data += data
        try:
            next(self._parse_steps)
        except StopIteration:
            self.is_complete = True
        except (DecodeError, zlib.error) as error:
            if not self.has_started:
                raise
            self.problem = str(error)
            self.is_complete = True

    def _read_response(self) -> ParseSteps[None]:
        version = yield from self._read_head()
        while 100 <= self.status < 200 and self.status != SWITCHING_PROTOCOLS:  # skip interim 1xx responses
            version = yield from self._read_head()
        is_chunked = self._is_chunked(version)
        length = self._content_length()
        self.has_started, self.has_length = True, is_chunked or length is not None
        if not self._has_body or self.status in BODYLESS_STATUSES or self.location:
            return
        if self._accepts_gzip and self.headers.get("content-encoding", "").lower() == "gzip":
            self._decompressor = zlib.decompressobj(zlib.MAX_WBITS | 16)
        if is_chunked:
            yield from self._read_chunks()
        else:
            yield from self._read_bytes(BODY_BYTES_MAX if length is None else length)

    def _read_line(self, bytes_max: int, too_long_message: str) -> ParseSteps[bytes]:
        """Read one line, without its LF or CRLF."""
        search_offset = 0
        while (end := self._unread_data.find(b"\n", search_offset, bytes_max)) < 0:
            if (search_offset := len(self._unread_data)) >= bytes_max:
                raise DecodeError(too_long_message)
            yield
        line = bytes(self._unread_data[:end])
        del self._unread_data[: end + 1]
        return line.removesuffix(b"\r")

    # --- the head -------------------------------------------------------------------------------------------------

    def _read_head_line(self) -> ParseSteps[bytes]:
        too_long_message = f"net/http: server response headers exceeded {HEAD_BYTES_MAX} bytes; aborted"
        line = yield from self._read_line(max(HEAD_BYTES_MAX - self._head_bytes, 0), too_long_message)
        self._head_bytes += len(line) + 1
        return line

    def _read_head(self) -> ParseSteps[bytes]:
        """Read a status line and its headers, and return the HTTP version."""
        while not (line := (yield from self._read_head_line())):
            pass
        if not (match := _STATUS_LINE.fullmatch(line)):
            raise DecodeError(f"malformed HTTP response {_quote_line(line)}")
        self.status = int(match[3])
        self.headers = {}
        self.status_text = match[2][:STATUS_TEXT_BYTES_MAX].decode("utf-8", "replace")
        header = bytearray()
        while True:
            line = yield from self._read_head_line()
            if header and line.startswith((b" ", b"\t")):  # a continuation of the previous header
                header += b" " + line.strip(b" \t")
                continue
            if header:
                self._store_header(bytes(header))
            if not line:
                return bytes(match[1])
            header = bytearray(line)

    def _store_header(self, line: bytes) -> None:
        raw_name, colon, raw_value = line.partition(b":")
        if not colon or not _HEADER_NAME.fullmatch(raw_name):
            raise DecodeError(f"malformed MIME header line: {_quote_line(line)}")
        name = raw_name.decode().lower()
        value = raw_value.strip(b" \t").decode("utf-8", "surrogateescape")
        if name not in self.headers:
            if len(self.headers) < HEADERS_KEPT_MAX or name in USED_HEADERS:
                self.headers[name] = value
        elif name == "content-length" and value != self.headers[name]:
            raise DecodeError("http: message cannot contain multiple Content-Length headers")

    def _is_chunked(self, version: bytes) -> bool:
        return version >= b"1.1" and self.headers.get("transfer-encoding", "").lower().endswith("chunked")

    def _content_length(self) -> int | None:
        if not (text := self.headers.get("content-length")):
            return None
        if not (match := _CONTENT_LENGTH.fullmatch(text)):
            raise DecodeError(f"bad Content-Length {quote(text[:SHOWN_BYTES_MAX])}")
        return int(match[1])

    # --- the body -------------------------------------------------------------------------------------------------

    def _read_chunks(self) -> ParseSteps[None]:
        """Read a chunked body up to its last chunk. Trailers are not read."""
        while not self.is_complete:
            line = yield from self._read_line(CHUNK_LINE_BYTES_MAX, "header line too long")
            if not (match := _CHUNK_SIZE.fullmatch(line)):
                raise DecodeError("invalid byte in chunk length")
            if not (size := int(match[1], 16)):
                return
            yield from self._read_bytes(size)
            if not self.is_complete and (yield from self._read_line(2, "malformed chunked encoding")):
                raise DecodeError("malformed chunked encoding")

    def _read_bytes(self, count: int) -> ParseSteps[None]:
        while count and not self.is_complete:
            while not self._unread_data:
                yield
            data = self._unread_data.take_bytes(min(count, len(self._unread_data)))
            count -= len(data)
            self._decompress(data)

    def _decompress(self, data: bytes) -> None:
        """Pass body data on, decompressing it if necessary. Raises zlib.error."""
        if self._decompressor is None:
            self._add_body_data(data)
            return
        while data and not self.is_complete:
            if self._decompressor.eof:  # another gzip member follows
                self._decompressor = zlib.decompressobj(zlib.MAX_WBITS | 16)
            self._add_body_data(self._decompressor.decompress(data, DECOMPRESS_CHUNK_BYTES))
            data = self._decompressor.unused_data if self._decompressor.eof else self._decompressor.unconsumed_tail

    def _add_body_data(self, data: bytes) -> None:
        self._body_sink.feed(data)
        self._body_bytes += len(data)
        self.is_complete = self._body_bytes >= BODY_BYTES_MAX


def _quote_line(line: bytes) -> str:
    return quote(line[:SHOWN_BYTES_MAX].decode("utf-8", "surrogateescape"))
