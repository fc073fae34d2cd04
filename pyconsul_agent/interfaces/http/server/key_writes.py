"""The shortcut for `PUT /v1/kv/KEY` (`agent.write_shortcuts`), which turns the request's bytes directly into an RPC.

As in `key_reads`, requests come in few *shapes*. A shape is everything between the key and the value: parameters and
headers, apart from the length. For each shape that `RequestCache` can parse, the real handler runs once with a caller
that does nothing. That yields templates for the RPC and the responses. The shortcut only accepts keys that no path or
key rule changes or rejects.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.write_shortcuts import WriteShortcuts
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.server.forwarded import DECLINED, PENDING, DoneCallback, Outcome
from pyconsul_agent.interfaces.http.server.head import Head, accepts_whole_body
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Target
from pyconsul_agent.interfaces.http.server.rendering import render_response
from pyconsul_agent.interfaces.http.server.request_cache import BODY_BYTES_MAX, RequestCache
from pyconsul_agent.interfaces.http.server.routes import Handler
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.write_shortcuts import FALSE, TRUE, WriteTemplate, encode_write, template_of

KV_ROUTE = "/v1/kv/"
SHAPES_MAX = 512

_PATH_SEGMENT = rb"[\w~@:,=+-][\w.~@:,=+-]*+"
_PARAMETER_PATTERN = rb"(?:flags|dc|token|cas|acquire|release)=[\w-]*+"
_REQUEST_HEAD = re.compile(
    rb"PUT /v1/kv/(%b(?:/%b)*+/?)((?:\?%b(?:&%b)*+)? (?:[^\r]++\r\n)++\r\n)"
    % (_PATH_SEGMENT, _PATH_SEGMENT, _PARAMETER_PATTERN, _PARAMETER_PATTERN)
)
_LENGTH = re.compile(rb"\r\ncontent-length: (0|[1-9]\d{0,8})(?=\r\n)", re.IGNORECASE)

type _ShapeKey = tuple[bytes, bytes]
"""The bytes before and after the length. If `_LENGTH` does not match, the first part has everything."""


class WritePath(Record):
    """A node's write shortcut, together with a factory that creates the PUT handler for a given caller."""

    writes: WriteShortcuts
    handler: Callable[[RPCCaller], Handler]


class _RequestShape(Record):
    """The RPC and response templates for writes with the same parameters and headers.

    `length` is that of the sample. `responses` maps each encoded RPC result to the response bytes before and after
    the date.
    """

    sample: Request
    target: Target
    length: int
    template: WriteTemplate
    responses: Mapping[bytes, tuple[bytes, bytes]]


class _RecordingCaller:
    """An `RPCCaller` that records the request instead of sending it, and returns `result`."""

    def __init__(self, result: bool) -> None:
        self.request: Any = None
        self._result = result

    async def call(self, method: Method[Any, Any], request: Any) -> Any:
        self.request = request
        return self._result


class KeyWrites:
    """Performs one HTTP server's writes of single keys without running their handler."""

    def __init__(
        self, path: WritePath, pipeline: Pipeline, cache: RequestCache, date_header: Callable[[], bytes]
    ) -> None:
        self._fast_writes = path.writes
        self._make_handler = path.handler
        self._pipeline = pipeline
        self._cache = cache
        self._date_header = date_header
        self._reload_count = pipeline.reloads
        self._request_shapes = BoundedCache[_ShapeKey, _RequestShape | None](SHAPES_MAX)
        """The cached templates by parameters and headers.

        None marks a combination that this shortcut cannot handle.
        """

    def try_handle(self, data: bytes, on_done: DoneCallback) -> Outcome:
        """Start the write and return PENDING if `data` is one complete plain write. Otherwise return DECLINED."""
        head = _REQUEST_HEAD.match(data, 0, self._cache.bytes_max)
        if head is None or not self._fast_writes.is_open():
            return DECLINED
        if self._reload_count != self._pipeline.reloads:
            self._reload_count = self._pipeline.reloads
            self._request_shapes.clear()
        key, head_after_key = head.groups()
        declared = _LENGTH.search(head_after_key)
        start, end = declared.span(1) if declared else (len(head_after_key),) * 2
        shape_key = head_after_key[:start], head_after_key[end:]
        shape = self._request_shapes.get(shape_key) or self._cache_shape(data, shape_key)
        if shape is None:
            return DECLINED
        value = data[head.end() :]
        length = int(declared[1]) if declared else shape.length
        if len(value) != length or length > BODY_BYTES_MAX or not accepts_whole_body(shape.target, length):
            return DECLINED
        on_reply = partial(self._on_rpc_reply, data, length, shape, self._pipeline.now(), on_done)
        return PENDING if self._fast_writes.write(encode_write(shape.template, key, value), on_reply) else DECLINED

    def _on_rpc_reply(
        self,
        data: bytes,
        length: int,
        shape: _RequestShape,
        started_at: float,
        on_done: DoneCallback,
        outcome: bytes | RPCError | None,
    ) -> None:
        if outcome is None:
            on_done(self._for_general_path(data, length, shape))
            return
        if isinstance(outcome, bytes) and outcome in shape.responses:
            status = 200
            parts = shape.responses[outcome]
        else:
            if isinstance(outcome, bytes):
                outcome = RPCError(netrpc.call_error_text(netrpc.decoder_error_text("the result is not a boolean")))
            response = self._pipeline.error_response(shape.sample, outcome)
            status = response.status
            parts = self._render_response(shape.sample, response)
        self._pipeline.measure(KV_ROUTE, status, started_at, "PUT")
        on_done(self._date_header().join(parts))

    def _for_general_path(self, data: bytes, length: int, shape: _RequestShape) -> Head:
        head = Head()
        headers = shape.sample.headers
        if length != shape.length:
            headers = {**headers, "content-length": str(length)}
        head.method, head.hosts, head.headers, head.length = "PUT", 1, headers, length
        head.body.append(data[len(data) - length :])
        head.target = self._pipeline.locate(data.split(b" ", 2)[1].decode("ascii"), "PUT")
        return head

    def _cache_shape(self, data: bytes, shape_key: _ShapeKey) -> _RequestShape | None:
        parsed_request = None if shape_key in self._request_shapes else self._cache.parse(data)
        if parsed_request is None or not self._cache.seen_before(b"".join(shape_key)):
            return None
        return self._request_shapes.put(shape_key, self._build_shape(*parsed_request))

    def _build_shape(self, head: Head, raw_target: str) -> _RequestShape | None:
        pipeline = self._pipeline
        target = pipeline.locate(raw_target, "PUT")
        if not isinstance(target, Target) or target.query is None or not accepts_whole_body(target, 0):
            return None
        # Templates are shared by all keys and clients, so the sample request has no client address. If
        # `allow_write_http_from` is set, it rejects that request.
        if pipeline.blocks_any_under(KV_ROUTE) or pipeline.refuse(target, "PUT", "") is not None:
            return None
        sample_request = Request("PUT", target.path, target.query, head.headers, b"", "")
        responses = {}
        for encoded_result, caller in ((TRUE, _RecordingCaller(True)), (FALSE, _RecordingCaller(False))):
            try:
                next(self._make_handler(caller)(sample_request).__await__())
            except HTTPError:
                return None
            except StopIteration as returned:
                responses[encoded_result] = self._render_response(sample_request, returned.value)
        template = template_of(caller.request)
        if template is None or caller.request.datacenter != self._fast_writes.datacenter:
            return None
        return _RequestShape(sample_request, target, head.length or 0, template, responses)

    def _render_response(self, request: Request, response: Response) -> tuple[bytes, bytes]:
        accept_encoding = request.headers.get("accept-encoding", "")
        return render_response(
            self._pipeline.with_common_headers(response), keep_alive=True, accept_encoding=accept_encoding, method="PUT"
        )
