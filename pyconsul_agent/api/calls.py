"""`Call`, an API call as a value: the HTTP request, and how its answer is read. No I/O."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Generic, SupportsIndex, TypedDict, TypeVar
from urllib.parse import quote, urlencode

from pyconsul_agent.api.connection import checked_token
from pyconsul_agent.api.durations import Duration, duration_text, seconds_of
from pyconsul_agent.api.errors import APIError, BadName, NotFound, refusal
from pyconsul_agent.api.peer_reads import peer_reader
from pyconsul_agent.api.transport import NOT_FOUND, Reply

T = TypeVar("T", covariant=True)
Query = Mapping[str, str | int | bool | Sequence[str] | None]
"""None, False and empty values are left out; True is a flag."""
MALFORMED = (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError)
MISSING = (NOT_FOUND,)
LOCAL = ("/v1/agent/", "/v1/event/list")
WITHOUT_DC = (
    "/v1/catalog/datacenters",
    "/v1/coordinate/datacenters",
    "/v1/operator/keyring",
    "/v1/operator/usage",
    "/v1/operator/raft/transfer-leader",
)
"""HashiCorp's Consul ignores `dc` here."""
_OTHER_WORDS = {"datacenter": "dc", "wait": "timeout"}


class Options(TypedDict, total=False):
    """The options of every call."""

    dc: str
    """The datacenter; by default the agent's own."""
    timeout: Duration | None
    """How long to wait for the answer, and in a watch for each value."""
    token: str | None
    """The ACL token of this call, instead of the client's."""


class ReadOptions(Options, total=False):
    """The options of every read."""

    stale: bool
    """Any server may answer, also without a leader."""
    consistent: bool
    """The leader first makes sure that it still leads."""
    filter: str
    """An expression that selects rows. Refused for reads that Consul does not filter."""
    peer: str
    """Read what was imported from this cluster peer. Refused except for health and the catalog."""


@dataclass(slots=True)
class Call(Generic[T]):
    """One request. `read` is given the decoded JSON, None for an `accepted` 404, or with `is_raw` the body."""

    method: str
    path: str
    read: Callable[[Any], T]
    query: Query
    body: bytes = b""
    timeout_s: float | None = None
    accepted: Collection[int] = ()
    """Statuses other than 2xx that are answers."""
    is_raw: bool = False
    is_blocking: bool = True
    """False where an answer has an index, but Consul does not wait for a higher one."""
    is_acl_lookup: bool = False
    """True where Consul says "ACL not found" both of the thing that is read and of the request's token."""
    essence: Callable[[Any], object] | None = None
    """The part of a result whose change is news to a watch; by default all of it."""
    token: str | None = field(default=None, repr=False)
    """None for the client's."""

    def target(self, **more: str | int) -> str:
        """Path and query for the request line."""
        return target_of(self.path, {**self.query, **more})

    def with_query(self, more: Query) -> Call[T]:
        """The same call with further parameters."""
        return replace(self, query={**self.query, **more})

    def with_body(self, document: Any) -> Call[T]:
        """The same call with a user's JSON as its body, unchecked and with the fields that we do not know."""
        return replace(self, body=json.dumps(document).encode())

    def result(self, reply: Reply) -> T:
        """What the answer says. Raises APIError."""
        if not (200 <= reply.status < 300 or reply.status in self.accepted):
            refused = refusal(self.method, self.target(), reply.status, reply.body)
            if isinstance(refused, NotFound) and NOT_FOUND in self.accepted and self.is_raw:
                return self.read(b"")  # a removal of what is not there, which older Consuls answer with 500
            raise refused
        if reply.status >= 400 and reply.status != NOT_FOUND and not reply.body.lstrip().startswith((b"{", b"[")):
            raise refusal(self.method, self.target(), reply.status, reply.body)  # the status has its usual meaning
        if self._is_foreign(reply):
            raise refusal(self.method, self.target(), reply.status, reply.body)
        try:
            return self.read(reply.body if self.is_raw else None if reply.status == NOT_FOUND else reply.json())
        except UnicodeDecodeError:  # a value that was asked for as text
            raise
        except MALFORMED as error:
            raise APIError(f"{self.method} {self.path}: unusable response: {error}", reply.status) from None

    def _is_foreign(self, reply: Reply) -> bool:
        """Whether the answer is that of no such route or of no Consul, and would pass for "absent" or "done"."""
        if reply.status != NOT_FOUND:
            return self.is_raw and reply.body[:100].lstrip().startswith(b"<")
        if self.path.startswith("/v1/kv/") and not reply.index:  # for a missing key Consul sends no text
            return bool(reply.body.strip())
        return reply.body.lstrip().startswith((b"<", b"404 page", b"Invalid URL path"))


def reading(
    path: str,
    read: Callable[[Any], T],
    options: ReadOptions,
    query: Query | None = None,
    *,
    filters: bool = False,
    accepted: Collection[int] = (),
    is_raw: bool = False,
) -> Call[T]:
    """A GET. `filters` says that Consul applies a filter here; elsewhere it would ignore one."""
    if not options:
        return Call("GET", path, read, query or {}, accepted=accepted, is_raw=is_raw)
    if options.get("stale") and options.get("consistent"):
        raise ValueError("a read can be stale or consistent, but not both")
    if options.get("filter") and not filters:
        raise ValueError(f"Consul does not support filter on {path}")
    if options.get("peer"):
        read = peer_reader(path, options["peer"], read)
    shared, timeout_s, token = _shared(path, options, ReadOptions.__optional_keys__)
    return Call("GET", path, read, {**(query or {}), **shared}, b"", timeout_s, accepted, is_raw, token=token)


def writing(
    method: str, path: str, read: Callable[[Any], T], options: Options, body: Any = None, query: Query | None = None
) -> Call[T]:
    """A write that is answered with JSON. `body` is bytes, or a document."""
    shared, timeout_s, token = _shared(path, options, Options.__optional_keys__)
    return Call(method, path, read, {**(query or {}), **shared}, body_of(body), timeout_s, token=token)


def command(method: str, path: str, options: Options, body: Any = None, query: Query | None = None) -> Call[None]:
    """A write whose answer says nothing but that it is done."""
    call = writing(method, path, lambda _: None, options, body, query)
    call.is_raw = True
    return call


def _shared(path: str, options: Mapping[str, Any], known: Collection[str]) -> tuple[Query, float | None, str | None]:
    """The query, the time-out and the token."""
    check_names(options, known)
    if options.get("dc") and path.startswith(LOCAL) and not path.startswith("/v1/agent/connect/ca/leaf/"):
        raise ValueError(f"{path} is served by the agent itself, and cannot be sent to another datacenter")
    if options.get("dc") and path in WITHOUT_DC:
        raise ValueError(f"Consul does not support dc on {path}")
    query = dict(options)
    timeout, token = query.pop("timeout", None), query.pop("token", None)
    return query, None if timeout is None else seconds_of(timeout), checked_token(token)


def common(options: Options) -> Options:
    """What every call takes, out of options that have more."""
    return {"dc": options.get("dc", ""), "timeout": options.get("timeout"), "token": options.get("token")}


def check_names(options: Mapping[str, Any], known: Collection[str]) -> None:
    """Raises TypeError for a keyword that is not known, as Python does for a function's own."""
    for name in options:
        if name not in known:
            from difflib import get_close_matches

            words = [*known, *(word for word, meant in _OTHER_WORDS.items() if meant in known)]
            hint = "".join(f". Did you mean {_OTHER_WORDS.get(w, w)!r}?" for w in get_close_matches(name, words, 1))
            raise TypeError(f"unexpected keyword argument {name!r}{hint}")


def target_of(path: str, query: Query | None) -> str:
    """Path and query for a request line."""
    pairs = {
        name: "true" if value is True else value
        for name, value in (query or {}).items()
        if value is not None and value is not False and value != ""
    }
    text = urlencode(pairs, doseq=True) if pairs else ""
    return f"{path}?{text}" if text else path


def body_of(document: Any) -> bytes:
    """A request's body: bytes as they are, None as none, else JSON. Raises TypeError."""
    if document is None or isinstance(document, bytes):
        return document or b""
    return json.dumps(document, default=_plain, allow_nan=False).encode()


def _plain(value: object) -> Any:
    if isinstance(value, timedelta):
        return duration_text(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    raise TypeError(f"{type(value).__name__} cannot be sent as JSON")


def given(**fields: Any) -> dict[str, Any]:
    """The fields that are not empty: older Consuls refuse names that they do not know."""
    return {name: value for name, value in fields.items() if value}


class Unchecked(str):
    """A name that `escaped` does not judge, for a caller that wants the agent's own refusal."""

    __slots__ = ()


def escaped(name: str) -> str:
    """A name as one part of a path, slashes included. Raises ValueError for one that would not arrive as written."""
    if isinstance(name, Unchecked):
        return quote(name, safe="")
    if not isinstance(name, str):
        raise TypeError(f"a name must be a str, not {type(name).__name__}")
    if not name:
        raise ValueError("a name is missing")
    if "." in name and not {".", ".."}.isdisjoint(name.split("/")):
        raise BadName(f"Consul does not accept a name with . or .. between slashes: {name!r}")
    return quote(name, safe="")


def encoded(value: str | bytes) -> bytes:
    """The value of a key. Raises TypeError."""
    if not isinstance(value, str | bytes):
        raise TypeError(f"a value must be str or bytes, not {type(value).__name__}")
    return value.encode() if isinstance(value, str) else value


def listed(what: str, names: Sequence[str]) -> list[str]:
    """Raises TypeError for one string, which would be an item for each letter."""
    if isinstance(names, str):
        raise TypeError(f"{what} must be a list: [{names!r}]")
    return list(names)


def checked_index(cas: int | None) -> int | None:
    """Raises TypeError also for what would be left out of the query, which makes a write unconditional."""
    return None if cas is None else unsigned("cas", cas)


def unsigned(name: str, number: int | str) -> int:
    """An index or flags, also as the digits of a header. Raises TypeError and ValueError."""
    if isinstance(number, str) and number.isdecimal():
        number = int(number)
    if isinstance(number, bool) or not isinstance(number, SupportsIndex):
        raise TypeError(
            f"{name} must be {'an int' if name == 'flags' else 'an index such as `entry.index`'}: {number!r}"
        )
    if not 0 <= number < 2**64:
        raise ValueError(f"{name} must be between 0 and 2**64 - 1: {number}")
    return int(number)
