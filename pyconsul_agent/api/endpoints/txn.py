"""Transactions, which apply operations on keys, nodes, services and checks atomically."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Self

from pyconsul_agent.api.calls import (
    Call,
    Options,
    encode_value,
    omit_empty,
    validate_index,
    validate_unsigned,
    write_call,
)
from pyconsul_agent.api.endpoints.health import HealthCheck, Node, ServiceInfo
from pyconsul_agent.api.endpoints.kv_calls import TXN, Entry
from pyconsul_agent.api.errors import PermissionDenied, TransactionFailed
from pyconsul_agent.api.rows import Document, frozen, list_parser, parser_for
from pyconsul_agent.error_codes import ErrorCode, find_cause

_RESULT_TYPES: dict[str, type] = {"KV": Entry, "Node": Node, "Service": ServiceInfo, "Check": HealthCheck}


@dataclass(frozen=True, slots=True)
class Txn:
    """An operation in a transaction, as in `consul.txn([Txn.check("a", index=7), Txn.put("b", "1")])`.

    For operations that have no class method, pass Consul's own field names: `Txn({"Node": {"Verb": "set", ...}})`.
    """

    operation: Document

    def __post_init__(self) -> None:
        object.__setattr__(self, "operation", frozen(self.operation))

    @classmethod
    def get(cls, key: str) -> Self:
        """Read a key, failing the transaction if it does not exist.

        If the token may not read the key, it is omitted from the result.
        """
        return cls._kv_operation("get", key)

    @classmethod
    def entries(cls, prefix: str) -> Self:
        """Read every key that begins with `prefix`."""
        return cls._kv_operation("get-tree", prefix)

    @classmethod
    def put(cls, key: str, value: str | bytes, *, cas: int | None = None, flags: int = 0) -> Self:
        """Set a key. With `cas`, fail the transaction unless the key's index equals `cas` (0 for a missing key)."""
        return cls._kv_operation("set" if cas is None else "cas", key, value, Index=validate_index(cas), flags=flags)

    @classmethod
    def delete(cls, key: str, *, cas: int | None = None) -> Self:
        """Remove a key."""
        return cls._kv_operation("delete" if cas is None else "delete-cas", key, Index=validate_index(cas))

    @classmethod
    def clear(cls, prefix: str) -> Self:
        """Remove every key that begins with `prefix`."""
        return cls._kv_operation("delete-tree", prefix)

    @classmethod
    def check(cls, key: str, *, index: int) -> Self:
        """Fail the transaction unless the key's index equals `index`. Use 0 to require that the key does not exist."""
        index = validate_unsigned("index", index)
        return cls._kv_operation("check-not-exists" if index == 0 else "check-index", key, Index=index)

    @classmethod
    def check_session(cls, key: str, session: str) -> Self:
        """Fail the transaction unless the session has locked the key. Use this to write only while holding a lock."""
        if not session:  # with an empty session, the check would pass for an unlocked key
            raise ValueError("the session ID must not be empty")
        return cls._kv_operation("check-session", key, Session=session)

    @classmethod
    def acquire(cls, key: str, session: str, value: str | bytes = b"", *, flags: int = 0) -> Self:
        """Set a key and lock it for a session."""
        return cls._kv_operation("lock", key, value, Session=session, flags=flags)

    @classmethod
    def release(cls, key: str, session: str, value: str | bytes = b"", *, flags: int = 0) -> Self:
        """Set a key and unlock it."""
        return cls._kv_operation("unlock", key, value, Session=session, flags=flags)

    @classmethod
    def _kv_operation(cls, verb: str, key: str, value: str | bytes = b"", *, flags: int = 0, **fields: Any) -> Self:
        if not isinstance(key, str):  # null would be treated as a prefix that matches every key
            raise TypeError(f"a key must be a str, not {type(key).__name__}")
        payload = omit_empty(
            Value=base64.b64encode(encode_value(value)).decode(), Flags=validate_unsigned("flags", flags or 0), **fields
        )
        return cls({"KV": {"Verb": verb, "Key": key, **payload}})


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The results of a transaction, in operation order. Entries for written or checked keys do not include values."""

    entries: tuple[Entry, ...]
    nodes: tuple[Node, ...]
    services: tuple[ServiceInfo, ...]
    checks: tuple[HealthCheck, ...]


def transaction(operations: Iterable[Txn], options: Options) -> Call[TxnResult]:
    """Build a call that applies the operations as one transaction."""
    steps = [operations] if isinstance(operations, Txn) else list(operations)
    if not all(isinstance(step, Txn) for step in steps):
        raise TypeError("a transaction must be a list of Txn, such as [Txn.put(key, value)]")
    call = write_call("PUT", TXN, _parse_result, options, [step.operation for step in steps])
    call.accepted = (HTTPStatus.CONFLICT,)
    call.is_raw = True
    return call


@dataclass(frozen=True, slots=True)
class _Failure:
    op_index: int
    what: str


def _parse_result(body: bytes) -> TxnResult:
    response = json.loads(body)
    if failures := list_parser(_Failure)(response.get("Errors")):
        text = "; ".join(f"operation {failure.op_index}: {failure.what}" for failure in failures)
        is_denied = any(find_cause(failure.what, ErrorCode.PERMISSION_DENIED) for failure in failures)
        error_class = _Denied if is_denied else TransactionFailed
        error = error_class(text, HTTPStatus.CONFLICT.value)
        error.method = "PUT"
        error.target = TXN
        error.body = body
        error.failures = tuple((failure.op_index, failure.what) for failure in failures)
        raise error
    rows = response.get("Results") or ()
    result_lists: list[Any] = [
        tuple(parser_for(kind)(row[name]) for row in rows if row.get(name)) for name, kind in _RESULT_TYPES.items()
    ]
    return TxnResult(*result_lists)


class _Denied(TransactionFailed, PermissionDenied):
    """Raised when the token does not permit one of a transaction's operations."""
