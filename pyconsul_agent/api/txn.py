"""Transactions: operations on keys, nodes, services and checks that are applied all or not at all."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Self

from pyconsul_agent.api.calls import Call, Options, checked_index, encoded, given, unsigned, writing
from pyconsul_agent.api.errors import PermissionDenied, TransactionFailed
from pyconsul_agent.api.health import HealthCheck, Node, ServiceInfo
from pyconsul_agent.api.kv_calls import TXN, Entry
from pyconsul_agent.api.rows import Document, frozen, many, one

_RESULTS: dict[str, type] = {"KV": Entry, "Node": Node, "Service": ServiceInfo, "Check": HealthCheck}


@dataclass(frozen=True, slots=True)
class Txn:
    """One operation: `consul.txn([Txn.check("a", index=7), Txn.put("b", "1")])`.

    `Txn({"Node": {"Verb": "set", ...}})` is any other, with Consul's own names.
    """

    operation: Document

    def __post_init__(self) -> None:
        object.__setattr__(self, "operation", frozen(self.operation))

    @classmethod
    def get(cls, key: str) -> Self:
        """Read a key; fails when there is none. One that the token may not read is left out of the result."""
        return cls._kv("get", key)

    @classmethod
    def entries(cls, prefix: str) -> Self:
        """Read every key that begins with `prefix`."""
        return cls._kv("get-tree", prefix)

    @classmethod
    def put(cls, key: str, value: str | bytes, *, cas: int | None = None, flags: int = 0) -> Self:
        """Set a key; with `cas` it fails unless that is the key's index (0: there is no such key)."""
        return cls._kv("set" if cas is None else "cas", key, value, Index=checked_index(cas), flags=flags)

    @classmethod
    def delete(cls, key: str, *, cas: int | None = None) -> Self:
        """Remove a key."""
        return cls._kv("delete" if cas is None else "delete-cas", key, Index=checked_index(cas))

    @classmethod
    def clear(cls, prefix: str) -> Self:
        """Remove every key that begins with `prefix`."""
        return cls._kv("delete-tree", prefix)

    @classmethod
    def check(cls, key: str, *, index: int) -> Self:
        """Fails unless that is the key's index (0: there is no such key)."""
        index = unsigned("index", index)
        return cls._kv("check-not-exists" if index == 0 else "check-index", key, Index=index)

    @classmethod
    def check_session(cls, key: str, session: str) -> Self:
        """Fails unless the session holds the key: a write that only a lock's holder can make."""
        if not session:  # Consul would find that nobody holds it, as asked
            raise ValueError("a session is missing")
        return cls._kv("check-session", key, Session=session)

    @classmethod
    def acquire(cls, key: str, session: str, value: str | bytes = b"", *, flags: int = 0) -> Self:
        """Set a key and lock it for a session."""
        return cls._kv("lock", key, value, Session=session, flags=flags)

    @classmethod
    def release(cls, key: str, session: str, value: str | bytes = b"", *, flags: int = 0) -> Self:
        """Set a key and unlock it."""
        return cls._kv("unlock", key, value, Session=session, flags=flags)

    @classmethod
    def _kv(cls, verb: str, key: str, value: str | bytes = b"", *, flags: int = 0, **fields: Any) -> Self:
        if not isinstance(key, str):  # as null it would be the prefix of every key
            raise TypeError(f"a key must be a str, not {type(key).__name__}")
        stored = given(Value=base64.b64encode(encoded(value)).decode(), Flags=unsigned("flags", flags or 0), **fields)
        return cls({"KV": {"Verb": verb, "Key": key, **stored}})


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The results of the operations, in order. Keys that were written or checked come without their values."""

    entries: tuple[Entry, ...]
    nodes: tuple[Node, ...]
    services: tuple[ServiceInfo, ...]
    checks: tuple[HealthCheck, ...]


def transaction(operations: Iterable[Txn], options: Options) -> Call[TxnResult]:
    """The call that applies them."""
    steps = [operations] if isinstance(operations, Txn) else list(operations)
    if not all(isinstance(step, Txn) for step in steps):
        raise TypeError("a transaction must be a list of Txn, such as [Txn.put(key, value)]")
    call = writing("PUT", TXN, _result, options, [step.operation for step in steps])
    call.accepted, call.is_raw = (HTTPStatus.CONFLICT,), True
    return call


@dataclass(frozen=True, slots=True)
class _Failure:
    op_index: int
    what: str


def _result(body: bytes) -> TxnResult:
    answer = json.loads(body)
    if failures := many(_Failure)(answer.get("Errors")):
        text = "; ".join(f"operation {failure.op_index}: {failure.what}" for failure in failures)
        error = (_Denied if "Permission denied" in text else TransactionFailed)(text, HTTPStatus.CONFLICT.value)
        error.method, error.target, error.body = "PUT", TXN, body
        error.failures = tuple((failure.op_index, failure.what) for failure in failures)
        raise error
    rows = answer.get("Results") or ()
    found: list[Any] = [tuple(one(kind)(row[name]) for row in rows if row.get(name)) for name, kind in _RESULTS.items()]
    return TxnResult(*found)


class _Denied(TransactionFailed, PermissionDenied):
    """A transaction with an operation that the token does not allow."""
