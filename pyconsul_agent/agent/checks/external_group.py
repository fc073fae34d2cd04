"""This agent's membership in the group that runs external checks, and the members' reports.

Each member locks a key under `PREFIX` with a session. The session ends when gossip declares the agent dead, or no
earlier than `ttl_s` after its last renewal. The agent stops its checks at that earliest time.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import (
    KeyListRequest,
    KeyRequest,
    KVSRequest,
    NodeSpecificRequest,
    SessionRequest,
    SessionSpecificRequest,
)
from pyconsul_agent.structs.session import Session
from pyconsul_agent.wire.external_checks import PREFIX, REPORTS_PREFIX, Report, decode_report, encode_report

SESSION_NAME = "External checks"
TTL_S_MIN = 10.0


class CheckRunnerGroup:
    """This agent's membership in the group that shares the external checks."""

    def __init__(
        self, caller: RPCCaller, *, datacenter: str, node: str, token: Callable[[], str], ttl_s: float
    ) -> None:
        """Set up the membership. `ttl_s` is the minimum session TTL that the servers allow."""
        self._caller = caller
        self._datacenter = datacenter
        self._node = node
        self._token = token
        self._session = ""
        self._last_listing: object = None
        self._entries: tuple[DirEntry, ...] = ()
        self.ttl_s = max(ttl_s, TTL_S_MIN)

    @property
    def session(self) -> str:
        """The ID of the session that locks this agent's key."""
        return self._session

    async def publish(self, report: Report) -> None:
        """Replace this agent's report. Raises ConsulError."""
        entry = DirEntry(key=REPORTS_PREFIX + self._node.encode(errors="surrogateescape"), value=encode_report(report))
        request = KVSRequest(datacenter=self._datacenter, op="set", dir_ent=entry, token=self._token())
        await self._caller.call(methods.KVS_APPLY, request)

    def checks_with_expect(self) -> set[str]:
        """Return the checks that any agent has reported as having `Expect`, as of the last renewal."""
        expect_checks: set[str] = set()
        for entry in self._entries:
            if entry.key.startswith(REPORTS_PREFIX):
                try:
                    expect_checks.update(decode_report(entry.value or b"").expecting)
                except DecodeError:
                    continue  # the key was not written by a group member
        return expect_checks

    async def renew(self) -> tuple[str, ...]:
        """Join the group or extend the membership by `ttl_s`, and return all members' names. Raises ConsulError."""
        if not (self._session and await self._renew_session()):
            self._session = ""
            await self._end_earlier_sessions()
            session = Session(
                name=SESSION_NAME, node=self._node, behavior="delete", ttl=f"{self.ttl_s}s", node_checks=("serfHealth",)
            )
            self._session = await self._apply_session_op("create", session)
        own_key = PREFIX + self._node.encode(errors="surrogateescape")
        if (sessions_by_key := await self._fetch_locked_keys()).get(own_key) != self._session:
            entry = DirEntry(key=own_key, session=self._session)
            lock_request = KVSRequest(datacenter=self._datacenter, op="lock", dir_ent=entry, token=self._token())
            if not await self._caller.call(methods.KVS_APPLY, lock_request):
                raise RPCError(f"the key {PREFIX.decode()}{self._node} is locked by another session")
            if own_key not in (sessions_by_key := await self._fetch_locked_keys()):
                raise RPCError(f"the key {PREFIX.decode()}{self._node} cannot be read")
        return tuple(key.removeprefix(PREFIX).decode(errors="surrogateescape") for key in sessions_by_key)

    async def _renew_session(self) -> bool:
        request = SessionSpecificRequest(
            datacenter=self._datacenter, session_id=self._session, session=self._session, token=self._token()
        )
        return bool((await self._caller.call(methods.SESSION_RENEW, request)).sessions)

    async def _end_earlier_sessions(self) -> None:
        """Destroy the sessions left by a previous run of this agent.

        Otherwise they would hold the agent's key until they expired, and its share of the checks would not run.
        """
        request = NodeSpecificRequest(datacenter=self._datacenter, node=self._node, token=self._token())
        for session in (await self._caller.call(methods.SESSION_NODE_SESSIONS, request)).sessions or ():
            if session.name == SESSION_NAME:
                await self._apply_session_op("destroy", Session(id=session.id))

    async def _apply_session_op(self, op: str, session: Session) -> str:
        request = SessionRequest(datacenter=self._datacenter, op=op, session=session, token=self._token())
        return await self._caller.call(methods.SESSION_APPLY, request)

    async def _fetch_locked_keys(self) -> dict[bytes, str]:
        """Return the locked keys and their sessions. Reports may be large, so values are read only after a change."""
        list_request = KeyListRequest(datacenter=self._datacenter, prefix=PREFIX, token=self._token())
        names = await self._caller.call(methods.KVS_LIST_KEYS, list_request)
        if (names.index, names.keys) != self._last_listing:
            request = KeyRequest(datacenter=self._datacenter, key=PREFIX, token=self._token())
            self._entries = (await self._caller.call(methods.KVS_LIST, request)).entries or ()
            self._last_listing = names.index, names.keys
        return {entry.key: entry.session for entry in self._entries if entry.session}
