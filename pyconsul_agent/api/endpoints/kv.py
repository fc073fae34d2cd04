"""The client's calls to the key-value store."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Unpack, cast

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    Query,
    ReadOptions,
    quote_name,
    read_call,
    validate_index,
    validate_unsigned,
)
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.endpoints.changes import Rollback, Version, forget_values, roll_back_tree, version_at, versions
from pyconsul_agent.api.endpoints.kv_calls import (
    KV_PATH,
    Entry,
    Expiry,
    delete_key,
    delete_tree,
    read_any_key,
    read_expiry,
    read_key,
    read_names,
    read_tree,
    replace_any_key,
    with_expiry,
    write_key,
)
from pyconsul_agent.api.errors import LockConflict, NotFound
from pyconsul_agent.api.operations import Blocking, Group, M, operation, procedure, watching
from pyconsul_agent.api.rows import first_item_parser


class KV(Group[M]):
    """Operations on the key-value store. Available as `consul.kv`."""

    @operation
    def get(self, key: str, **options: Unpack[ReadOptions]) -> Call[str | None]:
        """Return the value of `key` as text, or None if it does not exist. For binary values, see `entry`."""
        return read_call(KV_PATH + quote_name(key), _entry_text, options, accepted_statuses=MISSING)

    @operation
    def entry(self, key: str, **options: Unpack[ReadOptions]) -> Call[Entry | None]:
        """Return the entry for `key`, including its index, flags and session, or None if it does not exist."""
        return read_key(key, options)

    @operation
    def entries(
        self, prefix: str = "", *, limit: int | None = None, after: str = "", **options: Unpack[ReadOptions]
    ) -> Call[list[Entry]]:
        """List the entries whose keys start with `prefix`, sorted by key.

        To paginate, set `limit` to the page size and `after` to the last key of the previous page.
        """
        return _paginate(read_tree(prefix, options), limit, after, lambda entry: entry.key)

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
        """List the key names that start with `prefix`.

        With `separator`, names are cut off after the first separator that follows the prefix, like a directory listing.
        Use `limit` and `after` to paginate.
        """
        return _paginate(read_names(prefix, separator, options), limit, after, str)

    @procedure
    async def history(self, key: str, *, limit: int = 100, **options: Unpack[ReadOptions]) -> list[Version]:
        """Return the last `limit` versions of `key`, oldest first.

        The `kv keep` command controls which earlier values are retained.
        """
        entry = await self._caller.perform(read_any_key(key, options))
        versions_by_index = {
            version.index: version for version in await versions(self._caller, key, _count(limit), 0, options)
        }
        if entry is not None:
            current_version = versions_by_index.get(entry.index) or Version(entry.index, None, None, entry.flags)
            versions_by_index[entry.index] = replace(current_version, value=entry.value)
        return [versions_by_index[index] for index in sorted(versions_by_index)][-limit:]

    @procedure
    async def rollback(self, key: str, index: int, *, cas: int | None = None, **options: Unpack[Options]) -> bool:
        """Restore `key` to the version at `index` by writing it as a new version.

        Returns False if the key is modified concurrently, or if `cas` is given and does not match the key's current
        index (0 for a missing key). Raises NotFound if the version was not retained, or LockConflict if a session has
        locked the key.
        """
        index = validate_unsigned("index", index)
        cas = validate_index(cas)
        read_options = cast("ReadOptions", options)
        entry = await self._caller.perform(read_any_key(key, read_options))
        current_index = 0 if entry is None else entry.index
        if cas not in (None, current_index):
            return False
        if index and index == current_index:
            return True
        if entry is not None and entry.session:
            raise LockConflict(f"{key!r} is a lock held by the session {entry.session}")
        version = await version_at(self._caller, key, index, read_options) if 0 < index < 2**63 else None
        if version is None:
            raise NotFound(f"the journal has no version {index} of {key!r}")
        if version.deleted:
            return entry is None or await self._caller.perform(replace_any_key(key, current_index, None, 0, options))
        if version.value is None:
            raise NotFound(
                f"the value of version {index} of {key!r} is not kept by any server that responded (see `kv keep`), "
                "or the token lacks key:write"
            )
        return await self._caller.perform(replace_any_key(key, current_index, version.value, version.flags, options))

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
        """Atomically restore the keys under `prefix` to their state at `index`, skipping locked keys.

        To apply the plan from a dry run, pass its `index` as `cas`. If the rollback is refused, the result is falsy and
        its `reason` explains why. Raises ChangesGone if the journal does not reach back to `index`.
        """
        position: Query = {"index": str(validate_unsigned("index", index)), "history": history}
        query: Query = {"prefix": [prefix], "dry-run": dry_run, "cas": validate_index(cas)}
        return roll_back_tree({**position, **query}, options)

    @operation
    def forget(self, key: str, *, recurse: bool = False, **options: Unpack[Options]) -> Call[list[str]]:
        """Erase the values of `key` from every server's journal. With `recurse`, `key` is treated as a prefix.

        Returns the names of the servers that have not confirmed the erasure.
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
        """Set the value of `key`, and return whether it was written.

        With `cas`, the write succeeds only if the key's index still equals `cas`. Use `cas=0` to write only if the key
        does not exist.

        With `expire_after`, the key is deleted after that time; without it, the key becomes permanent. If the agent or
        a server does not support expiry, nothing is written and APIError is raised.
        """
        return with_expiry(write_key(key, value, flags, options, cas=validate_index(cas)), expire_after)

    @operation
    def expiry(self, key: str, **options: Unpack[ReadOptions]) -> Call[Expiry | None]:
        """Return when `key` expires, or None if it is permanent or does not exist."""
        return read_expiry(key, options)

    @operation
    def acquire(
        self, key: str, session: str, value: str | bytes = b"", *, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key` and lock it for a session.

        Returns False if another session holds the lock. Most programs should use `consul.lock` instead.
        """
        return write_key(key, value, flags, options, acquire=_require_session(session))

    @operation
    def release(
        self, key: str, session: str, value: str | bytes = b"", *, flags: int = 0, **options: Unpack[Options]
    ) -> Call[bool]:
        """Set `key` and unlock it. Returns False if the session does not hold the lock."""
        return write_key(key, value, flags, options, release=_require_session(session))

    @operation
    def delete(self, key: str, *, cas: int | None = None, **options: Unpack[Options]) -> Call[bool]:
        """Delete `key` if it exists. With `cas`, return False instead if the key's index no longer equals `cas`."""
        return delete_key(key, cas, options)

    @operation
    def clear(self, prefix: str = "", **options: Unpack[Options]) -> Call[None]:
        """Remove every key that begins with `prefix`."""
        return delete_tree(prefix, options)

    @watching
    def watch(self, key: str, **options: Unpack[ReadOptions]) -> Call[Entry | None]:
        """Yield the entry for `key` immediately and after each change, or None if the key does not exist.

        The watch survives Consul restarts.
        """
        return read_key(key, options)

    @watching
    def watch_entries(self, prefix: str = "", **options: Unpack[ReadOptions]) -> Call[list[Entry]]:
        """Yield the list of entries under `prefix` immediately and after each change."""
        return read_tree(prefix, options)


if TYPE_CHECKING:  # these are stubs
    from pyconsul_agent.api.signatures.blocking import BlockingKV as _BlockingKV
else:
    _BlockingKV = KV[Blocking]


class BlockingKV(_BlockingKV, blocking=True):
    """Synchronous operations on the key-value store. Available as `kv` on `sync.Consul` and `sync.Agent`."""

    awaited: KV
    """The asyncio version of these operations. Only available on a `sync.Agent`."""


def _count(limit: int) -> int:
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise ValueError(f"limit must be a number above 0: {limit!r}")
    return limit


def _paginate[T](call: Call[list[T]], limit: int | None, after_key: str, name: Callable[[T], str]) -> Call[list[T]]:
    """Add pagination to a list call. HashiCorp Consul ignores the parameters, so the result is also trimmed locally."""
    if limit is None and not after_key:
        return call
    query = {**call.query, "limit": None if limit is None else _count(limit), "after": after_key}
    read = call.read
    return replace(call, query=query, read=lambda rows: [row for row in read(rows) if name(row) > after_key][:limit])


def _require_session(session: str) -> str:
    """Return the session ID. Raises ValueError if it is empty, because the write would then be unconditional."""
    if not session:
        raise ValueError("the session ID must not be empty")
    return session


def _entry_text(rows: Any) -> str | None:
    entry = first_item_parser(Entry)(rows)
    return None if entry is None else entry.text
