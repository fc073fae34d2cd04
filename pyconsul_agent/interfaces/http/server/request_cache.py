"""A cache of parsed HTTP requests and header blocks, keyed by their bytes.

A client that repeats a request sends the same bytes. One that asks for another key, or writes another value, changes
the request line and the body, hardly ever the headers. So:

* `find` gives a whole request as it was parsed, together with the last answer to it. Whether that answer is still right
  is not decided here: it carries the stamp of the state that it shows, and whoever repeats it compares the stamps.
* `parse` takes apart a request with a known header block by one expression: only its line and body are new.

The rules:

* The parser defines what a request is. An entry is made only of what it took in full and alone in one piece, and a
  line with any but plain characters is left to it.
* The header block of a PUT or POST tells the length of the body, and what follows the block must be exactly as long.
* Blocks with passwords are not kept: whoever can measure how long an answer took must not learn of them. Secrets of
  tokens are too long to be guessed, and who has one is told by the answer that it is good.
* Entries are made the second time that something comes. When there are too many, the oldest header block goes; whole
  requests go all at once, since only the sum of their answers' bytes is known.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.interfaces.http.server.head import CachedAnswer, Head
from pyconsul_agent.interfaces.http.server.message import has_password

ENTRIES_MAX = 512
"""Of whole requests, of header blocks without a body and of those with one: many lengths do not drive out reads."""
SEEN_MAX = 2048
"""Hashes of what came once."""
REQUEST_BYTES_MAX = 1024
"""Of a whole request, and of what stands before the body of one that has a body."""
BODY_BYTES_MAX = 1024
ANSWER_BYTES_MAX = 256 * 1024
ANSWERS_BYTES_MAX = 8 * 1024 * 1024

_LINE = re.compile(rb"(GET|PUT|POST) (/[A-Za-z0-9/_.~%?&=,:@+*!$'()-]*) HTTP/1\.1\r\n")
_END = b"\r\n\r\n"
_NOT_CACHED = ("cookie", "transfer-encoding", "expect", "upgrade")
"""Headers that may hold passwords, and those that change how the rest is read."""


class RequestCache:
    """What the connections of one server have read."""

    def __init__(self, head_bytes_max: int) -> None:
        self.bytes_max = min(REQUEST_BYTES_MAX, head_bytes_max)
        self._requests: dict[bytes, Head] = {}
        self._headers = BoundedCache[bytes, tuple[Mapping[str, str], bool]](ENTRIES_MAX)
        """With whether the connection is kept."""
        self._headers_with_length = BoundedCache[bytes, tuple[Mapping[str, str], int | None]](ENTRIES_MAX)
        self._seen: set[int] = set()
        self._answer_bytes = 0
        self.find = self._requests.get
        """The parsed request of these bytes, or None."""

    def __len__(self) -> int:
        """How many whole requests are kept."""
        return len(self._requests)

    @property
    def header_blocks(self) -> int:
        """How many header blocks are kept."""
        return len(self._headers) + len(self._headers_with_length)

    def came_before(self, data: bytes) -> bool:
        """Whether these bytes came before (or others of the same hash). Long ones never did."""
        if len(data) > REQUEST_BYTES_MAX:
            return False
        mark = hash(data)
        if mark in self._seen:
            return True
        if len(self._seen) >= SEEN_MAX:
            self._seen.clear()
        self._seen.add(mark)
        return False

    # --- whole requests -------------------------------------------------------------------------------------------

    def keep(self, data: bytes, head: Head) -> None:
        """Keep a whole request."""
        if len(self._requests) >= ENTRIES_MAX:
            self._drop_requests()
        self._requests[data] = head

    def admits(self, answer: CachedAnswer, replaced: CachedAnswer | None) -> bool:
        """Whether there is room for a request's answer in place of the one before; counts it if so."""
        if len(answer.after) > ANSWER_BYTES_MAX:
            return False
        self._answer_bytes += answer.size - (0 if replaced is None else replaced.size)
        if self._answer_bytes > ANSWERS_BYTES_MAX:
            self._drop_requests()
            return False
        return True

    def _drop_requests(self) -> None:
        self._requests.clear()
        self._answer_bytes = 0

    # --- header blocks --------------------------------------------------------------------------------------------

    def parse(self, data: bytes) -> tuple[Head, str] | None:
        """A request in one piece and its raw target; its head is complete but for `target`. None: ask the parser.

        Whether the target of a PUT or POST takes such a body has not been asked.
        """
        line = _LINE.match(data)
        if line is None:
            return None
        method, target = line.groups()
        if method == b"GET":
            if len(data) > self.bytes_max:
                return None
            known = self._headers.get(data[line.end() :])
            if known is None:
                return None
            head = Head()
            head.method, head.hosts, (head.headers, head.keep_alive) = "GET", 1, known
            return head, target.decode("ascii")
        body = self._body_begins(data, line.end())
        found = self._headers_with_length.get(data[line.end() : body])
        if found is None or len(data) - body != (found[1] or 0):
            return None
        head = Head()
        head.method, head.hosts = method.decode("ascii"), 1
        head.headers, head.length = found
        if head.length:
            head.body.append(data[body:])
        return head, target.decode("ascii")

    def keep_headers(self, data: bytes, head: Head) -> None:
        """The parser has read `data`, which was one whole request and nothing else: keep its header block."""
        line = _LINE.match(data)
        if line is None or head.hosts != 1 or head.stream is not None:
            return
        if not head.keep_alive and (line[1] != b"GET" or head.headers.get("connection") != "close"):
            return
        if has_password(head.headers) or any(name in head.headers for name in _NOT_CACHED):
            return
        begin, length = line.end(), head.headers.get("content-length")
        if line[1] == b"GET":
            if length is None and not head.body and len(data) <= self.bytes_max and self.came_before(data[begin:]):
                self._headers.put(data[begin:], (head.headers, head.keep_alive))
            return
        body = self._body_begins(data, begin)
        block, size = data[begin:body], len(data) - body
        # The parser has found the block's end at the same place, or the body that it read would be of another size.
        if not body or head.size != size or size > BODY_BYTES_MAX:
            return
        is_told = length == str(size) and block.lower().count(b"content-length") == 1
        if (is_told or (length is None and not size)) and self.came_before(block):
            self._headers_with_length.put(block, (head.headers, head.length))

    def _body_begins(self, data: bytes, begin: int) -> int:
        """Where the block that begins at `begin` has ended; 0 if it is too long or has no end."""
        end = data.find(_END, begin, self.bytes_max)
        return 0 if end < 0 else end + len(_END)
