"""Handlers for the legacy RPC commands. The per-connection `handshake`, `monitor` and `stop` are in `server`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from pyconsul_agent.acl.access import ANY_VALID_TOKEN, Access, needs
from pyconsul_agent.agent.delegate import Delegate
from pyconsul_agent.errors import RPCError, UnknownMember
from pyconsul_agent.interfaces.ipc.gate import Peer
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.methods import INTERNAL_KEYRING_OPERATION
from pyconsul_agent.structs.operator import KeyringResponse
from pyconsul_agent.structs.requests import KeyringRequest
from pyconsul_agent.wire.go.gotypes import base64_problem
from pyconsul_agent.wire.ipc import (
    ForceLeave,
    Join,
    Joined,
    KeyOperation,
    KeyringAnswer,
    KeyringEntry,
    KeyringInfo,
    KeyringMessage,
    Members,
    member_row,
)

LOG_LEVELS = ("TRACE", "DEBUG", "INFO", "WARN", "ERR")
"""The log levels that a `monitor` request may specify."""

NO_KEYRING = "No keyring to modify (encryption not enabled)"
EMPTY_KEYRING = "Keyring is empty (encryption not enabled)"

_KEY_OPERATIONS = {"install-key": "install", "use-key": "use", "remove-key": "remove", "list-keys": "list"}
LIST_KEYS = "list-keys"
AGENT_READ = needs("agent:read", on="node")
AGENT_WRITE = needs("agent:write", on="node")


class LogMonitor(Protocol):
    """A subscription to the log; `dropped` counts the lines that did not fit its queue."""

    @property
    def dropped(self) -> int: ...

    def take(self) -> list[str]:
        """Remove and return all queued lines, oldest first."""


class OpenMonitor(Protocol):
    """A callable that subscribes to the log: the backlog, then lines at `level` or above. It calls `wake` for each."""

    def __call__(self, level: str, wake: Callable[[], None]) -> LogMonitor: ...


class IPCActions(Record):
    """The agent operations that commands can invoke. `reload` starts a reload without waiting for it."""

    leave: Callable[[], Awaitable[None]]
    reload: Callable[[], None]
    stats: Callable[[], Mapping[str, Mapping[str, str]]]
    monitor: OpenMonitor
    unmonitor: Callable[[Any], None]


class CommandResult(Record):
    """A command's response: an error message (empty on success), and a body if the command has one."""

    body: object | None = None
    error: str = ""


class Command(Record):
    """A command's definition. `form` is the type of the request body, and `empty` is the body sent with an error."""

    run: Callable[[Any, Peer], Awaitable[CommandResult]]
    access: Access
    form: type | None = None
    empty: object | None = None


class Handlers:
    """The handlers of the agent-level commands, which `table` lists by name."""

    def __init__(self, delegate: Delegate, actions: IPCActions, *, datacenter: str) -> None:
        self._delegate = delegate
        self._actions = actions
        self._datacenter = datacenter
        members = ANY_VALID_TOKEN.with_endpoint_check("node:read on each member")
        self.table: dict[str, Command] = {
            "members-lan": Command(self._members_lan, members, empty=Members(members=())),
            "members-wan": Command(self._members_wan, members, empty=Members(members=())),
            "join": Command(self._join, AGENT_WRITE, Join, Joined()),
            "force-leave": Command(self._force_leave, needs("operator:write"), ForceLeave),
            "leave": Command(self._leave, AGENT_WRITE),
            "stats": Command(self._stats, AGENT_READ, empty={}),
            "reload": Command(self._reload, AGENT_WRITE),
            **{name: self._key_command(name) for name in _KEY_OPERATIONS},
        }

    async def _members_lan(self, body: object, peer: Peer) -> CommandResult:
        return CommandResult(_members(self._delegate.lan_members(), peer))

    async def _members_wan(self, body: object, peer: Peer) -> CommandResult:
        return CommandResult(_members(self._delegate.wan_members(), peer))

    async def _join(self, body: Join, peer: Peer) -> CommandResult:
        addresses = list(body.existing or ())
        if not body.wan:
            return CommandResult(Joined(num=await self._delegate.join_lan(addresses)))
        if not self._delegate.is_server:
            return CommandResult(Joined(), "Must be a server to join WAN cluster")
        return CommandResult(Joined(num=await self._delegate.join_wan(addresses)))

    async def _force_leave(self, body: ForceLeave, peer: Peer) -> CommandResult:
        # compat: 0.7 and older said nothing about unknown nodes (test_force_leave_of_an_unknown_node_succeeds)
        with suppress(UnknownMember):
            await self._delegate.force_leave(body.node)
        return CommandResult()

    async def _leave(self, body: object, peer: Peer) -> CommandResult:
        await self._actions.leave()
        return CommandResult()

    async def _stats(self, body: object, peer: Peer) -> CommandResult:
        return CommandResult({section: dict(values) for section, values in self._actions.stats().items()})

    async def _reload(self, body: object, peer: Peer) -> CommandResult:
        self._actions.reload()
        return CommandResult()

    # --- keyring ----------------------------------------------------------------------------------------------

    def _key_command(self, name: str) -> Command:
        async def run(body: KeyOperation | None, peer: Peer) -> CommandResult:
            return CommandResult(await self._key_operation(name, body or KeyOperation(), peer.secret))

        # The body of a `list-keys` request arrives late or not at all (see `server`).
        body_type = None if name == LIST_KEYS else KeyOperation
        return Command(run, needs("keyring:read" if name == LIST_KEYS else "keyring:write"), body_type, KeyringAnswer())

    async def _key_operation(self, name: str, body: KeyOperation, token: str) -> KeyringAnswer:
        if not self._delegate.is_server:
            raise RPCError("keyring operations must run against a server node")
        if self._delegate.stats().get("serf_lan", {}).get("encrypted") != "true":
            return self._unencrypted_responses(name, body.key)
        request = KeyringRequest(
            operation=_KEY_OPERATIONS[name],
            key=body.key,
            datacenter=self._datacenter,
            relay_factor=body.relay_factor,
            token=token,
        )
        reply = await self._delegate.call(INTERNAL_KEYRING_OPERATION, request)
        return keyring_response(reply.responses or ())

    def _unencrypted_responses(self, name: str, key: str) -> KeyringAnswer:
        """Build the responses of an unencrypted pool without querying its nodes, since encryption is pool-wide."""
        text = EMPTY_KEYRING if name == LIST_KEYS else NO_KEYRING
        problem = None if name == LIST_KEYS else base64_problem(key)
        responses = []
        for is_wan, members in ((True, self._delegate.wan_members()), (False, self._delegate.lan_members())):
            alive_names = [member.name for member in members if member.status is MemberStatus.ALIVE]
            if not alive_names:
                continue
            if problem:
                responses.append(KeyringResponse(wan=is_wan, datacenter=self._datacenter, error=problem))
                continue
            count = len(alive_names)
            responses.append(
                KeyringResponse(
                    wan=is_wan,
                    datacenter=self._datacenter,
                    messages=dict.fromkeys(alive_names, text),
                    num_nodes=count,
                    error=f"{count}/{count} nodes reported failure",
                )
            )
        return keyring_response(responses)


def _members(members: Sequence[Member], peer: Peer) -> Members:
    return Members(members=tuple(member_row(member) for member in members if peer.rights.node_read(member.name)))


def keyring_response(responses: Sequence[KeyringResponse]) -> KeyringAnswer:
    """Convert the pools' responses to rows. An empty list of rows is encoded as nil."""
    info = []
    keys = []
    messages = []
    for response in responses:
        pool = "WAN" if response.wan else "LAN"
        pool_fields = {"datacenter": response.datacenter, "pool": pool}
        info.append(KeyringInfo(**pool_fields, num_nodes=response.num_nodes, error=response.error))
        keys += [KeyringEntry(**pool_fields, key=key, count=count) for key, count in (response.keys or {}).items()]
        messages += [
            KeyringMessage(**pool_fields, node=node, message=text) for node, text in (response.messages or {}).items()
        ]
    return KeyringAnswer(info=tuple(info) or None, keys=tuple(keys) or None, messages=tuple(messages) or None)
