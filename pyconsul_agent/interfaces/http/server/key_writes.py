"""`PUT /v1/kv/KEY` as a plain write (`agent.write_shortcuts`): from the request's bytes to those of the command.

As in `key_reads`, requests come in few *forms*: what stands between key and value (parameters and headers, with the
length). For each form that `RequestCache` can parse, the real handler is run once with a caller that does nothing; that
gives the command and the answer as templates. Only keys are taken that no rule of paths or keys changes or refuses.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any

from pyconsul_agent.agent.delegate import Caller
from pyconsul_agent.agent.write_shortcuts import Writes
from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.interfaces.http.server.head import Head, taken_whole
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Target
from pyconsul_agent.interfaces.http.server.rendering import rendered
from pyconsul_agent.interfaces.http.server.request_cache import RequestCache
from pyconsul_agent.interfaces.http.server.routes import Handler
from pyconsul_agent.record import Record
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire.write_shortcuts import around_set, set_command

ROUTE = "/v1/kv/"
FORMS_MAX = 512

_SEGMENT = rb"[\w~@:,=+-][\w.~@:,=+-]*+"
_PARAMETER = rb"(?:flags|dc|token)=[\w-]*+"
_HEAD = re.compile(
    rb"PUT /v1/kv/(%b(?:/%b)*+/?)((?:\?%b(?:&%b)*+)? (?:[^\r]++\r\n)++\r\n)"
    % (_SEGMENT, _SEGMENT, _PARAMETER, _PARAMETER)
)


class WritePath(Record):
    """A server's fast path, and what makes the handler of PUT for a caller."""

    writes: Writes
    handler: Callable[[Caller], Handler]


class _Form(Record):
    """`answer` is before and after its date."""

    sample: Request
    length: int
    secret: str
    around: tuple[bytes, bytes]
    answer: tuple[bytes, bytes]


class _DryRun:
    """A `Caller` that keeps the request, and replies as `KVS.Apply` does when it has set a key."""

    request: Any = None

    async def call(self, method: Method[Any, Any], request: Any) -> Any:
        self.request = request
        return False


class KeyWrites:
    """Proposes one HTTP server's writes of single keys without running their handler."""

    def __init__(self, path: WritePath, pipeline: Pipeline, cache: RequestCache, date: Callable[[], bytes]) -> None:
        self._writes = path.writes
        self._handler = path.handler
        self._pipeline = pipeline
        self._cache = cache
        self._date = date
        self._reloads = pipeline.reloads
        self._forms = BoundedCache[bytes, _Form | None](FORMS_MAX)
        """None: not for this path."""

    def take(self, data: bytes, done: Callable[[bytes], None]) -> bool:
        """Whether `data` is one whole plain write and has been proposed; `done` is then told the answer."""
        head = _HEAD.match(data, 0, self._cache.bytes_max)
        if head is None or not self._writes.is_open():
            return False
        if self._reloads != self._pipeline.reloads:
            self._reloads = self._pipeline.reloads
            self._forms.clear()
        key, rest = head.groups()
        form, value = self._forms.get(rest) or self._learn(data, rest), data[head.end() :]
        if form is None or len(value) != form.length:
            return False
        command = set_command(form.around, key, value)
        return self._writes.propose(key, form.secret, command, partial(self._ended, form, done))

    def _ended(self, form: _Form, done: Callable[[bytes], None], error: Exception | None, seconds: float) -> None:
        status, answer = 200, form.answer
        if error is not None:
            response = self._pipeline.failed(form.sample, error)
            status, answer = response.status, self._rendered(form.sample, response)
        self._pipeline.measure_write(ROUTE, status, seconds)
        done(self._date().join(answer))

    def _learn(self, data: bytes, rest: bytes) -> _Form | None:
        parsed = None if rest in self._forms else self._cache.parse(data)
        if parsed is None or not self._cache.came_before(rest):
            return None
        return self._forms.put(rest, self._form(*parsed))

    def _form(self, head: Head, raw_target: str) -> _Form | None:
        pipeline, length = self._pipeline, head.length or 0
        target = pipeline.locate(raw_target, "PUT")
        if not isinstance(target, Target) or target.query is None or not taken_whole(target, length):
            return None
        # A form is for every key and every client; `allow_write_http_from` refuses one without an address.
        if pipeline.blocks_any_of(ROUTE) or pipeline.refuse(target, "PUT", "") is not None:
            return None
        sample, caller = Request("PUT", target.path, target.query, head.headers, b"", ""), _DryRun()
        try:
            next(self._handler(caller)(sample).__await__())
        except HTTPError:
            return None
        except StopIteration as returned:
            call = caller.request
            if call.datacenter == self._writes.datacenter and (around := around_set(call)) is not None:
                return _Form(sample, length, call.token, around, self._rendered(sample, returned.value))
        return None

    def _rendered(self, request: Request, response: Response) -> tuple[bytes, bytes]:
        accepts = request.headers.get("accept-encoding", "")
        return rendered(self._pipeline.with_common_headers(response), keep_alive=True, accepts=accepts, method="PUT")
