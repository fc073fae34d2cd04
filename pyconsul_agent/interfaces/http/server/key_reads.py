"""The shortcut for `GET /v1/kv/KEY` (`agent.read_shortcuts`), which responds without running the handler.

Programs read more keys than could be cached, but they use few *shapes*. A shape is everything after the key: parameters
and headers. For each shape, the real handler runs once on a sample. That yields templates for the RPC and the response
heads, and confirms that `_json` produces the same body as the handler. The shortcut only accepts keys that need no
escaping in a path or in JSON.
"""

from __future__ import annotations

import re
from binascii import b2a_base64
from collections.abc import Callable
from functools import partial

from pyconsul_agent.agent.read_shortcuts import ReadShortcuts
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.server.compression import GZIP_BYTES_MIN, accepts_gzip
from pyconsul_agent.interfaces.http.server.forwarded import (
    DECLINED,
    PENDING,
    DoneCallback,
    ForwardedReads,
    LastResponse,
    Outcome,
)
from pyconsul_agent.interfaces.http.server.head import Head, milliseconds
from pyconsul_agent.interfaces.http.server.message import Response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Target
from pyconsul_agent.interfaces.http.server.rendering import render_response
from pyconsul_agent.interfaces.http.server.request_cache import HEADER_BLOCKS_MAX, RequestCache
from pyconsul_agent.interfaces.http.server.response_batch import ResponseBatch
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_GET
from pyconsul_agent.structs.requests import IndexedDirEntries
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.read_shortcuts import decode_key_reply, encode_key_call, split_key_call

KV_ROUTE = "/v1/kv/"
DECLINED_REQUESTS_MAX = 512
BODY_BYTES_MAX = 8 * 1024
"""The largest response body that this shortcut handles. Longer responses are left to `forwarded`."""

_PATH_SEGMENT = rb"[\w~@:,=+-][\w.~@:,=+-]*+"
_PARAMETER_PATTERN = rb"(?:raw|stale|consistent|dc|token)(?:=[\w-]*+)?"
_KEY_REQUEST_LINE = re.compile(
    rb"GET /v1/kv/(%b(?:/%b)*+/?)(?=(?:\?%b(?:&%b)*+)? )"
    % (_PATH_SEGMENT, _PATH_SEGMENT, _PARAMETER_PATTERN, _PARAMETER_PATTERN)
)
_NUMERIC_HEADERS = re.compile(rb"(\r\n(?:X-Consul-Index|X-Consul-Lastcontact): )\d+")
_SAMPLE_ENTRY = DirEntry(lock_index=1, key=b"k", flags=2, value=b"v", session="s", create_index=3, modify_index=4)


class _RequestShape(Record):
    """The RPC and response templates for requests with the same parameters and headers.

    `found` and `absent` are formatted with the index, last contact (ms), date, length and body.
    """

    sample: Head
    secret: str
    stale: bool
    consistent: bool
    closes: bool
    raw: bool
    before_key: bytes
    after_key: bytes
    found: bytes
    absent: bytes
    body_bytes_max: int


class KeyReads:
    """Serves one HTTP server's reads of single keys without running their handler."""

    def __init__(
        self,
        shortcut: ReadShortcuts,
        forwarded_reads: ForwardedReads,
        pipeline: Pipeline,
        cache: RequestCache,
        date_header: Callable[[], bytes],
        response_batch: ResponseBatch,
    ) -> None:
        self._shortcut = shortcut
        self._forwarded_reads = forwarded_reads
        self._pipeline = pipeline
        self._cache = cache
        self._date_header = date_header
        self._response_batch = response_batch
        self._reload_count = pipeline.reloads
        self._request_shapes = BoundedCache[bytes, _RequestShape | Outcome](HEADER_BLOCKS_MAX)
        """The templates by parameters and headers. DECLINED marks those that this shortcut cannot handle."""
        self._declined_requests = BoundedCache[bytes, None](DECLINED_REQUESTS_MAX)
        """The requests whose value was too long. `forwarded` handles their repeats, and caches the responses."""

    def try_handle(self, data: bytes, on_done: DoneCallback) -> Outcome:
        """Return PENDING if `on_done` will receive the response to this request later, and DECLINED otherwise."""
        pipeline = self._pipeline
        fast_reads = self._shortcut
        if self._reload_count != pipeline.reloads:
            self._reload_count = pipeline.reloads
            self._request_shapes.clear()
            self._declined_requests.clear()
        line = _KEY_REQUEST_LINE.match(data) if len(data) <= self._cache.bytes_max else None
        if line is None or data in self._declined_requests:
            return DECLINED
        key, head_after_key = line[1], data[line.end() :]
        shape = self._request_shapes.get(head_after_key) or self._cache_shape(data, head_after_key)
        if not isinstance(shape, _RequestShape):
            return DECLINED
        read_result = None if shape.consistent else fast_reads.key(key, shape.secret, shape.stale)
        if read_result is None:
            if not fast_reads.forwards(shape.stale):
                return DECLINED
            call = encode_key_call(shape.before_key, key, shape.after_key)
            fast_reads.forward(
                KVS_GET.name, call, shape.stale, partial(self._on_rpc_reply, data, shape, key, pipeline.now(), on_done)
            )
            return PENDING
        response = self._render_response(data, shape, key, read_result, fast_reads.last_contact() if shape.stale else 0)
        if response is None:
            return DECLINED
        pipeline.cache_hits[KV_ROUTE] = pipeline.cache_hits.get(KV_ROUTE, 0) + 1
        self._response_batch.add(on_done, response)
        return PENDING

    def _render_response(
        self, data: bytes, shape: _RequestShape, key: bytes, entry_or_index: DirEntry | int, last_contact: int
    ) -> bytes | None:
        """Render the response for a row, or for the index of a missing key. Returns None if the value is too long."""
        contact_ms = last_contact and milliseconds(last_contact)
        if isinstance(entry_or_index, int):
            response = shape.absent % (entry_or_index, contact_ms, self._date_header(), 0, b"")
        else:
            body = entry_or_index.value or b"" if shape.raw else _json(entry_or_index)
            if len(body) > shape.body_bytes_max or entry_or_index.key != key:
                self._declined_requests.put(data, None)
                return None
            index = entry_or_index.modify_index or 1
            response = shape.found % (index, contact_ms, self._date_header(), len(body), body)
        return LastResponse(response) if shape.closes else response

    def _on_rpc_reply(
        self,
        data: bytes,
        shape: _RequestShape,
        key: bytes,
        started_at: float,
        on_done: DoneCallback,
        outcome: bytes | RPCError | None,
    ) -> None:
        reply = decode_key_reply(outcome) if isinstance(outcome, bytes) else None
        if reply is not None and (response := self._render_response(data, shape, key, *reply)) is not None:
            self._pipeline.measure(KV_ROUTE, 404 if isinstance(reply[0], int) else 200, started_at)
            on_done(response)
            return
        target = self._pipeline.locate(data.split(b" ", 2)[1].decode("ascii"), "GET")
        head = Head.for_get(target, shape.sample.headers)
        head.keep_alive = not shape.closes
        self._forwarded_reads.respond(head, started_at, on_done, outcome)

    # --- requests and their shapes --------------------------------------------------------------------------------

    def _cache_shape(self, data: bytes, head_after_key: bytes) -> _RequestShape | Outcome:
        parsed_request = self._cache.parse(data)
        if parsed_request is None or not self._cache.seen_before(head_after_key):
            return DECLINED
        return self._request_shapes.put(head_after_key, self._build_shape(*parsed_request) or DECLINED)

    def _build_shape(self, head: Head, raw_target: str) -> _RequestShape | None:
        target = head.target = self._pipeline.locate(raw_target, "GET")
        is_closing, head.keep_alive = not head.keep_alive, True  # the call is the same either way
        read = None if self._pipeline.blocks_any_under(KV_ROUTE) else self._forwarded_reads.plain_read(head)
        if read is None or read.method is not KVS_GET or not isinstance(target, Target) or target.query is None:
            return None
        raw = "raw" in target.query
        sample_response = read.result(
            IndexedDirEntries(index=_SAMPLE_ENTRY.modify_index, known_leader=True, entries=(_SAMPLE_ENTRY,))
        )
        found_template = self._response_template(sample_response, is_closing)
        absent_template = self._response_template(read.result(IndexedDirEntries(known_leader=True)), is_closing)
        call = split_key_call(read.encoded())
        if (
            call is None
            or not found_template
            or not absent_template
            or sample_response.body != (_SAMPLE_ENTRY.value if raw else _json(_SAMPLE_ENTRY))
        ):
            return None
        limit = GZIP_BYTES_MIN - 1 if accepts_gzip(head.headers.get("accept-encoding", "")) else BODY_BYTES_MAX
        before_key, _, after_key = call
        secret = read.request.token
        stale = read.request.allow_stale
        consistent = read.request.require_consistent
        return _RequestShape(
            head,
            secret,
            stale,
            consistent,
            is_closing,
            raw,
            before_key,
            after_key,
            found_template,
            absent_template,
            limit,
        )

    def _response_template(self, response: Response, close_connection: bool) -> bytes:
        """Return the template for a response like this one, or b"" if configured headers interfere."""
        before_date, _ = render_response(
            self._pipeline.with_common_headers(response), keep_alive=True, accept_encoding="", method="GET"
        )
        if _NUMERIC_HEADERS.findall(before_date) != [b"\r\nX-Consul-Index: ", b"\r\nX-Consul-Lastcontact: "]:
            return b""
        end = b"%b\r\nContent-Length: %d\r\n" + (b"Connection: close\r\n" if close_connection else b"") + b"\r\n%b"
        return _NUMERIC_HEADERS.sub(rb"\1%d", before_date.replace(b"%", b"%%")) + end


def _json(row: DirEntry) -> bytes:
    value = b'"%b"' % b2a_base64(row.value, newline=False) if row.value else b"null"
    if row.session:
        value += b',"Session":%b' % gojson.encode(row.session)
    return b'[{"LockIndex":%d,"Key":"%b","Flags":%d,"Value":%b,"CreateIndex":%d,"ModifyIndex":%d}]' % (
        row.lock_index,
        row.key,
        row.flags,
        value,
        row.create_index,
        row.modify_index,
    )
