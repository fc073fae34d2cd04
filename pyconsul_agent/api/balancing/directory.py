"""Resolves service names to passing instances, for the aiohttp connector, httpx transport and requests adapter."""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Callable, Coroutine, Hashable, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Protocol
from weakref import WeakValueDictionary

from pyconsul_agent.api.balancing.discovery import (
    NONE_PASSING,
    Address,
    Destination,
    Destinations,
    ServiceName,
    service_name,
)
from pyconsul_agent.api.balancing.tables import Table
from pyconsul_agent.api.caller import BackgroundThread, BlockingCaller, Caller
from pyconsul_agent.api.calls import Call, Query, read_call
from pyconsul_agent.api.connection import Connection, check_confinement, connection_key
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.endpoints.health import parse_instances, read_instances
from pyconsul_agent.api.errors import NoInstance, PermissionDenied
from pyconsul_agent.api.local_copy import LocalCopy
from pyconsul_agent.api.rows import list_parser
from pyconsul_agent.errors import ConsulError

Work = Callable[[Caller], Coroutine[Any, Any, None]]

FAILOVERS_MAX = 8
TABLES_MAX = 256
"""The maximum number of cached lookup tables per client. Beyond this limit, the oldest table is evicted."""
STOP_TIMEOUT_S = 5.0
PERMISSION_HINT = "it needs service:read and node:read"
NEEDED_FOR_PEERS = "it needs service:write on any service, or read on all services and nodes"

_SHARED_TABLES: WeakValueDictionary[Hashable, Table[Any]] = WeakValueDictionary()
"""Lookup tables shared by clients with the same agent, credentials and owner.

Only one of the clients runs each table's watch.
"""


class Stoppable(Protocol):
    """A watch that runs in the background."""

    def stop(self) -> None:
        """Ask the watch to stop."""


class Directory:
    """A client's service lookup tables. This base class runs no watches, so it queries Consul for every request."""

    def __init__(self, caller: Caller, connection: Connection | None = None) -> None:
        self._caller = caller
        self._connection = connection
        self._tables: dict[Hashable, Table[Any]] = {}
        self._watches: dict[Table[Any], tuple[object, Stoppable]] = {}
        self._owned_by: Hashable = None
        self._inherited_tables: dict[Hashable, Table[Any]] = {}
        """Tables inherited from the parent process after a fork. Their watches do not run in this process."""
        self.shared_prefix = ""
        """The path prefix of the files through which worker processes share tables, or empty to disable sharing."""

    async def destinations(self, host: str, *, via: str = "service", timeout_s: float | None = None) -> Destinations:
        """Return the passing instances for a service's host name. Raises ConsulError if there are none."""
        name = service_name(host)
        assert name is not None, "is_service"
        return await self._passing_instances(name, via, timeout_s)

    async def pick(
        self,
        service: str,
        tag: str | Sequence[str],
        datacenter: str,
        prefer: Destination | None,
        avoid: Destination | None,
        timeout: Duration | None,
        peer: str = "",
    ) -> Address:
        """Return the address of a passing instance. See `Consul.pick` for the arguments."""
        tags = tuple(filter(None, [tag] if isinstance(tag, str) else tag))
        name = ServiceName(service, tags, datacenter, "", peer)
        try:
            destinations = await self._passing_instances(
                name, "service", None if timeout is None else to_seconds(timeout)
            )
        except NoInstance as error:
            peer_suffix = f" of the peer {peer}" if peer else ""
            raise NoInstance(f"{'.'.join([*tags, service])}{peer_suffix}: {error}") from None
        if avoid is not None:
            destinations.avoid(avoid)
        return Address(*destinations.pick(prefer))

    async def _passing_instances(self, name: ServiceName, lookup_kind: str, timeout_s: float | None) -> Destinations:
        end = math.inf if timeout_s is None else self._caller.now() + timeout_s
        node = await self._table_value(self._table("node", _read_node), end) if name.place == "local" else ""
        table = self._instances(name, lookup_kind, node)
        destinations = await self._table_value(table, end)
        if not destinations and name.place == "nearest":
            destinations = await self._failover_instances(name, lookup_kind, end) or destinations
        if destinations:
            return destinations
        permission_hint = NEEDED_FOR_PEERS if name.peer else PERMISSION_HINT
        if table.is_filtered:
            raise PermissionDenied(
                f"the token may not read the service's instances: {permission_hint}", HTTPStatus.FORBIDDEN
            )
        acl_hint = "" if table.is_filtered is False else f", or the token may not read it: {permission_hint}"
        export_hint = ", or no peer of this name exports it" if name.peer else ""
        raise NoInstance(NONE_PASSING + export_hint + acl_hint)

    async def _failover_instances(self, name: ServiceName, lookup_kind: str, end: float) -> Destinations | None:
        """Return the instances in the nearest datacenter that has any.

        Raises ConsulError if none are found and a datacenter failed to respond.
        """
        failure = None
        for datacenter in (await self._table_value(self._table("datacenters", _read_datacenters), end))[
            : 1 + FAILOVERS_MAX
        ]:
            try:
                if destinations := await self._table_value(
                    self._instances(name._replace(datacenter=datacenter, place=""), lookup_kind), end
                ):
                    return destinations
            except ConsulError as error:
                failure = error
        if failure is not None:
            raise failure
        return None

    def _instances(self, name: ServiceName, lookup_kind: str, node: str = "") -> Table[Destinations]:
        return self._table((name, lookup_kind, node), lambda: _read_destinations(name, lookup_kind, node), name.service)

    def _table[T](self, key: Hashable, read: Callable[[], Call[T]], service: str = "") -> Table[T]:
        if self._connection is not None:
            check_confinement(self._connection)  # a cached table would return the other agent's instances
        if (owner := self._owner()) != self._owned_by:
            self._inherited_tables = self._tables or self._inherited_tables
            self._tables = {}
            self._watches = {}
            self._owned_by = owner
        if (table := self._tables.get(key)) is not None:
            return table
        table = Table(read(), service, self._shared_file(key) if service else None)
        if self._connection is not None:
            table = _SHARED_TABLES.setdefault((connection_key(self._connection), self.shared_prefix, owner, key), table)
        if (inherited_table := self._inherited_tables.pop(key, None)) is not None:
            table.start_from(inherited_table)
        for oldest_key in list(self._tables)[: max(len(self._tables) + 1 - TABLES_MAX, 0)]:
            self._stop(self._tables.pop(oldest_key, table))
        return self._tables.setdefault(key, table)

    def _shared_file(self, key: Hashable) -> LocalCopy | None:
        if not self.shared_prefix or self._connection is None:
            return None
        digest = hashlib.sha256(repr((connection_key(self._connection), key)).encode()).hexdigest()
        return LocalCopy(self.shared_prefix + digest[:32])

    async def _table_value[T](self, table: Table[T], end: float) -> T:
        value = await table.value(self._caller, end)
        if table.wants_watch():
            self._ensure_watch(table)
        return value

    def _owner(self) -> Hashable:
        """Return a key for the process or event loop in which this directory's watches run."""
        return None

    def _start(self, work: Work) -> Stoppable | None:
        """Start a watch in the background, or return None if this kind of directory does not run watches."""
        return None

    def _ensure_watch(self, table: Table[Any]) -> None:
        async def follow(caller: Caller) -> None:
            try:
                with suppress(ConsulError):  # the client has been closed
                    await table.follow(caller)
            finally:
                table.release(claim)

        claim = object()
        watch = None
        if not table.claim(claim):
            return
        try:
            if (watch := self._start(follow)) is not None:
                self._watches[table] = claim, watch
        finally:
            if watch is None:
                table.release(claim)

    def _stop(self, table: Table[Any]) -> Stoppable | None:
        """Stop a table's watch if this directory is running it."""
        claim, watch = self._watches.pop(table, (None, None))
        if watch is not None:
            table.release(claim)
            watch.stop()
        return watch

    def _stop_all(self) -> list[Any]:
        self._tables = {}
        is_own = self._owned_by == self._owner()
        return [watch for table in list(self._watches) if is_own and (watch := self._stop(table))]


class BlockingDirectory(Directory):
    """A service directory that runs each watch in a thread."""

    _caller: BlockingCaller

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a plain Directory, which starts no threads, because the unpickled client can never be closed."""
        return Directory, (self._caller, self._connection)

    def _owner(self) -> Hashable:
        return os.getpid()

    def _start(self, work: Work) -> Stoppable:
        return BackgroundThread("watch of a service", self._caller, work)

    def close(self) -> None:
        """Stop the watches. The transport must already be closed, which wakes up their threads."""
        for watch in self._stop_all():
            watch.stop(STOP_TIMEOUT_S)


def _read_destinations(name: ServiceName, lookup_kind: str, node: str) -> Call[Destinations]:
    is_nearest = name.place == "nearest"

    def read(rows: Any) -> Destinations:
        instances = (instance for instance in parse_instances(rows) if not node or instance.node == node)
        return Destinations(
            (((instance.address, instance.port), instance.weight) for instance in instances), is_ordered=is_nearest
        )

    query: Query = {"passing": True, "tag": name.tags, "dc": name.datacenter, "near": "_agent" if is_nearest else ""}
    return read_call(read_instances(name.service, query, {}, lookup_kind).path, read, {"peer": name.peer}, query)


def _read_node() -> Call[str]:
    return read_call("/v1/agent/self", lambda agent_info: str(agent_info["Config"]["NodeName"]), {})


def _read_datacenters() -> Call[list[str]]:
    return read_call("/v1/catalog/datacenters", list_parser(str), {})
