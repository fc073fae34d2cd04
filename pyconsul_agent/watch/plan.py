"""A watch plan: the HTTP query to make, whether its response has changed, and when to retry after an error.

This module uses no clock or sockets. A driver calls `request()`, passes the outcome to `handle_response()` or
`handle_failure()`, and acts on the result. `consul watch` drives it with blocking calls, and an agent with its event
loop. Both pass the same bytes to handlers (`watch/handler.py`).
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.primitives.record import MutableRecord, Record, field
from pyconsul_agent.watch import shapes
from pyconsul_agent.wire.go import gojson

TYPES = ("key", "keyprefix", "services", "nodes", "service", "checks", "event")
MESH_TYPES = ("connect_roots", "connect_leaf", "agent_service")
"""The Consul watch types that are rejected in the configuration and on the command line."""
RETRY_S = 5.0
RETRY_S_MAX = 180.0


class InvalidWatchError(Exception):
    """A watch definition is invalid. The message is Consul's."""


class Request(Record):
    """A GET request to the HTTP API. `query` values may be lists, and `token` is sent as a header."""

    path: str
    query: Mapping[str, str | Sequence[str]]
    token: str = field(default="", repr=False)


class WatchUpdate(Record):
    """The input for a handler: the decoded value, with its key order preserved, and the index."""

    value: Any
    index: int

    def compact(self) -> bytes:
        """Return compact JSON with a trailing newline, for a handler."""
        return gojson.dump(self.value) + b"\n"

    def pretty(self) -> str:
        """Return indented JSON, for people to read."""
        return gojson.indent(gojson.dump(self.value)).decode("utf-8", "surrogateescape").rstrip("\n")


class Failure(Record):
    """A failed request: the message to log, and how long to wait before retrying."""

    text: str
    retry_s: float


class Plan(MutableRecord):
    """The state of a running watch. `parameters` are those of the definition, without its handler."""

    kind: str
    path: str
    parameters: Mapping[str, str | Sequence[str]]
    token: str = field(default="", repr=False)
    _index: int = 0
    _last_value: Any = field(default=None)
    _has_result: bool = False
    _failures: int = 0
    _last_event_index: int = 0

    def request(self) -> Request:
        """Return the next request. The first one returns immediately, and later ones block until a change."""
        query = dict(self.parameters)
        if self._index:
            query["index"] = str(self._index)
        return Request(self.path, query, self.token)

    def handle_response(self, status: int, index: int, body: bytes) -> WatchUpdate | Failure | None:
        """Interpret a response as a change for the handler, a failure, or None. `index` is its X-Consul-Index."""
        is_missing = status == 404 and self.kind in ("key", "keyprefix")
        if status != 200 and not is_missing:
            text = body.decode("utf-8", "replace")
            return self.handle_failure(f"Unexpected response code: {status} ({text.rstrip(chr(10)) or text})")
        try:
            value = None if is_missing else shapes.RESHAPERS[self.kind](json.loads(body))
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
            return self.handle_failure(f"invalid response: {error}")
        return self._result_if_changed(index, value)

    def handle_failure(self, text: str) -> Failure:
        """Record a failed request. The wait grows with the square of the number of consecutive failures."""
        self._failures += 1
        self._index = 0
        return Failure(text, min(RETRY_S * self._failures**2, RETRY_S_MAX))

    def _result_if_changed(self, index: int, value: Any) -> WatchUpdate | None:
        self._failures = 0
        is_first = not self._has_result
        previous_value = self._last_value
        last_index = self._index
        # A prefix is back at its old index when a deletion's tombstone is gone, so only its rows show that change.
        if not is_first and index == last_index and self.kind != "keyprefix":
            return None
        if self.kind == "event":
            # An event index is not a counter but is derived from the last event's ID, so it stays valid after a
            # failure.
            value = list(_events_after(value, self._last_event_index))
            self._last_event_index = index
            self._index = index
            if not is_first and not value:
                return None
        else:
            # If the index went backwards, the history has changed: start over.
            self._index = 0 if index < last_index else index
            if not is_first and value == previous_value:
                return None
        self._has_result = True
        self._last_value = value
        return WatchUpdate(value, index)


def _events_after(events: Sequence[Mapping[str, Any]], index: int) -> Sequence[Mapping[str, Any]]:
    """Return the events after the one whose index was seen last."""
    for position, event in enumerate(events):
        if index and _event_index(str(event["ID"])) == index:
            return events[position + 1 :]
    return events


def _event_index(identity: str) -> int:
    """Return the index of a list that ends with this event: the XOR of the two halves of its ID."""
    digits = identity.replace("-", "")
    try:
        return int(digits[:16], 16) ^ int(digits[16:32], 16)
    except ValueError:
        return 0


# --- from parameters -----------------------------------------------------------------------------------------------


class _ParameterReader:
    """Consumes a definition's values by type. Any keys left at the end are unknown."""

    def __init__(self, definition: Mapping[str, Any]) -> None:
        self.left = {str(key).lower(): value for key, value in definition.items()}

    def text(self, name: str) -> str:
        value = self.left.pop(name, "")
        if not isinstance(value, str):
            raise InvalidWatchError(f"Expecting {name} to be a string")
        return value

    def flag(self, name: str) -> bool:
        value = self.left.pop(name, False)
        if not isinstance(value, bool):
            raise InvalidWatchError(f"Expecting {name} to be a boolean")
        return value

    def texts(self, name: str) -> list[str]:
        value = self.left.pop(name, [])
        if isinstance(value, str):
            return [value]
        if not isinstance(value, list):
            raise InvalidWatchError(f"Expecting {name} to be a string or []string")
        for position, event_id in enumerate(value):
            if not isinstance(event_id, str):
                raise InvalidWatchError(f"Index {position} of {name} expected to be string")
        return value


def parse(definition: Mapping[str, Any], *, exempt: Sequence[str] = ()) -> Plan:
    """Parse a definition into a plan, leaving the keys in `exempt` to the handler's parser.

    Raises InvalidWatchError.
    """
    params = _ParameterReader({key: value for key, value in definition.items() if key.lower() not in exempt})
    datacenter = params.text("datacenter")
    token = params.text("token")
    kind = params.text("type")
    params.left.pop("handler_type", None)
    if not kind:
        raise InvalidWatchError("Watch type must be specified")
    if kind in MESH_TYPES:
        raise InvalidWatchError(f"Type {kind} is not supported in the CLI tool")
    if kind not in TYPES:
        raise InvalidWatchError(f"Unsupported watch type: {kind}")
    query: dict[str, str | Sequence[str]] = {"dc": datacenter} if datacenter else {}
    # The stale setting means nothing for events, which every agent keeps itself.
    if kind != "event" and params.flag("stale"):
        query["stale"] = ""
    path = _PATH_BUILDERS[kind](params, query)
    if params.left:
        raise InvalidWatchError(f"Invalid parameters: [{' '.join(sorted(params.left))}]")
    return Plan(kind, path, query, token)


Query = dict[str, str | Sequence[str]]


def _key_path(params: _ParameterReader, query: Query) -> str:
    key = params.text("key")
    if not key:
        raise InvalidWatchError("Must specify a single key to watch")
    return f"/v1/kv/{key.removeprefix('/')}"


def _keyprefix_path(params: _ParameterReader, query: Query) -> str:
    prefix = params.text("prefix")
    if not prefix:
        raise InvalidWatchError("Must specify a single prefix to watch")
    query["recurse"] = ""
    return f"/v1/kv/{prefix.removeprefix('/')}"


def _services_path(params: _ParameterReader, query: Query) -> str:
    _add_filter(params, query)
    return "/v1/catalog/services"


def _nodes_path(params: _ParameterReader, query: Query) -> str:
    _add_filter(params, query)
    return "/v1/catalog/nodes"


def _service_path(params: _ParameterReader, query: Query) -> str:
    service = params.text("service")
    if not service:
        raise InvalidWatchError("Must specify a single service to watch")
    if tags := params.texts("tag"):
        query["tag"] = tags
    if params.flag("passingonly"):
        query["passing"] = "1"
    _add_filter(params, query)
    return f"/v1/health/service/{service}"


def _checks_path(params: _ParameterReader, query: Query) -> str:
    service = params.text("service")
    state = params.text("state")
    if service and state:
        raise InvalidWatchError("Cannot specify service and state")
    _add_filter(params, query)
    return f"/v1/health/checks/{service}" if service else f"/v1/health/state/{state or 'any'}"


def _event_path(params: _ParameterReader, query: Query) -> str:
    if name := params.text("name"):
        query["name"] = name
    return "/v1/event/list"


def _add_filter(params: _ParameterReader, query: Query) -> None:
    if expression := params.text("filter"):
        query["filter"] = expression


_PATH_BUILDERS = {
    "key": _key_path,
    "keyprefix": _keyprefix_path,
    "services": _services_path,
    "nodes": _nodes_path,
    "service": _service_path,
    "checks": _checks_path,
    "event": _event_path,
}
