"""ACL replication: a secondary datacenter copies the primary's policies and roles, and its tokens if configured.

Each kind has its own task, which waits for the primary's list to change, compares it with the local rows, fetches the
differences, and then deletes and writes rows. After a failure, the task does a full comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from itertools import batched
from typing import Any

from pyconsul_agent.acl.filters import HIDDEN
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConsulError, RPCError, truncate_message
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer, RemoteCaller
from pyconsul_agent.state.keys import row_id
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs import acl_methods as methods
from pyconsul_agent.structs.acl import ACLToken
from pyconsul_agent.structs.acl_commands import (
    ACLPolicyBatchDeleteRequest,
    ACLPolicyBatchSetRequest,
    ACLRoleBatchDeleteRequest,
    ACLRoleBatchSetRequest,
    ACLTokenBatchDeleteRequest,
    ACLTokenBatchSetRequest,
)
from pyconsul_agent.structs.acl_requests import ACLReplicationStatus
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, GoTime, unix_ns
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire import msgpack

REPLICATION_INTERVAL_S = 1.0
"""The minimum time between replication rounds."""
BACKOFF_MAX_S = 64.0
FETCH_ROWS = 512
"""The maximum number of rows fetched in one request."""
BATCH_BYTES = 256 * 1024
"""The approximate size limit of one command."""
SECRETS_DENIED_MESSAGE = "the replication token may not read the secrets of tokens: it needs acl:write"


class ReplicatedKind(Record, kw_only=True):
    """A kind of replicated row, with the RPCs that fetch it and the commands that store it."""

    name: str
    key: str
    """The name of the attribute that identifies a row."""
    rows: str
    """The name of the reply field that holds the rows."""
    listing: Method[Any, Any]
    list_arguments: dict[str, Any]
    batch: Method[Any, Any]
    ids_field: str
    local_rows: Callable[[Store], list[Any]]
    set: Callable[[Sequence[Any]], tuple[CommandType, Any]]
    delete: Callable[[Sequence[str]], tuple[CommandType, Any]]
    status: str
    """The name of the status field that reports this kind's replicated index."""


POLICY_KIND = ReplicatedKind(
    name="policies",
    key="id",
    rows="policies",
    status="replicated_index",
    listing=methods.POLICY_LIST,
    list_arguments={},
    batch=methods.POLICY_BATCH_READ,
    ids_field="policy_ids",
    local_rows=lambda store: store.tables.acl_policies.scan(),
    set=lambda rows: (CommandType.ACL_POLICY_SET, ACLPolicyBatchSetRequest(policies=tuple(rows))),
    delete=lambda ids: (CommandType.ACL_POLICY_DELETE, ACLPolicyBatchDeleteRequest(policy_ids=tuple(ids))),
)
ROLE_KIND = ReplicatedKind(
    name="roles",
    key="id",
    rows="roles",
    status="replicated_role_index",
    listing=methods.ROLE_LIST,
    list_arguments={},
    batch=methods.ROLE_BATCH_READ,
    ids_field="role_ids",
    local_rows=lambda store: store.tables.acl_roles.scan(),
    set=lambda rows: (CommandType.ACL_ROLE_SET, ACLRoleBatchSetRequest(roles=tuple(rows), allow_missing_links=True)),
    delete=lambda ids: (CommandType.ACL_ROLE_DELETE, ACLRoleBatchDeleteRequest(role_ids=tuple(ids))),
)
TOKEN_KIND = ReplicatedKind(
    name="tokens",
    key="accessor_id",
    rows="tokens",
    status="replicated_token_index",
    listing=methods.TOKEN_LIST,
    list_arguments={"include_global": True},
    batch=methods.TOKEN_BATCH_READ,
    ids_field="accessor_ids",
    local_rows=lambda store: [row for row in store.tables.acl_tokens.scan() if not row.local],
    set=lambda rows: (
        CommandType.ACL_TOKEN_SET,
        ACLTokenBatchSetRequest(tokens=tuple(rows), allow_missing_links=True, from_replication=True),
    ),
    delete=lambda ids: (CommandType.ACL_TOKEN_DELETE, ACLTokenBatchDeleteRequest(token_ids=tuple(ids))),
)


class ACLReplication:
    """The ACL replication duties of a secondary datacenter's leader."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        call_remote: RemoteCaller,
        log: Log,
        *,
        primary_datacenter: str,
        with_tokens: bool,
        secret: Callable[[], str],
        wall_ns: Callable[[], int],
    ) -> None:
        """Create the duties. `secret` returns the replication token. Nothing is replicated until there is one."""
        self._store = store
        self._proposer = proposer
        self._call_remote = call_remote
        self._log = log
        self._primary_datacenter = primary_datacenter
        self._kinds = (POLICY_KIND, ROLE_KIND, TOKEN_KIND) if with_tokens else (POLICY_KIND, ROLE_KIND)
        self._secret = secret
        self._wall_ns = wall_ns
        self._running_count = 0
        self.status = ACLReplicationStatus(
            enabled=True, source_datacenter=primary_datacenter, replication_type="tokens" if with_tokens else "policies"
        )
        """The replication progress, as reported to operators."""

    def duties(self) -> list[tuple[str, Callable[[], Coroutine[Any, Any, None]]]]:
        """Return the duties that the leader runs, each with its name."""
        return [(f"copying of {kind.name}", lambda kind=kind: self._run(kind)) for kind in self._kinds]  # type: ignore[misc]

    async def _run(self, kind: ReplicatedKind) -> None:
        """Replicate one kind until cancelled."""
        index = 0
        failures = 0
        self._adjust_running_count(1)
        try:
            while True:
                if secret := self._secret():
                    try:
                        index = await self._replicate_once(kind, index, secret)
                        failures = 0
                        self._update_status(last_success=self._now(), **{kind.status: index})
                    except ConsulError as error:
                        index = 0
                        failures = failures + 1
                        self._update_status(last_error=self._now(), last_error_message=truncate_message(str(error)))
                        self._log.warn(
                            "ACL replication error (will retry if still leader)", kind=kind.name, error=str(error)
                        )
                await sleep(backoff_s(failures, REPLICATION_INTERVAL_S, BACKOFF_MAX_S))
        finally:
            self._adjust_running_count(-1)

    def _adjust_running_count(self, step: int) -> None:
        self._running_count += step
        self._update_status(running=self._running_count > 0)

    def _update_status(self, **changes: Any) -> None:
        self.status = replace(self.status, **changes)

    def _now(self) -> GoTime:
        return GoTime(self._wall_ns() // NANOSECONDS_PER_SECOND)

    async def _replicate_once(self, kind: ReplicatedKind, after_index: int, secret: str) -> int:
        """Wait until the primary's index exceeds `after_index`, copy the differences, and return the new index."""
        # Read from the primary's leader. A lagging follower would cause rows to be deleted here, or old ones kept.
        common_args = {"datacenter": self._primary_datacenter, "token": secret}
        list_reply = await self._call_remote(
            kind.listing, kind.listing.request(min_query_index=after_index, **common_args, **kind.list_arguments)
        )
        remote_rows = {getattr(row, kind.key): row for row in getattr(list_reply, kind.rows) or ()}
        remote_rows.pop("", None)  # legacy tokens are copied once they have an accessor
        local_rows = {getattr(row, kind.key): row for row in kind.local_rows(self._store)}
        deleted_ids = sorted(
            key for key, row in local_rows.items() if key not in remote_rows or _is_another_token(row, remote_rows[key])
        )
        for some_ids in batched(deleted_ids, FETCH_ROWS, strict=False):
            await propose(self._proposer, *kind.delete(some_ids))
        for key in deleted_ids:
            del local_rows[key]
        # A hash joins a row's texts, so it stays the same if characters only move from one text to the next.
        ids_to_fetch = sorted(
            key
            for key, row in remote_rows.items()
            if key not in local_rows or local_rows[key].hash != row.hash or 0 < after_index < row.modify_index
        )
        if kind is not TOKEN_KIND:
            for rows in _batches(_rows_with_name_conflicts(local_rows, remote_rows)):
                await propose(self._proposer, *kind.set(rows))
        for batch_ids in batched(ids_to_fetch, FETCH_ROWS, strict=False):
            reply = await self._call_remote(
                kind.batch, kind.batch.request(**common_args, **{kind.ids_field: batch_ids})
            )
            if getattr(reply, "redacted", False):
                raise RPCError(SECRETS_DENIED_MESSAGE)
            fetched_rows = getattr(reply, kind.rows) or ()
            await self._replicate_links(fetched_rows, secret)
            for rows in _batches(fetched_rows):
                await propose(self._proposer, *kind.set(rows))
        if deleted_ids or ids_to_fetch:
            self._log.info("copied ACLs", kind=kind.name, changed=len(ids_to_fetch), deleted=len(deleted_ids))
        return max(1, int(list_reply.index))

    async def _replicate_links(self, rows: Sequence[Any], secret: str) -> None:
        """Copy the policies and roles that these rows link to first, so that the rows grant no less than in the
        primary.
        """
        tables = self._store.tables
        for kind, field, table in (
            (POLICY_KIND, "policies", tables.acl_policies),
            (ROLE_KIND, "roles", tables.acl_roles),
        ):
            links = {link.id for row in rows for link in getattr(row, field, None) or ()}
            if any(table.get(row_id(link)) is None for link in links):
                await self._replicate_once(kind, 0, secret)


def _is_another_token(local: Any, remote: Any) -> bool:
    """Return whether a token was recreated with the same accessor. Its hash covers neither secret nor expiration."""
    if not isinstance(local, ACLToken):
        return False
    return unix_ns(local.create_time) != unix_ns(remote.create_time) or remote.secret_id not in (
        "",
        HIDDEN,
        local.secret_id,
    )


def _rows_with_name_conflicts(local: Mapping[str, Any], remote: Mapping[str, Any]) -> list[Any]:
    """Return the local policies or roles whose names now belong to other rows in the primary.

    Names must be unique, so these rows are temporarily renamed to their IDs until they are replicated.
    """
    ids_by_name = {fold(row.name): key for key, row in remote.items()}
    return [
        replace(row, name=key, hash=None) for key, row in local.items() if ids_by_name.get(fold(row.name), key) != key
    ]


def _batches(rows: Sequence[Any]) -> Iterator[list[Any]]:
    """Split the rows into batches of about `BATCH_BYTES`."""
    part: list[Any] = []
    size = 0
    for row in rows:
        part.append(row)
        size += len(msgpack.encode(row))
        if size >= BATCH_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part
