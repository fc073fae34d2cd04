"""The client's calls to the key-value store."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, cast

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    Query,
    ReadOptions,
    checked_index,
    escaped,
    reading,
    unsigned,
)
from pyconsul_agent.api.changes import Rollback, Version, forget_values, roll_back_tree, version_at, versions
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.errors import LockConflict, NotFound
from pyconsul_agent.api.kv_calls import (
    KV_PATH,
    Entry,
    Expiry,
    delete_key,
    delete_tree,
    expiring,
    read_any_key,
    read_expiry,
    read_key,
    read_names,
    read_tree,
    replace_any_key,
    write_key,
)
from pyconsul_agent.api.operations import Blocking, Group, M, operation, procedure, watching
from pyconsul_agent.api.rows import first

T = TypeVar("T")


class KV(Group[M]):
    """`consul.kv`: the key-value store."""

    @operation
    def get(self, key: str, **options: Unpack[ReadOptions]) -> Call[str | None]:
        """Return the value of `key` as text, or None if it does not exist. For binary values, see `entry`."""
        return reading(KV_PATH + escaped(key), _text, options, accepted=MISSING)

    @operation
    def entry(self, key: str, **options: Unpack[ReadOptions]) -> Call[Entry | None]:
        """Return `key` with its index, flags and session."""
        return read_key(key, options)

    @operation
    def entries(
        self, prefix: str = "", *, limit: int | None = None, after: str = "", **options: Unpack[ReadOptions]
    ) -> Call[list[Entry]]:
        """List the keys that begin with `prefix`, in order; for a page, at most `limit` of those after `after`."""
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
        """List the key names that begin with `prefix`; with a `separator`, only up to its next occurrence."""
        return _paged(read_names(prefix, separator, options), limit, after, str)

    @procedure
    async def history(self, key: str, *, limit: int = 100, **options: Unpack[ReadOptions]) -> list[Version]:
        """Return the last `limit` versions of `key`, oldest first. `kv keep` sets which earlier values are kept."""
        entry = await self._caller.perform(read_any_key(key, options))
        known = {each.index: each for each in await versions(self._caller, key, _count(limit), 0, options)}
        if entry is not None:
            listed = known.get(entry.index) or Version(entry.index, None, None, entry.flags)
            known[entry.index] = replace(listed, value=entry.value)
        return [known[index] for index in sorted(known)][-limit:]

    @procedure
    async def rollback(self, key: str, index: int, *, cas: int | None = None, **options: Unpack[Options]) -> bool:
        """Restore `key` to version `index`, as a new version. Raises NotFound if that is not kept.

        False if the key is modified concurrently, or with `cas` if its index is not that one (0: if it exists).
        Raises LockConflict for a key that a session holds.
        """
        index, cas, reads = unsigned("index", index), checked_index(cas), cast("ReadOptions", options)
        entry = await self._caller.perform(read_any_key(key, reads))
        present = 0 if entry is None else entry.index
        if cas not in (None, present):
            return False
        if index and index == present:
            return True
        if entry is not None and entry.session:
            raise LockConflict(f"{key!r} is a lock held by the session {entry.session}")
        version = await version_at(self._caller, key, index, reads) if 0 < index < 2**63 else None
        if version is None:
            raise NotFound(f"the journal has no version {index} of {key!r}")
        if version.deleted:
            return entry is None or await self._caller.perform(replace_any_key(key, present, None, 0, options))
        if version.value is None:
            raise NotFound(
                f"the value of version {index} of {key!r} is not kept by any server that responded (see `kv keep`)"
            )
        return await self._caller.perform(replace_any_key(key, present, version.value, version.flags, options))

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
        """Atomically restore the keys under `prefix` to their state at `index`; held locks are skipped.

        `cas` is the `index` of a dry run's plan. The result is false, with a `reason`, if it is refused. Raises
        ChangesGone.
        """
        position: Query = {"index": str(unsigned("index", index)), "history": history}
        asked: Query = {"prefix": [prefix], "dry-run": dry_run, "cas": checked_index(cas)}
        return roll_back_tree({**position, **asked}, options)

    @operation
    def forget(self, key: str, *, recurse: bool = False, **options: Unpack[Options]) -> Call[list[str]]:
        """Erase the values of `key`, or with `recurse` of all keys with this prefix, from all journals.

        Returns the names of the servers that have not confirmed it.
        """
        return forget_values(key, options, recurse=recurse)

    @operation
    def put(
        self,
        key: str,
        value: str | bytes,
        *,
        cas: int | None = None,
        flags: int = 0,
        expire_after: Duration | None = None,
        **options: Unpack[Options],
    ) -> Call[bool]:
        """Set `key`. With `cas` only if its index is still that one (0: if there is none yet); False if it is not.

        With `expire_after`, the key is deleted after that time; without it, the key becomes permanent. If the agent or
        a server cannot expire keys, nothing is written and APIError is raised.
        """
        return expiring(write_key(key, value, flags, options, cas=checked_index(cas)), expire_after)

    @operation
    def expiry(self, key: str, **options: Unpack[ReadOptions]) -> Call[Expiry | None]:
        """Return when `key` expires, or None if it is permanent or does not exist."""
        return read_expiry(key, options)

    @operation
    def acquire(
        self, key: str, session: str, value: str | bytes = b"", *, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key` and lock it for a session; False if another session holds it. Prefer `consul.lock`."""
        return write_key(key, value, flags, options, acquire=_named(session))

    @operation
    def release(
        self, key: str, session: str, value: str | bytes = b"", *, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key` and unlock it; False if the session does not hold it."""
        return write_key(key, value, flags, options, release=_named(session))

    @operation
    def delete(self, key: str, *, cas: int | None = None, **options: Unpack[Options]) -> Call[bool]:
        """Remove `key`; it is not an error if it does not exist. `cas` is as in `put`."""
        return delete_key(key, cas, options)

    @operation
    def clear(self, prefix: str = "", **options: Unpack[Options]) -> Call[None]:
        """Remove every key that begins with `prefix`."""
        return delete_tree(prefix, options)

    @watching
    def watch(self, key: str, **options: Unpack[ReadOptions]) -> Call[Entry | None]:
        """Yield `key` now and on each change, or None while it does not exist. Waits out restarts of Consul."""
        return read_key(key, options)

    @watching
    def watch_entries(self, prefix: str = "", **options: Unpack[ReadOptions]) -> Call[list[Entry]]:
        """Yield all keys that begin with `prefix`, now and on each change."""
        return read_tree(prefix, options)


if TYPE_CHECKING:
    from pyconsul_agent.api.signatures.blocking import BlockingKV as _BlockingKV
else:
    _BlockingKV = KV[Blocking]


class BlockingKV(_BlockingKV, blocking=True):
    """`sync.KV`: the key-value store of `sync.Consul` and of `sync.Agent`."""

    awaited: KV
    """The same for code with asyncio. Only that of a `sync.Agent` has it."""


def _count(limit: int) -> int:
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise ValueError(f"limit must be a number above 0: {limit!r}")
    return limit


def _paged(call: Call[list[T]], limit: int | None, after: str, name: Callable[[T], str]) -> Call[list[T]]:
    """HashiCorp's Consul ignores both parameters, so its answer is cut here."""
    if limit is None and not after:
        return call
    query, read = {**call.query, "limit": None if limit is None else _count(limit), "after": after}, call.read
    return replace(call, query=query, read=lambda rows: [row for row in read(rows) if name(row) > after][:limit])


def _named(session: str) -> str:
    """Without a session the write would be unconditional."""
    if not session:
        raise ValueError("a session is missing")
    return session


def _text(rows: Any) -> str | None:
    entry = first(Entry)(rows)
    return None if entry is None else entry.text
