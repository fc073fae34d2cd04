"""The tree of exceptions that the packages share. An error that concerns one module is defined in that module.

::

    ConsulError
    ├── DecodeError             bytes of a peer or a file that do not fit their format
    ├── ConfigError             an option, flag or configuration file that cannot be used
    ├── RPCError                an answer to a caller; its text is part of the protocol
    │   ├── Unsent              the call never left this agent
    │   ├── Disconnected        the connection failed, not the call (outcome unknown)
    │   ├── Retryable           nothing was done, and the cause may pass
    │   │   └── NoLeader        "No cluster leader"
    │   ├── NotLeader           "node is not the leader"
    │   ├── NoServers           "No known Consul servers"
    │   ├── NoPathToDatacenter  "No path to datacenter"
    │   ├── Refused             by any agent: Forbidden, UnknownToken
    │   │   ├── PermissionDenied  "Permission denied", by this agent
    │   │   └── TokenNotFound     "ACL not found", by this agent
    │   ├── ACLsDisabled, UnknownMethod, NotRegistered, LeaderBusy
    │   ├── UnknownMember, UnknownQuery, UnknownEntryKind, LegacyIDRefused, BootstrapOver
    │   └── TooManyCalls        by any agent; SigningRateLimited
    │       └── RPCRateExceeded "RPC rate limit exceeded", by this agent
    ├── RaftError               a proposal that was not, or may not have been, committed
    │   ├── LeadershipLost      "leadership lost while committing log" (outcome unknown)
    │   ├── LeadershipTransferInProgress  "leadership transfer in progress"
    │   ├── RestoredWhileCommitting  "snapshot restored while committing log"
    │   └── EnqueueTimeout      "timed out enqueuing operation"
    ├── StorageError            the disk failed; the process must stop
    └── NetError                a dial, reset or time-out, mapped from the operating system in `env`
        ├── DialError
        │   └── DialRefused     nobody listens there (evidence of death)
        ├── ConnectionLost
        └── NetTimeout
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self


@contextmanager
def naming(path: str) -> Iterator[None]:
    """Give an OSError the path that it lacks: who writes to an open file is told only the reason."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise


def reason_of(error: OSError) -> str:
    """What the system says of a file, as Go puts it."""
    text = (error.strerror or str(error)).lower()
    return f"{error.filename}: {text}" if error.filename else text


TEXT_MAX = 8192
"""Characters of an error text that a caller is sent."""


def bounded(text: str) -> str:
    """An error text for a caller. It may quote the request, once for each of its faults."""
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}... ({len(text) - TEXT_MAX} more characters)"


class ConsulError(Exception):
    """Base class of every error of this package."""


class DecodeError(ConsulError):
    """Bytes that do not fit their format. `offset` is where, when the codec knows."""

    def __init__(self, reason: str, *, offset: int | None = None) -> None:
        super().__init__(reason if offset is None else f"{reason} (offset {offset})")
        self.reason = reason
        self.offset = offset


class ConfigError(ConsulError):
    """A configuration that cannot be used; the text is one clear line for the operator."""


class RPCError(ConsulError):
    """An error answered to an RPC caller. `str(error)` is the text on the wire; clients match on it.

    Only the text crosses an RPC. `RPCError(text)` gives it its class again, by `_class_of`, so that no caller has to
    search it.
    """

    def __new__(cls, *arguments: object, **named: object) -> Self:
        kind: Any = _class_of(str(arguments[0])) if cls is RPCError and arguments else cls
        made: Self = ConsulError.__new__(kind, *arguments)
        return made

    def may_retry(self, *, is_read: bool) -> bool:
        """Whether the same call may be made again: nothing can have been done, or doing it twice does no harm."""
        return isinstance(self, Retryable) or (is_read and isinstance(self, Disconnected))


class Unsent(RPCError):
    """The call never left this agent."""


class Disconnected(RPCError):
    """The connection failed, not the call: a write may or may not have been done."""


class _DisconnectedAtOnce(Unsent, Disconnected):
    """The server closed the connection before the call was sent."""


class Retryable(RPCError):
    """Nothing was done, and the same call may succeed soon."""


class Refused(RPCError):
    """This agent or another has refused the token."""


class Forbidden(Refused):
    """The token lacks a permission."""


class UnknownToken(Refused):
    """There is no such token."""


class ACLsDisabled(RPCError):
    """The server that was asked runs without ACLs."""


class UnknownMethod(RPCError):
    """The server is of a version without this method."""


class NotRegistered(RPCError):
    """The catalog lacks the service or check that a write names."""


class UnknownMember(RPCError):
    """No gossip pool of this agent has a member of that name."""


class UnknownQuery(RPCError):
    """There is no such prepared query."""


class UnknownEntryKind(RPCError):
    """The server does not have this kind of config entry."""


class LegacyIDRefused(RPCError):
    """A write would set or change the ID of an intention."""


class BootstrapOver(RPCError):
    """The first management token has been made already."""


class TooManyCalls(RPCError):
    """A rate limit of this agent or another."""


class LeaderBusy(RPCError):
    """The leader's limit on writes; no other server would take the call."""


class SigningRateLimited(TooManyCalls):
    """The CA signs no more certificates for now."""


RETRY_ELSEWHERE = "rate limit exceeded, try again with a different server"
RETRY_LATER = "rate limit exceeded for operation that can only be performed by the leader, try again later"
"""Refusals by a server's `limits.request_limits`."""


class NoLeader(Retryable):
    """No leader was known for as long as the hold time-out."""

    def __init__(self, text: str = "No cluster leader") -> None:
        super().__init__(text)


class NotLeader(RPCError):
    """This server is not, or no longer, the leader; nothing was done."""

    def __init__(self, text: str = "node is not the leader") -> None:
        super().__init__(text)


class NoServers(RPCError):
    """A client agent knows no server."""

    def __init__(self, text: str = "No known Consul servers") -> None:
        super().__init__(text)


class NoPathToDatacenter(RPCError):
    """No server of that datacenter is known."""

    def __init__(self, text: str = "No path to datacenter") -> None:
        super().__init__(text)


class PermissionDenied(Forbidden):
    """The token does not allow it. `lacks` is the missing permission, as `key:write`, and `on` the name it is for."""

    def __init__(self, text: str = "Permission denied", *, lacks: str = "", on: str | bytes = "") -> None:
        super().__init__(text)
        self.lacks = lacks
        self.on = on


class TokenNotFound(UnknownToken):
    """The caller's secret belongs to no token, or to one whose time is over."""

    def __init__(self, text: str = "ACL not found") -> None:
        super().__init__(text)


class RPCRateExceeded(TooManyCalls):
    """The client agent's own limit on calls per second."""

    def __init__(self, text: str = "RPC rate limit exceeded") -> None:
        super().__init__(text)


UNSENT_PREFIX = "rpc error getting client: "
"""Only at the beginning of a text: after a hop, the call has left this agent."""

_BY_PHRASE = (
    ("ACL not found", UnknownToken),
    ("Permission denied", Forbidden),
    ("ACL support disabled", ACLsDisabled),
    ("rpc: can't find", UnknownMethod),
    ("Missing service registration", NotRegistered),
    ("Unknown service", NotRegistered),
    ("Unknown check", NotRegistered),
    ("Rate limit reached, try again later", SigningRateLimited),
    ("RPC rate limit exceeded", TooManyCalls),
    (RETRY_ELSEWHERE, TooManyCalls),
    (RETRY_LATER, LeaderBusy),
    (str(NoLeader()), NoLeader),
    ("please resubmit call for rechunking", Retryable),
    (str(NoPathToDatacenter()), NoPathToDatacenter),
    ("Query not found", UnknownQuery),
    ("invalid config entry kind", UnknownEntryKind),
    (".LegacyID: cannot set this field", LegacyIDRefused),
    ("ACL bootstrap no longer allowed", BootstrapOver),
)


def _class_of(text: str) -> type[RPCError]:
    """The one place where the text of an RPC's error is searched. The first phrase that matches counts."""
    is_eof = text == "EOF" or text.endswith(": EOF") or "stream closed" in text or "session shutdown" in text
    if text.startswith(UNSENT_PREFIX):
        return _DisconnectedAtOnce if is_eof else Unsent
    return next((kind for phrase, kind in _BY_PHRASE if phrase in text), Disconnected if is_eof else RPCError)


class RaftError(ConsulError):
    """A proposal that was not committed, or whose outcome is unknown."""


class LeadershipLost(RaftError):
    """The leader stepped down while the entry was in flight: it may or may not be committed later."""

    def __init__(self, text: str = "leadership lost while committing log") -> None:
        super().__init__(text)


class NoSuccessor(RaftError):
    """Those who could take leadership over are leaving themselves; the leader leads on."""


class LeadershipTransferInProgress(RaftError):
    """The leader is handing over and takes no proposals; nothing was done."""

    def __init__(self, text: str = "leadership transfer in progress") -> None:
        super().__init__(text)


class RestoredWhileCommitting(RaftError):
    """A user restore replaced the log under the entry."""

    def __init__(self, text: str = "snapshot restored while committing log") -> None:
        super().__init__(text)


class CannotBeSpared(RaftError):
    """A server is not removed: those that answer and would remain are no quorum. Nothing was done."""

    def __init__(self, text: str = "the remaining servers would have no quorum") -> None:
        super().__init__(text)


class EnqueueTimeout(RaftError):
    """The proposal queue stayed full."""

    def __init__(self, text: str = "timed out enqueuing operation") -> None:
        super().__init__(text)


class StartAgain(ConsulError):
    """An agent must be stopped and made anew, in the same process."""


class Removed(ConsulError):
    """This machine was removed from its cluster, or its restore was needless: no further start can succeed."""


class StorageError(ConsulError):
    """Durable storage failed. Never retried: the process must stop."""


class StorageDamaged(StorageError):
    """The disk works, but what raft stored on it is corrupt or partly gone."""


class NetError(ConsulError):
    """A network operation failed; `env` maps the operating system's errors to this family."""


class IDTaken(NetError):
    """A join was refused because another living node has our ID."""


class DialError(NetError):
    """A connection could not be made."""


class DialRefused(DialError):
    """The peer's host answered that nobody listens there."""


class ConnectionLost(NetError):
    """The peer closed or reset the connection in the middle of something."""


class NetTimeout(NetError):
    """The peer did not answer in time."""


def multi_error(problems: Sequence[str]) -> str:
    """Problems as Consul lists them, empty if there are none."""
    if not problems:
        return ""
    noun = "error" if len(problems) == 1 else "errors"
    return f"{len(problems)} {noun} occurred:\n" + "".join(f"\t* {problem}\n" for problem in problems) + "\n"


def one_line(text: str) -> str:
    """A list of errors ("2 errors occurred:" and a line each) as one line."""
    head, _, rest = text.partition("\n")
    if not rest:
        return text
    items = [line.strip().removeprefix("* ") for line in rest.splitlines() if line.strip()]
    return "; ".join(items if re.fullmatch(r"\d+ errors? occurred:", head) else [head, *items])
