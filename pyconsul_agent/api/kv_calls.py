"""`Entry`, and the calls on keys and trees that `kv.KV`, locks and commands share. It loads quickly, for `kv get`."""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    ReadOptions,
    body_of,
    checked_index,
    command,
    encoded,
    escaped,
    reading,
    unsigned,
    writing,
)
from pyconsul_agent.api.durations import Duration, duration_text
from pyconsul_agent.api.errors import refusal
from pyconsul_agent.api.rows import first, go, many, one

KV_PATH = "/v1/kv/"
EXPIRY_PATH = "/v1/kv-expiry/"
TXN = "/v1/txn"


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value and metadata. `index` is what `put(..., cas=)` takes."""

    key: str
    value: bytes
    index: int = field(metadata=go("ModifyIndex"))
    flags: int = 0
    session: str = ""

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not valid UTF-8."""
        return self.value.decode()


@dataclass(frozen=True, slots=True)
class Expiry:
    """When a key expires. `remaining` and `expires_at` are estimates: the key may last longer."""

    key: str
    expire_after: timedelta
    remaining: timedelta
    expires_at: datetime


def read_key(key: str, options: ReadOptions) -> Call[Entry | None]:
    """The read of one key."""
    return reading(KV_PATH + escaped(key), first(Entry), options, accepted=MISSING)


def read_tree(prefix: str, options: ReadOptions) -> Call[list[Entry]]:
    """The read of all keys below a prefix."""
    return reading(_tree(prefix or ""), many(Entry), options, {"recurse": True}, accepted=MISSING)


def read_names(prefix: str, separator: str, options: ReadOptions) -> Call[list[str]]:
    """The read of the names below a prefix."""
    return reading(_tree(prefix), many(str), options, {"keys": True, "separator": separator}, accepted=MISSING)


def write_key(key: str, value: str | bytes, flags: int, options: Options, **condition: str | int | None) -> Call[bool]:
    """The write of one key, with at most one of `cas`, `acquire` and `release`."""
    query = {"flags": unsigned("flags", flags or 0) or None, **condition}
    return writing("PUT", KV_PATH + escaped(key), one(bool), options, encoded(value), query)


def expiring(write: Call[bool], after: Duration | None) -> Call[bool]:
    """Return a write of `write_key` that expires. It uses a route which agents that cannot expire keys do not have."""
    if after is None:
        return write
    path = EXPIRY_PATH + write.path.removeprefix(KV_PATH)
    return replace(write, path=path, query={**write.query, "expire-after": duration_text(after)})


def read_expiry(key: str, options: ReadOptions) -> Call[Expiry | None]:
    """Return the read of one key's expiry."""
    return reading(EXPIRY_PATH + escaped(key), first(Expiry), options)


def delete_key(key: str, cas: int | None, options: Options) -> Call[bool]:
    """The removal of one key."""
    return writing("DELETE", KV_PATH + escaped(key), one(bool), options, query={"cas": checked_index(cas)})


def delete_tree(prefix: str, options: Options) -> Call[None]:
    """The removal of all keys below a prefix."""
    return command("DELETE", _tree(prefix), options, query={"recurse": True})


def _tree(prefix: str) -> str:
    return KV_PATH if prefix == "" else KV_PATH + escaped(prefix)


def fits_a_path(key: str) -> bool:
    """Whether `/v1/kv/` reaches it. Only transactions reach a key with `//`, or with `.` or `..` between slashes."""
    return not isinstance(key, str) or not ("//" in f"/{key}" or {".", ".."} & set(key.split("/")))


def read_any_key(key: str, options: ReadOptions) -> Call[Entry | None]:
    """The read of one key, in a transaction if no path reaches it."""
    if fits_a_path(key):
        return read_key(key, options)
    call = reading(TXN, _found, options, accepted=(HTTPStatus.CONFLICT,))
    return replace(call, method="PUT", body=body_of([{"KV": {"Verb": "get", "Key": key}}]))


def _found(answer: Any) -> Entry | None:
    """The result of a transaction that gets one key, which fails if there is none."""
    _raise_unless(answer, "doesn't exist")
    return first(Entry)([result["KV"] for result in answer["Results"] or ()])


def write_any_key(key: str, value: bytes, flags: int, options: Options) -> Call[object]:
    """The write of one key, in a transaction if no path reaches it."""
    if fits_a_path(key):
        return write_key(key, value, flags, options)
    step = {"Verb": "set", "Key": key, "Flags": flags, "Value": b64encode(value).decode()}
    return command("PUT", TXN, options, [{"KV": step}])


def replace_any_key(key: str, cas: int, value: bytes | None, flags: int, options: Options) -> Call[bool]:
    """Set a key, or without `value` remove it, if its index is `cas`."""
    if fits_a_path(key):
        return delete_key(key, cas, options) if value is None else write_key(key, value, flags, options, cas=cas)
    change = {"Verb": "delete-cas"} if value is None else {"Verb": "cas", "Value": b64encode(value).decode()}
    steps = [{"KV": {**change, "Key": key, "Index": cas, "Flags": flags}}]
    call = writing("PUT", TXN, lambda answer: not _raise_unless(answer, "index is stale"), options, steps)
    return replace(call, accepted=(HTTPStatus.CONFLICT,))


def _raise_unless(answer: Any, expected: str) -> bool:
    """Whether a transaction has failed for the `expected` reason. Raises APIError for any other."""
    why = "".join(error["What"] for error in answer["Errors"] or ())
    if why and not why.endswith(expected):
        status = HTTPStatus.FORBIDDEN if "Permission denied" in why else HTTPStatus.CONFLICT
        raise refusal("PUT", TXN, status, why.encode())
    return bool(why)
