"""`/v1/changes`: the journal of changes, as pages or as an event stream. Ours."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from functools import lru_cache
from http import HTTPStatus
from itertools import chain, islice

from pyconsul_agent.agent.delegate import Caller
from pyconsul_agent.env.pacing import Pacer
from pyconsul_agent.errors import ConsulError, RPCError, UnknownMethod
from pyconsul_agent.interfaces.http.handlers import ServerHandlers
from pyconsul_agent.interfaces.http.params import Defaults, limit_of, meta_headers, read_fields, refuse_namespaces
from pyconsul_agent.interfaces.http.reads import read
from pyconsul_agent.interfaces.http.server.message import JSON, HTTPError, Request, Response, bad_request, json_response
from pyconsul_agent.interfaces.http.server.pipeline import status_of
from pyconsul_agent.interfaces.http.server.routes import Route, by_servers
from pyconsul_agent.structs.base import Duration, duration, instant
from pyconsul_agent.structs.history import KINDS, LIMIT_MAX, Change, ChangesRequest, IndexedChanges
from pyconsul_agent.structs.methods import HISTORY_CHANGES
from pyconsul_agent.structs.slices import LARGE, SLICE, batches, rows_in
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson import Ordered
from pyconsul_agent.wire.go.gotypes import format_time, parse_uint, quote

EVENT_STREAM = "text/event-stream"
HEARTBEAT = duration(15.0)
REST_ROWS = 1000
"""Of a large commit, so many rows are in memory for one reader."""
FEW_ROWS = 16
"""Are rendered without waiting for a turn."""
NO_JOURNAL = "the server that answers keeps no journal: it is one of Consul, or of an earlier release"
NO_SUCH_EVENT = "the change that Last-Event-ID names is not among those that this token and query select"
STREAM_HEADERS = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
MARK_BYTES = 8

Form = Callable[[IndexedChanges, bool], bytes]
"""Renders a reply, with or without values."""


class Changes(ServerHandlers):
    """The handler."""

    def __init__(self, caller: Caller, defaults: Defaults) -> None:
        super().__init__(caller, defaults)
        self._pacer = Pacer()
        self._last: dict[tuple[Form, bool], tuple[IndexedChanges, bytes]] = {}

    def routes(self) -> list[Route]:
        access = by_servers("of each row key:read, or node:read and service:read")
        return [Route("/v1/changes", (("GET", self.get),), access, blocking=True)]

    async def get(self, request: Request) -> Response:
        """What changed in keys, nodes, services and checks after an index."""
        streams = EVENT_STREAM in request.headers.get("accept", "").lower()
        asked = self._asked(request, streams)
        if streams and (last_id := request.headers.get("last-event-id")):
            try:
                reply = await self._resumed(asked, *_position(last_id))
            except ConsulError as error:
                if status_of(error) == HTTPStatus.FORBIDDEN:
                    raise
                # A browser connects again after a stream that ends, and never after another status.
                return Response(200, _failure(error), EVENT_STREAM, dict(STREAM_HEADERS))
        else:
            reply = await self._call(_at_once(asked) if streams else asked)
        headers, pretty = meta_headers(reply), self._defaults.pretty
        if reply.gone:
            return json_response(_gone(reply), request, status=410, headers=headers, pretty=pretty)
        if streams:
            return Response(200, b"", EVENT_STREAM, headers | STREAM_HEADERS, self._stream(asked, reply))
        form = _pretty_page if pretty or "pretty" in request.query else _page
        if _is_large(reply, SLICE if form is _page else LARGE):
            return Response(200, b"", JSON, headers, self._document(asked, reply), finite=True)
        return Response(200, await self._rendered(form, reply, asked.values), JSON, headers)

    async def _rendered(self, form: Form, reply: IndexedChanges, values: bool) -> bytes:
        """Readers that wait for the same are given one reply, one after the other: it is rendered once."""
        if rows_in(reply.changes) > FEW_ROWS:
            await self._pacer.turn()
        last = self._last.get((form, values))
        if last is None or last[0] is not reply:
            last = self._last[form, values] = reply, form(reply, values)
        return last[1]

    def _asked(self, request: Request, streams: bool) -> ChangesRequest:
        refuse_namespaces(request)
        query, fields = request.query, read_fields(request, self._defaults)
        if fields["filter"]:
            raise bad_request("changes are selected by kind, key, prefix, service and node, not by filter")
        after, follows = fields["min_query_index"], bool(query.get("index"))
        fields["min_query_index"] = max(after, 1) if follows else 0
        kinds = tuple(query.all("kind"))
        if unknown := [kind for kind in kinds if kind not in KINDS]:
            raise bad_request(f"unknown kind {quote(unknown[0])}: the kinds are {', '.join(KINDS)}")
        key, prefix = (query.get(name).encode("utf-8", "surrogateescape") for name in ("key", "prefix"))
        if "key" in query and not key:
            raise bad_request("key is empty")
        if (key or prefix) and (query.get("service") or query.get("node")):
            raise bad_request("key and prefix select keys, service and node the catalog: no change is both")
        if kinds and (key or prefix) and "kv" not in kinds:
            raise bad_request("key and prefix select changes of the kind kv, which is not asked for")
        if set(kinds) == {"kv"} and (query.get("service") or query.get("node")):
            raise bad_request("service and node select the catalog: no change of the kind kv has them")
        before = _number(query.get("before"), "before") if "before" in query else 0
        if "before" in query and (streams or not before):
            raise bad_request("before is an index above 0, and a stream has none")
        return ChangesRequest(
            follows=follows, after=after, kinds=kinds or None,
            key=key, prefix=prefix, service=query.get("service"), node=query.get("node"),
            limit=limit_of(request, LIMIT_MAX), newest=_is_on(request, "newest"), values=_is_on(request, "values"),
            before=before, **fields,
        )  # fmt: skip

    async def _call(self, asked: ChangesRequest) -> IndexedChanges:
        """Raises ConsulError. What a follower cannot vouch for is asked of the leader: it may only be behind."""
        try:
            reply = await read(self._caller, HISTORY_CHANGES, asked, error_headers=False)
        except UnknownMethod:
            reply = IndexedChanges(gone=NO_JOURNAL, disabled=True)
        if reply.gone and asked.allow_stale:
            return await self._call(replace(asked, allow_stale=False, max_stale_duration=Duration(0)))
        return reply

    async def _rest(self, asked: ChangesRequest, cut: IndexedChanges) -> IndexedChanges:
        """The next part of a commit that deleted more keys than fit into a reply."""
        return await self._call(replace(_behind(asked, cut.index), rest=cut.rest, limit=REST_ROWS))

    async def _resumed(self, asked: ChangesRequest, index: int, mark: bytes) -> IndexedChanges:
        """The changes behind an event: behind commit `index`, or behind its change with this mark."""
        if not mark:
            return await self._call(_behind(asked, index))
        reply = await self._call(replace(_behind(asked, index - 1), allow_stale=False))
        while not reply.gone:
            if reply.index < index:
                raise RPCError(f"the leader has not applied index {index} yet")
            changes = reply.changes or ()
            await self._pacer.turn()
            for at, change in enumerate(changes):
                if change.index == index and _mark(change) == mark:
                    return replace(reply, changes=changes[at + 1 :])
            if reply.index > index or not reply.rest:
                return replace(reply, gone=NO_SUCH_EVENT)
            reply = await self._rest(asked, reply)
        return reply

    async def _document(self, asked: ChangesRequest, reply: IndexedChanges) -> AsyncIterator[bytes]:
        """A large answer. Its parts are fetched as the client takes them; without its end it is no JSON."""
        yield _line(_head(reply))[:-1] + b',"Changes":['
        comma = b""
        while True:
            for batch in batches(reply.changes or ()):
                await self._pacer.turn()
                yield comma + gojson.encode([_shown(change, asked.values) for change in batch]).rstrip()[1:-1]
                comma = b","
            if not reply.rest:
                break
            reply = await self._rest(asked, reply)
            if reply.gone:
                raise RPCError(reply.gone)
        yield b"]}"

    async def _stream(self, asked: ChangesRequest, reply: IndexedChanges) -> AsyncIterator[bytes]:
        """One event for each change, with an ID that resumes behind it."""
        wait = min(asked.max_query_time, HEARTBEAT) if asked.max_query_time > 0 else HEARTBEAT
        asked = replace(asked, follows=True, newest=False, max_query_time=wait)
        while not reply.gone:
            if _is_large(reply, SLICE):
                await self._pacer.turn()
                for piece in _event_pieces(reply, asked.values):
                    yield piece
                    await self._pacer.turn()
            else:
                yield await self._rendered(_events, reply, asked.values)
            try:
                if reply.rest:
                    reply = await self._rest(asked, reply)
                else:
                    reply = await self._call(replace(asked, after=reply.index, min_query_index=reply.index))
            except ConsulError as error:
                yield _failure(error)
                return
        yield b"event: gone\ndata: %s\n\n" % _line(_gone(reply))


def _number(text: str, name: str) -> int:
    try:
        return parse_uint(text)
    except ValueError:
        raise HTTPError(400, f"Invalid {name}") from None


def _is_on(request: Request, name: str) -> bool:
    return name in request.query and request.query.get(name).lower() not in ("false", "0")


def _at_once(asked: ChangesRequest) -> ChangesRequest:
    return replace(asked, min_query_index=0, max_query_time=Duration(0))


def _behind(asked: ChangesRequest, index: int) -> ChangesRequest:
    return replace(_at_once(asked), follows=True, after=index, newest=False)


def _gone(reply: IndexedChanges) -> Ordered:
    return Ordered(Index=0 if reply.disabled else reply.index, Reason=reply.gone)


def _line(shown: Ordered) -> bytes:
    return gojson.encode(shown).rstrip()


def _is_large(reply: IndexedChanges, rows: int) -> bool:
    return bool(reply.rest) or rows_in(reply.changes) > rows


def _head(reply: IndexedChanges) -> Ordered:
    return Ordered(Index=reply.index, Since=Ordered(Index=reply.since_index, Time=reply.since_time), More=reply.more)


def _page(reply: IndexedChanges, values: bool, *, pretty: bool = False) -> bytes:
    shown = Ordered(_head(reply), Changes=[_shown(change, values) for change in reply.changes or ()])
    return gojson.encode(shown, pretty=pretty)


def _pretty_page(reply: IndexedChanges, values: bool) -> bytes:
    return _page(reply, values, pretty=True)


def _events(reply: IndexedChanges, values: bool) -> bytes:
    return b"".join(_event_pieces(reply, values))


def _event_pieces(reply: IndexedChanges, values: bool) -> Iterator[bytes]:
    """The events of a reply, and its index unless the last of them has that as its ID."""
    changes = reply.changes or ()
    following = chain((change.index for change in islice(changes, 1, None)), [reply.index if reply.rest else 0])
    for batch in batches(changes):
        yield b"".join(_event(each, values, ends=next(following) != each.index) for each in batch)
    if not reply.rest and (not changes or changes[-1].index != reply.index):
        yield b"id: %d\n\n" % reply.index


def _event(change: Change, values: bool, *, ends: bool) -> bytes:
    """`ends`: the change is the last of its commit."""
    inside = b"" if ends else b"-" + _mark(change)
    return b"id: %d%s\ndata: %s\n\n" % (change.index, inside, _line(_shown(change, values)))


def _mark(change: Change) -> bytes:
    """What tells a change from the others of its commit, on every server. A count would vary with rights."""
    names = change.key or ascii((change.kind, change.deleted, change.node, change.service_id, change.check_id)).encode()
    return hashlib.blake2s(names, digest_size=MARK_BYTES).hexdigest().encode()


def _position(event_id: str) -> tuple[int, bytes]:
    """The index of an event's ID, and its mark if it has one."""
    number, has_mark, mark = event_id.partition("-")
    index = _number(number, "Last-Event-ID")
    if has_mark and not (index and len(mark) == 2 * MARK_BYTES and mark.isascii()):
        raise HTTPError(400, "Invalid Last-Event-ID")
    return index, mark.encode()


def _failure(error: ConsulError) -> bytes:
    return b"event: failure\ndata: %s\n\n" % _line(Ordered(Reason=str(error)))


@lru_cache(maxsize=1)  # the rows of a commit have one
def _time(time_ns: int) -> str:
    return format_time(instant(time_ns))


def _shown(change: Change, values: bool) -> Ordered:
    operation = "delete" if change.deleted else "set"
    shown = Ordered(Index=change.index, Time=_time(change.time_ns), Kind=change.kind, Op=operation)
    if change.kind == "kv":
        key = change.key.decode("utf-8", "surrogateescape")
        shown.update(Key=key, Flags=change.flags, Session=change.session, HasValue=change.has_value)
        if values and change.has_value:
            shown["Value"] = change.value or b""
        if change.previous_index:
            shown["Previous"] = previous = Ordered(Index=change.previous_index, Flags=change.previous_flags)
            if values:
                previous["Value"] = change.previous_value or b""
        return shown
    shown["Node"] = change.node
    if change.kind != "node":
        shown.update(ServiceID=change.service_id, ServiceName=change.service_name)
    if change.kind == "check":
        shown.update(CheckID=change.check_id, Status=change.status, PreviousStatus=change.previous_status)
    return shown
