"""Helpers for the endpoints: proposing commands, filtering, sorting by distance, and Go-compatible UUID validation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.errors import ConsulError, RaftError, RPCError, as_rpc_error
from pyconsul_agent.fsm.proposed import ProposedRequests
from pyconsul_agent.query.near import CoordinateSet, sort_near
from pyconsul_agent.server.acl.view import filtered_store
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.keys import node_prefix
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import QuerySource
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.wire.msgpack import encode
lazy from pyconsul_agent.query.bexpr.expression import compile_filter


async def propose(
    proposer: Proposer, kind: int, request: Any, *, prefix: str = "", proposed_requests: ProposedRequests | None = None
) -> Any:
    """Commit `request` as command `kind`, and return the result. Every failure becomes an RPCError with `prefix`.

    With `proposed_requests`, this server's state machine applies the request itself, and does not decode the command.
    """
    body = encode(request)
    if proposed_requests is not None:
        proposed_requests.remember(body, request)
    try:
        result = await proposer.apply(kind, body)
    except RaftError as error:
        raise as_rpc_error(error, prefix) from error
    if isinstance(result, ConsulError):
        raise as_rpc_error(result, prefix) from result
    return result


def filter_rows[RowT](text: str, row_type: type, rows: Sequence[RowT]) -> Steps[tuple[RowT, ...] | None]:
    """Return the rows that match the filter. With no filter, return all rows, or None if empty. Raises RPCError."""
    if not text:
        return tuple(rows) or None
    check_filter(text, row_type)
    try:
        return tuple((yield from compile_filter(text, row_type).select_in_steps(rows)))
    except ValueError as error:
        raise RPCError(str(error)) from error


def check_filter(text: str, row_type: type) -> None:
    """Raise RPCError unless `text` is empty or a valid filter for rows of type `row_type`."""
    try:
        if text:
            compile_filter(text, row_type)
    except ValueError as error:
        raise RPCError(f"Failed to create boolean expression evaluator: {error}") from error


class DistanceSorter:
    """Sorts rows by distance from the node that a request names as its source."""

    def __init__(self, store: Store, datacenter: str) -> None:
        self._store = store
        self._datacenter = datacenter

    def sort[RowT](
        self, source: QuerySource, rows: list[RowT], node_of: Callable[[RowT], str], rights: Authorizer
    ) -> list[RowT]:
        """Sort by distance from `source.node`, unless that node is unset, unknown, hidden or in another datacenter."""
        if not source.node or source.datacenter not in ("", self._datacenter):
            return rows
        if rows and _is_imported(rows[0]):  # a local node of the same name says nothing about its distance
            return rows
        origin = _coordinates(filtered_store(self._store, rights), source.node)
        return sort_near(rows, origin, node_of, partial(_coordinates, self._store))


def _is_imported(row: Any) -> bool:
    return bool(getattr(row.node if isinstance(row, CheckServiceNode) else row, "peer_name", ""))


def _coordinates(store: Store, node: str) -> CoordinateSet:
    """Return a node's coordinates by segment."""
    rows = store.tables.coordinates.scan(node_prefix(node))
    return {row.segment: row.coord for row in rows if row.coord is not None}


def node_id_problem(text: str) -> str | None:
    """Return the error that Go's parser reports for an invalid UUID, or None if it is valid."""
    if len(text.encode("utf-8", "surrogateescape")) != 36:
        return "uuid string is wrong length"
    if any(text[position] != "-" for position in (8, 13, 18, 23)):
        return "uuid is improperly formatted"
    digits = text[0:8] + text[9:13] + text[14:18] + text[19:23] + text[24:36]
    for character in digits:
        if character not in "0123456789abcdefABCDEF":
            return f"encoding/hex: invalid byte: U+{ord(character):04X} '{character}'"
    return None
