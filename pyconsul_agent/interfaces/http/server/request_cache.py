"""A cache of parsed HTTP requests and header blocks, keyed by their bytes.

A client that repeats a request sends the same bytes. A client that asks for another key or writes another value changes
the request line and the body, but rarely the headers. So there are two lookups:

* `find` returns a whole parsed request with its last response. The cache does not decide whether that response is
  still valid. The response carries the stamp of the state that it shows, and the caller compares stamps.
* `parse` parses a request with a known header block using one regular expression. Only its line and body are new.

The rules:

* The parser defines what a request is. An entry is made only from a request that it parsed completely, alone and in
  one piece. A request line with unusual characters is always left to the parser.
* The header block of a PUT or POST states the length of the body, and what follows must have exactly that length.
* Blocks with passwords are not cached, because response times would reveal them. Token secrets are too long to guess,
  and the response tells their holder whether they are valid anyway.
* A browser's requests are never offered to this cache, because `site_guard` must see each of them.
* An entry is made when the same bytes arrive for the second time. When the cache is full, the oldest header block is
  evicted. Whole requests are evicted all at once, because only the total size of their responses is tracked.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.interfaces.http.server.head import CachedResponse, Head
from pyconsul_agent.interfaces.http.server.message import has_password
from pyconsul_agent.primitives.bounded import BoundedCache

ENTRIES_MAX = 512
"""The limit on whole requests."""
HEADER_BLOCKS_MAX = 2048
"""The limit on header blocks with a body, and on those without. Each token has its own."""
SEEN_HASHES_MAX = 4096
"""The maximum number of hashes remembered for requests that have been seen only once."""
REQUEST_BYTES_MAX = 1024
"""The size limit for a whole request, or for the head of a request with a body."""
BODY_BYTES_MAX = 8 * 1024
ANSWER_BYTES_MAX = 256 * 1024

_REQUEST_LINE = re.compile(rb"(GET|PUT|POST) (/[A-Za-z0-9/_.~%?&=,:@+*!$'()-]*) HTTP/1\.1\r\n")
_HEAD_END = b"\r\n\r\n"
_UNCACHEABLE_HEADERS = ("cookie", "transfer-encoding", "expect", "upgrade", "x-consul-namespace")
"""Headers that may contain passwords, change how the rest of the request is read, or make the pipeline refuse it."""


class RequestCache:
    """Caches the requests of all connections of one server."""

    def __init__(self, head_bytes_max: int, budget: CacheBudget) -> None:
        self._budget = budget
        self.bytes_max = min(REQUEST_BYTES_MAX, head_bytes_max)
        self._requests: dict[bytes, Head] = {}
        self._header_blocks = BoundedCache[bytes, tuple[Mapping[str, str], bool]](HEADER_BLOCKS_MAX)
        """The parsed headers of each block, and whether the connection is kept alive."""
        self._headers_with_length = BoundedCache[bytes, tuple[Mapping[str, str], int | None]](HEADER_BLOCKS_MAX)
        self._seen: set[int] = set()
        self.size = 0
        budget.register(self)
        self.find = self._requests.get
        """Returns the parsed request for these bytes, or None."""

    def __len__(self) -> int:
        """Return how many whole requests are cached."""
        return len(self._requests)

    @property
    def header_block_count(self) -> int:
        """The number of cached header blocks."""
        return len(self._header_blocks) + len(self._headers_with_length)

    def seen_before(self, data: bytes) -> bool:
        """Record these bytes, and return whether they (or others with the same hash) were seen before.

        Always returns False for long requests.
        """
        if len(data) > REQUEST_BYTES_MAX:
            return False
        request_hash = hash(data)
        if request_hash in self._seen:
            return True
        if len(self._seen) >= SEEN_HASHES_MAX:
            self._seen.clear()
        self._seen.add(request_hash)
        return False

    # --- whole requests -------------------------------------------------------------------------------------------

    def keep(self, data: bytes, head: Head) -> None:
        """Cache a whole parsed request under its bytes."""
        if len(self._requests) >= ENTRIES_MAX:
            self.evict()
        self._requests[data] = head

    def admits(self, response: CachedResponse, previous: CachedResponse | None) -> bool:
        """Reserve room for a response that replaces `previous`. Returns False if it does not fit."""
        if len(response.after) > ANSWER_BYTES_MAX:
            return False
        self.size += response.size - (0 if previous is None else previous.size)
        self._budget.trim()
        return self.size > 0

    def evict(self) -> None:
        """Remove all whole requests, with their responses."""
        self._requests.clear()
        self.size = 0

    # --- header blocks --------------------------------------------------------------------------------------------

    def parse(self, data: bytes) -> tuple[Head, str] | None:
        """Return the head (without `target`) and raw target of a request in one piece, or None to use the parser.

        The caller must still check that the route of a PUT or POST accepts such a body.
        """
        line = _REQUEST_LINE.match(data)
        if line is None:
            return None
        method, target = line.groups()
        if method == b"GET":
            if len(data) > self.bytes_max:
                return None
            cached_headers = self._header_blocks.get(data[line.end() :])
            if cached_headers is None:
                return None
            head = Head()
            head.method = "GET"
            head.hosts = 1
            (head.headers, head.keep_alive) = cached_headers
            return head, target.decode("ascii")
        body = self._body_offset(data, line.end())
        sized_headers = self._headers_with_length.get(data[line.end() : body])
        if sized_headers is None or len(data) - body != (sized_headers[1] or 0):
            return None
        head = Head()
        head.method = method.decode("ascii")
        head.hosts = 1
        head.headers, head.length = sized_headers
        if head.length:
            head.body.append(data[body:])
        return head, target.decode("ascii")

    def cache_headers(self, data: bytes, head: Head) -> None:
        """Cache the header block of `data`, which the parser has read as exactly one whole request."""
        line = _REQUEST_LINE.match(data)
        if line is None or head.hosts != 1 or head.stream is not None:
            return
        if not head.keep_alive and (line[1] != b"GET" or head.headers.get("connection") != "close"):
            return
        if has_password(head.headers) or any(name in head.headers for name in _UNCACHEABLE_HEADERS):
            return
        headers_offset = line.end()
        length = head.headers.get("content-length")
        if line[1] == b"GET":
            if (
                length is None
                and not head.body
                and len(data) <= self.bytes_max
                and self.seen_before(data[headers_offset:])
            ):
                self._header_blocks.put(data[headers_offset:], (head.headers, head.keep_alive))
            return
        body = self._body_offset(data, headers_offset)
        block = data[headers_offset:body]
        size = len(data) - body
        # If the body's size matches, the parser must have found the end of the headers at the same offset.
        if not body or head.size != size or size > BODY_BYTES_MAX:
            return
        is_length_declared = length == str(size) and block.lower().count(b"content-length") == 1
        if (is_length_declared or (length is None and not size)) and self.seen_before(block):
            self._headers_with_length.put(block, (head.headers, head.length))

    def _body_offset(self, data: bytes, headers_offset: int) -> int:
        """Return the offset after the header block at `headers_offset`, or 0 if it is too long or incomplete."""
        end = data.find(_HEAD_END, headers_offset, self.bytes_max)
        return 0 if end < 0 else end + len(_HEAD_END)
