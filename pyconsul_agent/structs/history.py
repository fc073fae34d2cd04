"""Requests and replies for the change journal, a pyconsul extension."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, GoTime, wire
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions, WriteRequest
from pyconsul_agent.structs.slices import HoldsRows, HoldsValue

KINDS = ("kv", "node", "service", "check", "config", "acl", "restore", "forget")
UNKNOWN, HIDDEN = "unknown", "hidden"
"""Placeholders for actors that are not reported."""
LIMIT_DEFAULT, LIMIT_MAX = 1000, 10_000
FROM_COMMAND, FROM_DEFAULT, FROM_CONFIGURATION = "command", "default", "configuration"
"""The possible sources of the list of key prefixes for which a server retains old values."""


class Change(GoStruct, HoldsValue):
    """A change that one commit made to a key, node, service instance, check, config entry or ACL object."""

    index: int = wire("Index", default=0)
    time_ns: int = wire("Time", default=0)
    kind: str = wire("Kind", default="")
    deleted: bool = wire("Deleted", default=False, omit_zero=True)
    key: bytes = wire("Key", default=b"", omit_zero=True)
    flags: int = wire("Flags", default=0, omit_zero=True)
    session: str = wire("Session", default="", omit_zero=True)
    has_value: bool = wire("HasValue", default=False, omit_zero=True)
    value: bytes | None = wire("Value", default=None, omit_zero=True)
    previous_index: int = wire("PreviousIndex", default=0, omit_zero=True)
    """The index of the version that was replaced or deleted, or 0 if its value is not kept."""
    previous_flags: int = wire("PreviousFlags", default=0, omit_zero=True)
    previous_value: bytes | None = wire("PreviousValue", default=None, omit_zero=True)
    node: str = wire("Node", default="", omit_zero=True)
    service_id: str = wire("ServiceID", default="", omit_zero=True)
    service_name: str = wire("ServiceName", default="", omit_zero=True)
    check_id: str = wire("CheckID", default="", omit_zero=True)
    status: str = wire("Status", default="", omit_zero=True)
    previous_status: str = wire("PreviousStatus", default="", omit_zero=True)
    actor: str = wire("Actor", default="", omit_zero=True)
    """The actor that made the change, or empty if unknown."""
    action: str = wire("Action", default="", omit_zero=True)
    is_new: bool = wire("IsNew", default=False, omit_zero=True)
    """Whether a key is known not to have existed before."""
    was_temporary: bool = wire("WasTemporary", default=False, omit_zero=True)
    """Whether the replaced version of a key is known to have had an expiry, or was deleted while a session held it."""
    previous_session: str = wire("PreviousSession", default="", omit_zero=True)
    output: str = wire("Output", default="", omit_zero=True)
    fields: bytes = wire("Fields", default=b"", omit_zero=True)
    """The details of the change, encoded as JSON."""
    type: str = wire("Type", default="", omit_zero=True)
    """The type of the changed config entry or ACL object.

    A config entry's values are encoded `ConfigEntryResponse`s.
    """
    name: str = wire("Name", default="", omit_zero=True)
    id: str = wire("ID", default="", omit_zero=True)


class ChangesRequest(QueryOptions):
    """A request for changes after the index `after`. `min_query_index` only determines whether the call may block."""

    datacenter: str = wire("Datacenter", default="")
    follows: bool = wire("Follows", default=False)
    """Whether all changes after `after` are required. Otherwise the reply has whatever the journal contains."""
    after: int = wire("After", default=0)
    before: int = wire("Before", default=0)
    """If nonzero, return only changes below this index, and never block. 0 means no upper bound."""
    rest: bytes = wire("Rest", default=b"")
    """A pagination cursor. If set, return only the remaining keys that commit `after` deleted."""
    kinds: tuple[str, ...] | None = wire("Kinds", default=None)
    key: bytes = wire("Key", default=b"")
    prefix: bytes = wire("Prefix", default=b"")
    service: str = wire("Service", default="")
    node: str = wire("Node", default="")
    limit: int = wire("Limit", default=0)
    newest: bool = wire("Newest", default=False)
    values: bool = wire("Values", default=False)
    history: str = wire("History", default="", omit_zero=True)
    """The history ID of the log that the index `after` refers to, if the caller knows it."""
    node_checks: bool = wire("NodeChecks", default=False, omit_zero=True)
    type: str = wire("Type", default="", omit_zero=True)
    name: str = wire("Name", default="", omit_zero=True)
    op: str = wire("Op", default="", omit_zero=True)
    actor: str = wire("Actor", default="", omit_zero=True)
    since_ns: int = wire("Since", default=0, omit_zero=True)
    until_ns: int = wire("Until", default=0, omit_zero=True)


class IndexedChanges(QueryMeta):
    """The reply of `History.Changes`. `index` is the position from which to continue."""

    changes: tuple[Change, ...] | None = wire("Changes", default=None)
    more: bool = wire("More", default=False)
    """Whether a limit truncated the response."""
    rest: bytes = wire("Rest", default=b"")
    """If commit `index` was truncated, the cursor to pass as `rest` in the next request."""
    since_index: int = wire("SinceIndex", default=0)
    since_time: GoTime = wire("SinceTime", default=GoTime())
    gone: str = wire("Gone", default="")
    """Why the journal cannot guarantee all changes after the requested index. `index` is then the current one."""
    disabled: bool = wire("Disabled", default=False)
    """Whether the change journal is disabled on this server."""
    history: str = wire("History", default="")
    unattributed: bool = wire("Unattributed", default=False)
    knows_actors: bool = wire("KnowsActors", default=False)
    """Whether the server supports the filters that were added with actor tracking. Older releases ignore them."""


class RollbackRequest(WriteRequest):
    """A request to restore the keys under `prefix` to their state at `index`."""

    datacenter: str = wire("Datacenter", default="")
    prefix: bytes = wire("Prefix", default=b"")
    index: int = wire("Index", default=0)
    history: str = wire("History", default="")
    dry_run: bool = wire("DryRun", default=False)
    planned_at: int = wire("PlannedAt", default=0)
    """The index of the plan.

    The rollback fails if a key under the prefix was written after this index. If 0, the call uses the index of its own
    plan.
    """


class RollbackStep(GoStruct, HoldsValue):
    """The action that a rollback takes on one key."""

    key: bytes = wire("Key", default=b"")
    action: str = wire("Action", default="")
    flags: int = wire("Flags", default=0)
    value: bytes | None = wire("Value", default=None)


class RuntimeKeys(GoStruct):
    """A key, or the root of a tree, that holds runtime state, and the reason for saying so."""

    key: bytes = wire("Key", default=b"")
    reason: str = wire("Reason", default="")


class RollbackReply(GoStruct, HoldsRows):
    """The reply of `History.Rollback`. `index` identifies the state on which the plan is based."""

    index: int = wire("Index", default=0)
    done: bool = wire("Done", default=False)
    steps: tuple[RollbackStep, ...] | None = wire("Steps", default=None)
    locked: tuple[bytes, ...] | None = wire("Locked", default=None)
    missing: tuple[bytes, ...] | None = wire("Missing", default=None)
    skipped: tuple[RuntimeKeys, ...] | None = wire("Skipped", default=None)
    """The runtime state that is left alone, in addition to `locked`."""
    rewound: tuple[RuntimeKeys, ...] | None = wire("Rewound", default=None)
    """The state of programs that is rolled back, because the prefix names it."""
    refusal: str = wire("Refusal", default="")
    gone: str = wire("Gone", default="")
    history: str = wire("History", default="")


class ForgetRequest(WriteRequest):
    """A request to erase a key's values from all journals. For `History.ForgetTree`, the key is a prefix."""

    datacenter: str = wire("Datacenter", default="")
    key: bytes = wire("Key", default=b"")


class ForgetReply(GoStruct):
    """The reply to a `ForgetRequest`. `pending` names the servers that have not confirmed it."""

    index: int = wire("Index", default=0)
    pending: tuple[str, ...] | None = wire("Pending", default=None)


class KeepRequest(WriteRequest):
    """A request to set the key prefixes for which all journals retain values.

    `reset` reverts to each server's own configuration.
    """

    datacenter: str = wire("Datacenter", default="")
    prefixes: tuple[bytes, ...] | None = wire("Prefixes", default=None)
    reset: bool = wire("Reset", default=False)
    erase: bool = wire("Erase", default=False)
    """Whether the request may erase values that are currently retained."""


class KeptPrefixes(QueryMeta):
    """The key prefixes for which values are retained.

    If `would_erase` is not empty, a change was refused because it would erase values under those prefixes.
    """

    prefixes: tuple[bytes, ...] | None = wire("Prefixes", default=None)
    source: str = wire("Source", default="")
    pending: tuple[str, ...] | None = wire("Pending", default=None)
    would_erase: tuple[bytes, ...] | None = wire("WouldErase", default=None)


class JournalHeadRequest(WriteRequest):
    """A request for a server's journal position.

    The server waits briefly until it has completed the erasures requested by log entries up to `erased_through`.
    """

    erased_through: int = wire("ErasedThrough", default=0)


class JournalHead(GoStruct):
    """The position of one server's journal, and whether the requested erasures are complete."""

    index: int = wire("Index", default=0)
    history: str = wire("History", default="")
    has_erased: bool = wire("HasErased", default=False)
