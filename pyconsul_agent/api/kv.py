"""The client's calls to the key-value store."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, SupportsIndex, TypeVar, Unpack, cast

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    Query,
    ReadOptions,
    body_of,
    command,
    encoded,
    escaped,
    reading,
    writing,
)
from pyconsul_agent.api.changes import Rollback, Version, forget_values, roll_back_tree, version_at, versions
from pyconsul_agent.api.errors import LockConflict, NotFound, refusal
from pyconsul_agent.api.operations import Blocking, Group, M, operation, procedure, watching
from pyconsul_agent.api.rows import first, go, many, one

T = TypeVar("T")

KV_PATH = "/v1/kv/"
TXN = "/v1/txn"


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with all that Consul knows of it. `index` is what `put(..., cas=)` takes."""

    key: str
    value: bytes
    index: int = field(metadata=go("ModifyIndex"))
    flags: int = 0
    session: str = ""

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError when it is none."""
        return self.value.decode()


class KV(Group[M]):
    """`consul.kv`: the key-value store."""

    @operation
    def get(self, key: str, **options: Unpack[ReadOptions]) -> Call[str | None]:
        """The text of `key`, None when there is no such key. For other values see `entry`."""
        return reading(KV_PATH + escaped(key), _text, options, accepted=MISSING)

    @operation
    def entry(self, key: str, **options: Unpack[ReadOptions]) -> Call[Entry | None]:
        """`key` with its index, flags and session."""
        return read_key(key, options)

    @operation
    def entries(
        self, prefix: str = "", *, limit: int | None = None, after: str = "", **options: Unpack[ReadOptions]
    ) -> Call[list[Entry]]:
        """Every key that begins with `prefix`, in order; or a page: at most `limit` of those behind the key `after`."""
        return _paged(read_tree(prefix, options), limit, after, lambda entry: entry.key)

    @operation
    def keys(
        self,
        prefix: str = "",
        *,
        separator: str = "",
        limit: int | None = None,
        after: str = "",
        **options: Unpack[ReadOptions],
    ) -> Call[list[str]]:
        """The names that begin with `prefix`; with a `separator` only up to its next occurrence, as folders."""
        call = reading(_tree(prefix), many(str), options, {"keys": True, "separator": separator}, accepted=MISSING)
        return _paged(call, limit, after, str)

    @procedure
    async def history(self, key: str, *, limit: int = 100, **options: Unpack[ReadOptions]) -> list[Version]:
        """The last `limit` versions of `key`, oldest first. Earlier values are kept under `history.kv_prefixes`."""
        entry = await self._caller.perform(_read_any_key(key, options))
        known = {each.index: each for each in await versions(self._caller, key, _count(limit), 0, options)}
        if entry is not None:
            listed = known.get(entry.index) or Version(entry.index, None, None, entry.flags)
            known[entry.index] = replace(listed, value=entry.value)
        return [known[index] for index in sorted(known)][-limit:]

    @procedure
    async def rollback(self, key: str, index: int, *, cas: int | None = None, **options: Unpack[Options]) -> bool:
        """Make `key` what its version `index` was, as a new version. Raises NotFound if that is not kept.

        False if the key is written meanwhile, or with `cas` if its index is not that one (0: if it exists).
        Raises LockConflict for a key that a session holds.
        """
        index, cas, reads = unsigned("index", index), checked_index(cas), cast("ReadOptions", options)
        entry = await self._caller.perform(_read_any_key(key, reads))
        present = 0 if entry is None else entry.index
        if cas not in (None, present):
            return False
        if index and index == present:
            return True
        if entry is not None and entry.session:
            raise LockConflict(f"{key!r} is a lock that the session {entry.session} holds")
        version = await version_at(self._caller, key, index, reads) if 0 < index < 2**63 else None
        if version is None:
            raise NotFound(f"the journal has no version {index} of {key!r}")
        if version.deleted:
            return entry is None or await self._caller.perform(_replace_any_key(key, present, None, 0, options))
        if version.value is None:
            raise NotFound(f"the value of version {index} of {key!r} is not kept (see history.kv_prefixes)")
        return await self._caller.perform(_replace_any_key(key, present, version.value, version.flags, options))

    @operation
    def rollback_tree(
        self,
        prefix: str,
        index: int,
        *,
        dry_run: bool = False,
        cas: int | None = None,
        history: str = "",
        **options: Unpack[Options],
    ) -> Call[Rollback]:
        """Make the keys under `prefix` what they were at `index`, all or none; held locks are spared.

        `cas` is the `index` of a dry run's plan. The result is false, with a `reason`, if it is refused. Raises
        ChangesGone.
        """
        position: Query = {"index": str(unsigned("index", index)), "history": history}
        asked: Query = {"prefix": [prefix], "dry-run": dry_run, "cas": checked_index(cas)}
        return roll_back_tree({**position, **asked}, options)

    @operation
    def forget(self, key: str, **options: Unpack[Options]) -> Call[list[str]]:
        """Erase the values of `key` from all journals; the names of the servers that have not confirmed it."""
        return forget_values(key, options)

    @operation
    def put(
        self, key: str, value: str | bytes, *, cas: int | None = None, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key`. With `cas` only if its index is still that one (0: if there is none yet); False if it is not."""
        return write_key(key, value, flags, options, cas=checked_index(cas))

    @operation
    def acquire(
        self, key: str, session: str, value: str | bytes = b"", *, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key` and lock it for a session; False if another has it. `consul.lock` does all that a lock needs."""
        return write_key(key, value, flags, options, acquire=_named(session))

    @operation
    def release(
        self, key: str, session: str, value: str | bytes = b"", *, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key` and unlock it; False if the session does not have it."""
        return write_key(key, value, flags, options, release=_named(session))

    @operation
    def delete(self, key: str, *, cas: int | None = None, **options: Unpack[Options]) -> Call[bool]:
        """Remove `key`; one that is not there is no error. `cas` is as in `put`."""
        return delete_key(key, cas, options)

    @operation
    def clear(self, prefix: str = "", **options: Unpack[Options]) -> Call[None]:
        """Remove every key that begins with `prefix`."""
        return command("DELETE", _tree(prefix), options, query={"recurse": True})

    @watching
    def watch(self, key: str, **options: Unpack[ReadOptions]) -> Call[Entry | None]:
        """`key` as it is, then at each change; None while there is none. Waits out restarts of Consul."""
        return read_key(key, options)

    @watching
    def watch_entries(self, prefix: str = "", **options: Unpack[ReadOptions]) -> Call[list[Entry]]:
        """Every key that begins with `prefix`, then all of them again at each change."""
        return read_tree(prefix, options)


if TYPE_CHECKING:
    from pyconsul_agent.api.signatures.blocking import BlockingKV as _BlockingKV
else:
    _BlockingKV = KV[Blocking]


class BlockingKV(_BlockingKV, blocking=True):
    """`sync.KV`: the key-value store of `sync.Consul` and of `sync.Agent`."""

    awaited: KV
    """The same for code with asyncio. Only that of a `sync.Agent` has it."""


def read_key(key: str, options: ReadOptions) -> Call[Entry | None]:
    """The read of one key."""
    return reading(KV_PATH + escaped(key), first(Entry), options, accepted=MISSING)


def read_tree(prefix: str, options: ReadOptions) -> Call[list[Entry]]:
    """The read of all keys below a prefix."""
    return reading(_tree(prefix or ""), many(Entry), options, {"recurse": True}, accepted=MISSING)


def write_key(key: str, value: str | bytes, flags: int, options: Options, **condition: str | int | None) -> Call[bool]:
    """The write of one key, with at most one of `cas`, `acquire` and `release`."""
    query = {"flags": unsigned("flags", flags or 0) or None, **condition}
    return writing("PUT", KV_PATH + escaped(key), one(bool), options, encoded(value), query)


def delete_key(key: str, cas: int | None, options: Options) -> Call[bool]:
    """The removal of one key."""
    return writing("DELETE", KV_PATH + escaped(key), one(bool), options, query={"cas": checked_index(cas)})


def _fits_a_path(key: str) -> bool:
    """Whether `/v1/kv/` reaches it. Only transactions reach a key with `//`, or with `.` or `..` between slashes."""
    return not isinstance(key, str) or not ("//" in f"/{key}" or {".", ".."} & set(key.split("/")))


def _read_any_key(key: str, options: ReadOptions) -> Call[Entry | None]:
    if _fits_a_path(key):
        return read_key(key, options)
    call = reading(TXN, _found, options, accepted=(HTTPStatus.CONFLICT,))
    return replace(call, method="PUT", body=body_of([{"KV": {"Verb": "get", "Key": key}}]))


def _found(answer: Any) -> Entry | None:
    """The result of a transaction that gets one key, which fails if there is none."""
    _raise_unless(answer, "doesn't exist")
    return first(Entry)([result["KV"] for result in answer["Results"] or ()])


def _replace_any_key(key: str, cas: int, value: bytes | None, flags: int, options: Options) -> Call[bool]:
    """Set a key, or without `value` remove it, if its index is `cas`."""
    if _fits_a_path(key):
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


def checked_index(cas: int | None) -> int | None:
    """Raises TypeError also for what would be left out of the query, which makes a write unconditional."""
    return None if cas is None else unsigned("cas", cas)


def unsigned(name: str, number: int | str) -> int:
    """An index or flags, also as the digits of a header. Raises TypeError and ValueError."""
    if isinstance(number, str) and number.isdecimal():
        number = int(number)
    if isinstance(number, bool) or not isinstance(number, SupportsIndex):
        raise TypeError(f"{name} is {'an int' if name == 'flags' else 'an index, as `entry.index` is'}: {number!r}")
    if not 0 <= number < 2**64:
        raise ValueError(f"{name} is between 0 and 2**64 - 1: {number}")
    return int(number)


def _count(limit: int) -> int:
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise ValueError(f"limit is a number above 0: {limit!r}")
    return limit


def _paged(call: Call[list[T]], limit: int | None, after: str, name: Callable[[T], str]) -> Call[list[T]]:
    """HashiCorp's Consul ignores both parameters, so its answer is cut here."""
    if limit is None and not after:
        return call
    query, read = {**call.query, "limit": None if limit is None else _count(limit), "after": after}, call.read
    return replace(call, query=query, read=lambda rows: [row for row in read(rows) if name(row) > after][:limit])


def _tree(prefix: str) -> str:
    return KV_PATH if prefix == "" else KV_PATH + escaped(prefix)


def _named(session: str) -> str:
    """Without a session the write would be unconditional."""
    if not session:
        raise ValueError("a session is missing")
    return session


def _text(rows: Any) -> str | None:
    entry = first(Entry)(rows)
    return None if entry is None else entry.text
