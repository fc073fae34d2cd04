"""`Client`, the transport-independent API shared by `Consul`, `sync.Consul` and embedded agents."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Unpack, cast

from pyconsul_agent.api.caller import BlockingCaller, Caller
from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    Query,
    ReadOptions,
    encode_value,
    quote_name,
    read_call,
    validate_unsigned,
)
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.api.endpoints.agent import LocalAgent, check_definitions, service_definition
from pyconsul_agent.api.endpoints.catalog import Catalog
from pyconsul_agent.api.endpoints.changes import Change, ChangeOptions, Changes, Follower, read_changes
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.api.endpoints.events import Events
from pyconsul_agent.api.endpoints.health import Health, Instance, read_instances
from pyconsul_agent.api.endpoints.kv import KV, BlockingKV
from pyconsul_agent.api.endpoints.kv_calls import KV_PATH, Entry
from pyconsul_agent.api.endpoints.mesh import CA, ConfigEntries, Intentions
from pyconsul_agent.api.endpoints.operator import Operator, Snapshots
from pyconsul_agent.api.endpoints.peerings import Peerings
from pyconsul_agent.api.endpoints.queries import Queries
from pyconsul_agent.api.endpoints.sessions import Sessions
from pyconsul_agent.api.endpoints.txn import Txn, TxnResult, transaction
from pyconsul_agent.api.live_settings import BlockingLiveSettings, LiveSettings
from pyconsul_agent.api.locking.elections import BlockingElection, Election
from pyconsul_agent.api.locking.holds import SIGTERM_GRACE_S, LockHold, LockSettings
from pyconsul_agent.api.locking.locks import BlockingLock, Lock
from pyconsul_agent.api.locking.semaphores import SemaphoreHold
from pyconsul_agent.api.operations import (
    Awaited,
    Blocking,
    Group,
    M,
    Series,
    awaited_values,
    blocking_values,
    call_of,
    following,
    operation,
    watching,
)
from pyconsul_agent.api.rows import first_item_parser
from pyconsul_agent.api.serving.registration import BlockingRegistration, Registration
from pyconsul_agent.api.watching import Watch, wait_text

if TYPE_CHECKING:  # an extra may be missing
    from pydantic import BaseModel


LEADER_KEY = "service/{}/leader"
_OPERATION_GROUPS = {
    "health": Health,
    "agent": LocalAgent,
    "catalog": Catalog,
    "sessions": Sessions,
    "events": Events,
    "queries": Queries,
    "acl": ACL,
    "intentions": Intentions,
    "config": ConfigEntries,
    "ca": CA,
    "operator": Operator,
    "snapshots": Snapshots,
    "peerings": Peerings,
}


class Calls(Group[M]):
    """The client's operation groups, such as `kv` and `health`, plus shortcuts for the most common calls."""

    kv: KV[M]
    health: Health[M]
    agent: LocalAgent[M]
    catalog: Catalog[M]
    sessions: Sessions[M]
    events: Events[M]
    queries: Queries[M]
    acl: ACL[M]
    intentions: Intentions[M]
    config: ConfigEntries[M]
    ca: CA[M]
    operator: Operator[M]
    snapshots: Snapshots[M]
    peerings: Peerings[M]

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        for name, kind in _OPERATION_GROUPS.items():
            # Do not overwrite an attribute that a user's subclass defines.
            if isinstance(getattr(type(self), name, None), Group | None):
                setattr(self, name, self._group(kind))

    @operation
    def txn(self, operations: Iterable[Txn], **options: Unpack[Options]) -> Call[TxnResult]:
        """Apply several operations atomically, for example `txn([Txn.put("a", "1"), Txn.delete("b")])`.

        Raises TransactionFailed, and changes nothing, if any operation fails.
        """
        return transaction(operations, options)

    @operation
    def instances(
        self, service: str, *, tag: str | Sequence[str] = "", passing: bool = True, **options: Unpack[ReadOptions]
    ) -> Call[list[Instance]]:
        """Return the passing instances of a service, or all of its instances if `passing` is False."""
        return read_instances(service, {"passing": passing, "tag": tag}, options)

    @watching
    def watch_instances(
        self, service: str, *, tag: str | Sequence[str] = "", passing: bool = True, **options: Unpack[ReadOptions]
    ) -> Call[list[Instance]]:
        """Yield the instances of a service immediately and after each change. The watch survives Consul restarts."""
        return read_instances(service, {"passing": passing, "tag": tag}, options)

    @operation
    def changes(
        self,
        index: int | None = None,
        *,
        limit: int | None = None,
        newest: bool = False,
        wait: Duration = 0,
        **options: Unpack[ChangeOptions],
    ) -> Call[Changes]:
        """Return the changes after `index` and who made them. Without `index`, start at the oldest journal entry.

        Set `newest` to get the last `limit` changes instead of the first. `wait` is the longest wait if there are no
        changes yet. Raises ChangesGone if the journal cannot continue from `index`.
        """
        query: Query = {"limit": limit, "newest": newest}
        if index is not None:
            query = {**query, "index": validate_unsigned("index", index), "wait": wait_text(to_seconds(wait))}
        return read_changes(options, query)

    @following
    def watch_changes(self, index: int | None = None, **options: Unpack[ChangeOptions]) -> Series[Change]:
        """Yield each change after `index`, or from now on, exactly once.

        The watch retries during outages. Raises ChangesGone if the journal cannot continue from the watch's position.
        """
        return Follower(self._caller, None if index is None else validate_unsigned("index", index), options)

    @operation
    def leader(self, service: str, **options: Unpack[ReadOptions]) -> Call[str | None]:
        """Return the current leader's candidate name (see `leading`), or None if there is no leader."""
        return read_call(
            KV_PATH + quote_name(LEADER_KEY.format(service)), _elected_candidate, options, accepted_statuses=MISSING
        )


if TYPE_CHECKING:  # these are stubs
    from pyconsul_agent.api.signatures.awaited import AwaitedCalls, AwaitedKV
    from pyconsul_agent.api.signatures.blocking import BlockingCalls
else:
    AwaitedCalls, BlockingCalls = Calls[Awaited], Calls[Blocking]


class Client(AwaitedCalls):
    """The asyncio client API, including background features such as watches, locks and registrations."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self.kv: AwaitedKV = cast("AwaitedKV", KV(caller))

    def watch[**P, T](
        self, read: Callable[P, Coroutine[Any, Any, T]], /, *arguments: P.args, **named: P.kwargs
    ) -> AsyncGenerator[T]:
        """Yield the result of a read immediately and after each change.

        For example: `async for nodes in consul.watch(consul.catalog.nodes)`.
        """
        return awaited_values(Watch(self._caller, call_of(read, *arguments, **named)))

    def registered(
        self,
        name: str,
        *,
        port: int = 0,
        address: str = "",
        id: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ttl: Duration = 15.0,
        connect: bool = False,
        checks: Sequence[Check] = (),
        retry: bool = False,
    ) -> Registration:
        """Register this program as a service for the duration of an `async with` block.

        Heartbeats keep the service passing, and it becomes critical if none is sent for `ttl`. The default `id`
        combines the name, address and port, so that instances on the same agent do not replace each other. Set
        `connect` if the port accepts mutual TLS (see `tls`), so that proxies and other mesh clients can discover it.
        `checks` are additional checks for the agent to run.

        If Consul is unavailable, entering the block raises an error. With `retry`, the block starts anyway, and the
        service is registered in the background as soon as Consul responds.
        """
        definition = _own_service_definition(name, port, address, id, tags, meta, checks, connect=connect)
        return Registration(self._caller, definition, ttl, retry=retry)

    def lock(
        self,
        key: str,
        *,
        value: str | bytes = b"",
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        interrupt: bool = True,
        on_lost: Callable[[], object] | None = None,
        delete_key: bool = False,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> Lock:
        """Return a distributed lock on `key`. Use as `async with consul.lock(...)`.

        `value` is stored in the key to identify the holder. The lock is lost if the program cannot renew it for `ttl`.
        Acquiring raises LockTimeout after `timeout`; a timeout of 0 tries only once. If the lock is lost, `on_lost` is
        called, and the block is cancelled unless `interrupt` is False. With `delete_key`, the key is deleted when its
        last holder releases it.
        `grace` is how long the block may keep running after SIGTERM.
        """
        hold = LockHold(self._caller, key, encode_value(value), _lock_settings(key, ttl, timeout, delete_key, grace))
        return Lock(self._caller, hold, interrupt=interrupt, on_lost=on_lost)

    def semaphore(
        self,
        prefix: str,
        limit: int,
        *,
        value: str | bytes = b"",
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        interrupt: bool = True,
        on_lost: Callable[[], object] | None = None,
        delete_key: bool = False,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> Lock:
        """Return a semaphore that up to `limit` programs can hold at a time. Its keys are stored under `prefix`."""
        hold = SemaphoreHold(
            self._caller, prefix, limit, encode_value(value), _lock_settings(prefix, ttl, timeout, delete_key, grace)
        )
        return Lock(self._caller, hold, interrupt=interrupt, on_lost=on_lost)

    def leading(
        self,
        service: str,
        candidate: str,
        *,
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        interrupt: bool = True,
        on_lost: Callable[[], object] | None = None,
        delete_key: bool = False,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> Lock:
        """Wait to be elected leader, and hold leadership for the duration of an `async with` block.

        This is a lock on the key `service/<service>/leader`.
        """
        return self.lock(
            LEADER_KEY.format(service),
            value=candidate,
            ttl=ttl,
            timeout=timeout,
            interrupt=interrupt,
            on_lost=on_lost,
            delete_key=delete_key,
            grace=grace,
        )

    def election(
        self,
        name: str,
        candidate: str = "",
        *,
        ttl: Duration = 15.0,
        on_elected: Callable[[], object] | None = None,
        on_lost: Callable[[], object] | None = None,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> Election:
        """Take part in a leader election in the background. Use as `async with consul.election("reports") as election`.

        `leader(name)` returns `candidate` while this process is the leader; it defaults to the host name and process
        ID. `on_elected` and `on_lost` are called at the start and end of each term, and may be coroutine functions.
        `grace` is how long the leader may take to finish its work after SIGTERM.
        """
        return Election(self._caller, LEADER_KEY.format(name), candidate, ttl, on_elected, on_lost, grace)

    def live_settings[S: BaseModel](
        self,
        model: type[S],
        prefix: str,
        *,
        local_copy: str | os.PathLike[str] | None = None,
        on_change: Callable[[S], object] | None = None,
    ) -> LiveSettings[S]:
        """Keep a pydantic model in sync with the keys under `prefix`. Use as `async with consul.live_settings(...)`.

        `local_copy` is a file that caches the last valid keys, so that the program can start while Consul is
        unavailable. `on_change` is called with each new value. If there is no local copy, entering the block can raise
        ConfigError or RequestFailed.
        """
        return LiveSettings(self._caller, model, prefix, local_copy, on_change)


class BlockingClient(BlockingCalls, blocking=True):
    """The synchronous client API. It requires a BlockingCaller."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self.kv: BlockingKV = BlockingKV(caller)

    def watch[**P, T](self, read: Callable[P, T], /, *arguments: P.args, **named: P.kwargs) -> Generator[T]:
        """Yield the result of a read immediately and after each change.

        For example: `for nodes in consul.watch(consul.catalog.nodes)`.
        """
        return blocking_values(Watch(self._caller, call_of(read, *arguments, **named)))

    def registered(
        self,
        name: str,
        *,
        port: int = 0,
        address: str = "",
        id: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ttl: Duration = 15.0,
        connect: bool = False,
        checks: Sequence[Check] = (),
        retry: bool = False,
    ) -> BlockingRegistration:
        """Register this program as a service for the duration of a `with` block.

        Heartbeats keep the service passing, and it becomes critical if none is sent for `ttl`.

        If Consul is unavailable, entering the block raises an error. With `retry`, the block starts anyway, and the
        service is registered in the background as soon as Consul responds.
        """
        definition = _own_service_definition(name, port, address, id, tags, meta, checks, connect=connect)
        return BlockingRegistration(self._caller, definition, ttl, retry=retry)

    def lock(
        self,
        key: str,
        *,
        value: str | bytes = b"",
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        interrupt: bool = True,
        on_lost: Callable[[], object] | None = None,
        delete_key: bool = False,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> BlockingLock:
        """Return a distributed lock on `key`. Use as `with consul.lock(...)`.

        Acquiring raises LockTimeout after `timeout`. If the lock is lost, `on_lost` is called in another thread, and
        the block is interrupted unless `interrupt` is False. With `delete_key`, the key is deleted when its last holder
        releases it. `grace` is how long the block may keep running after SIGTERM.
        """
        hold = LockHold(self._caller, key, encode_value(value), _lock_settings(key, ttl, timeout, delete_key, grace))
        return BlockingLock(self._caller, hold, interrupt=interrupt, on_lost=on_lost)

    def semaphore(
        self,
        prefix: str,
        limit: int,
        *,
        value: str | bytes = b"",
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        interrupt: bool = True,
        on_lost: Callable[[], object] | None = None,
        delete_key: bool = False,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> BlockingLock:
        """Return a semaphore that up to `limit` programs can hold at a time. Its keys are stored under `prefix`."""
        hold = SemaphoreHold(
            self._caller, prefix, limit, encode_value(value), _lock_settings(prefix, ttl, timeout, delete_key, grace)
        )
        return BlockingLock(self._caller, hold, interrupt=interrupt, on_lost=on_lost)

    def leading(
        self,
        service: str,
        candidate: str,
        *,
        ttl: Duration = 15.0,
        timeout: Duration | None = None,
        interrupt: bool = True,
        on_lost: Callable[[], object] | None = None,
        delete_key: bool = False,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> BlockingLock:
        """Wait to be elected leader, and hold leadership for the duration of a `with` block.

        This is a lock on the key `service/<service>/leader`.
        """
        return self.lock(
            LEADER_KEY.format(service),
            value=candidate,
            ttl=ttl,
            timeout=timeout,
            interrupt=interrupt,
            on_lost=on_lost,
            delete_key=delete_key,
            grace=grace,
        )

    def election(
        self,
        name: str,
        candidate: str = "",
        *,
        ttl: Duration = 15.0,
        on_elected: Callable[[], object] | None = None,
        on_lost: Callable[[], object] | None = None,
        grace: Duration = SIGTERM_GRACE_S,
    ) -> BlockingElection:
        """Take part in a leader election in the background. Use as `with consul.election("reports") as election`.

        `on_elected` and `on_lost` are called in the election's thread at the start and end of each term.
        `grace` is how long the leader may take to finish its work after SIGTERM.
        """
        return BlockingElection(self._caller, LEADER_KEY.format(name), candidate, ttl, on_elected, on_lost, grace)

    def live_settings[S: BaseModel](
        self,
        model: type[S],
        prefix: str,
        *,
        local_copy: str | os.PathLike[str] | None = None,
        on_change: Callable[[S], object] | None = None,
    ) -> BlockingLiveSettings[S]:
        """Load the keys under `prefix` into a pydantic model, and keep it up to date from a background thread.

        If there is no local copy, the initial load can raise ConfigError or RequestFailed.
        """
        return BlockingLiveSettings(self._caller, model, prefix, local_copy, on_change)


def _add_placeholder_groups(kind: type[Calls[Any]], caller: Caller) -> None:
    """Add placeholder operation groups to the class so that `mock.create_autospec` finds them.

    Each client instance overrides them with its own groups.
    """
    for name, group in vars(kind(caller)).items():
        if isinstance(group, Group):
            setattr(kind, name, group)


_add_placeholder_groups(Client, Caller(cast("Any", None)))
_add_placeholder_groups(BlockingClient, BlockingCaller(cast("Any", None)))


def _own_service_definition(
    name: str,
    port: int,
    address: str,
    id: str,
    tags: Sequence[str],
    meta: Mapping[str, str] | None,
    checks: Sequence[Check],
    *,
    connect: bool,
) -> dict[str, Any]:
    own_id = id or "-".join(str(part) for part in (name, address, port) if part)
    definition = {**service_definition(name, port, address, own_id, tags, meta), **check_definitions(checks)}
    return {**definition, "Connect": {"Native": True}} if connect else definition


def _lock_settings(
    name: str, ttl: Duration, timeout: Duration | None, deletes_key: bool, grace: Duration
) -> LockSettings:
    timeout_s = None if timeout is None else to_seconds(timeout)
    return LockSettings(
        name,
        to_seconds(ttl),
        timeout_s,
        deletes_key=deletes_key,
        marks_session=True,
        retries_release=True,
        grace_s=to_seconds(grace),
    )


def _elected_candidate(rows: Any) -> str | None:
    entry = first_item_parser(Entry)(rows)
    return entry.text if entry is not None and entry.session else None
