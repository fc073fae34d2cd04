"""A server's fast path for simple reads, from both its own agent and remote agents.

Implements `agent.read_shortcuts.Reads`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, TypeVar

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.methods import may_get_key
from pyconsul_agent.acl.resolved import ResolvedToken, TokenResolver
from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.env import inline
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.runtime.rpc.relay import Relay
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.dispatch import Dispatcher
from pyconsul_agent.server.later_requests import decode_call
from pyconsul_agent.server.metered import LOOKUPS, lookup_counter
from pyconsul_agent.server.request_limits import RequestLimiter
from pyconsul_agent.state import kv
from pyconsul_agent.state.store import CATALOG, KV
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_GET, Method
from pyconsul_agent.structs.slices import LARGE, rows_in
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.read_shortcuts import NOT_BLOCKING, Answered, KeptReply, KeyReplies, is_plain, split_key_call

ReplyT = TypeVar("ReplyT")

_SHOWING: dict[str, tuple[Method[Any, Any], ...]] = {
    KV: (KVS_GET, methods.KVS_LIST, methods.KVS_LIST_KEYS),
    CATALOG: (
        methods.CATALOG_LIST_NODES,
        methods.CATALOG_LIST_SERVICES,
        methods.CATALOG_NODE_SERVICES,
        methods.CATALOG_NODE_SERVICE_LIST,
        methods.CATALOG_SERVICE_NODES,
        methods.HEALTH_CHECKS_IN_STATE,
        methods.HEALTH_NODE_CHECKS,
        methods.HEALTH_SERVICE_CHECKS,
        methods.HEALTH_SERVICE_NODES,
    ),
}
METHODS = {method.name: (method, part) for part, reads in _SHOWING.items() for method in reads}
"""The cacheable read methods. Each reply depends only on the request, the permissions and one part of the state."""

CALLS_MAX = 4096
CALL_BYTES_MAX = 1024
REPLY_BYTES_MAX = 512 * 1024
REPLIES_BYTES_MAX = 8 * 1024 * 1024


def known_caller(tokens: TokenResolver, secret: str) -> ResolvedToken | None:
    """Resolve a token without waiting. Returns None if it must be fetched or is invalid.

    The general path then reports and counts the error.
    """
    try:
        return tokens.at_once(secret)
    except RPCError:
        return None


def known_rights(tokens: TokenResolver, secret: str) -> Authorizer | None:
    """Return a token's permissions if it can be resolved without waiting, and None otherwise."""
    who = known_caller(tokens, secret)
    return None if who is None else who.authorizer


class _KnownCall:
    """A cached call and its last reply, with the state version and permissions for which that reply is valid."""

    __slots__ = ("count", "made_under", "reply", "request")

    def __init__(self, request: Any) -> None:
        self.request = request
        self.made_under: Hashable | None = None
        self.reply: KeptReply | None = None
        self.count: Callable[[], None] | None = None


class ServerReads:
    """Serves plain reads from cached bytes when the dispatcher allows it, and counts them like `server.metered`."""

    def __init__(self, core: Core, dispatcher: Dispatcher, limiter: RequestLimiter, tokens: TokenResolver) -> None:
        self.datacenter = core.config.datacenter
        self._store = core.store
        self._raft = raft = core.raft
        self._log = core.log.named("rpc")
        self._meter = meter = core.meters.rpc
        self._dispatcher = dispatcher
        self._limiter = limiter
        self._tokens = tokens
        self._has_acls = core.config.acl is not None
        self._key_replies = KeyReplies()
        self._key_calls = BoundedCache[tuple[bytes, bytes], Any](CALLS_MAX)
        """Decoded `KVS.Get` requests, keyed by their bytes before and after the key."""
        self._calls: dict[tuple[str, bytes], _KnownCall] = {}
        self._asked_once = BoundedCache[int, None](CALLS_MAX)
        """Hashes of calls. A call is cached only when it is repeated, so unique calls take no memory."""
        self._reply_bytes = 0
        self._unproven: list[tuple[bytes, str, Answered]] = []
        """The key, token and callback of each consistent read in this loop iteration."""
        to_leader = partial(
            Relay,
            core.pool,
            self._log,
            shared=True,
            server=lambda: core.directory.server_at(raft.leader_address),
            retries=lambda server, error, took_s: error.may_retry(is_read=True),
        )
        self._own = to_leader(count=meter.own_reads)
        self._relayed = to_leader(count=meter.network_reads)

    # --- for this agent -------------------------------------------------------------------------------------------

    def forwards(self, stale: bool) -> bool:
        return not stale and not self._limiter.limits_reads and self._dispatcher.forwards_reads()

    def forward(self, name: str, body: bytes, stale: bool, answered: Answered) -> None:
        self._own.forward(name, body, answered)

    def key(self, key: bytes, secret: str, stale: bool) -> DirEntry | int | None:
        if self._limiter.limits_reads or not self._dispatcher.answers_reads(stale):
            return None
        if self._has_acls and ((rights := known_rights(self._tokens, secret)) is None or not may_get_key(rights, key)):
            return None
        if stale and not self._raft.leader_address:
            return None
        return self._store.tables.kvs.rows.get(key) or max(1, self._store.index(kv.KVS, kv.TOMBSTONES))

    def answer(self, method: Method[Any, ReplyT], request: Any) -> ReplyT | RPCError | None:
        if method.name not in METHODS or request.require_consistent or self._conditions(method.name, request) is None:
            return None
        reply: ReplyT | RPCError | None = self._dispatcher.read_now(method.name, request)
        if reply is not None:
            self._meter.own_reads(1, isinstance(reply, RPCError))
        return reply

    def stale_stamp(self, part: str) -> Hashable | None:
        return self._stamp(part, stale=True) if part in _SHOWING else None

    def last_contact(self) -> int:
        return 0 if self._raft.is_leader else duration(self._raft.last_contact_s or 0.0)

    def _stamp(self, part: str, *, stale: bool) -> Hashable | None:
        if self._limiter.limits_reads or not self._dispatcher.answers_reads(stale):
            return None
        return self._store.version(part), bool(self._raft.leader_address)

    def _conditions(self, name: str, request: Any) -> Hashable | None:
        """Return what a reply depends on besides its request, or None if this server cannot serve it immediately."""
        stamp = self._stamp(METHODS[name][1], stale=request.allow_stale)
        rights = None if stamp is None else known_rights(self._tokens, request.token)
        return None if rights is None else (stamp, rights)

    # --- for other agents -----------------------------------------------------------------------------------------

    def serve(self, name: str, body: bytes, answered: Answered) -> None:
        """Serve or forward a call that came over the network. A `runtime.rpc.served_streams.ServePlain`."""
        outcome: bytes | RPCError | None = None
        request = None
        if name in METHODS and len(body) <= CALL_BYTES_MAX and NOT_BLOCKING in body:
            try:
                if name != KVS_GET.name:
                    request, outcome = self._serve_other(name, body)
                elif (call := self._key_call(body)) is not None:
                    request, key = call
                    if not request.require_consistent:
                        outcome = self._key_reply(key, request.token, request.allow_stale)
                    elif not request.allow_stale and self._stamp(KV, stale=False) is not None:
                        self._after_proof(key, request.token, answered)
                        return
            except RPCError:
                # The request is invalid. The general path reports that to the caller.
                pass
            # The session must continue. The general path produces the response.
            except Exception as error:
                self._log.error("RPC handler failed", method=name, error=f"{type(error).__name__}: {error}")
        if outcome is not None:
            self._meter.network_reads(1, isinstance(outcome, RPCError))
        elif request is not None and self.forwards(request.allow_stale):
            self._relayed.forward(name, body, answered)
            return
        answered(outcome)

    def _decoded(self, name: str, body: bytes) -> Any:
        """Decode a request. Returns None unless it is a single complete read that qualifies for the fast path."""
        method = METHODS[name][0]
        try:
            request = decode_call(method, body)
        except (DecodeError, RPCError):
            return None
        return request if is_plain(method, request, self.datacenter) else None

    def _key_call(self, body: bytes) -> tuple[Any, bytes] | None:
        """Return a request with this call's options, and the call's key.

        Returns None if the fast path does not apply.
        """
        parts = split_key_call(body)
        if parts is None:
            return None
        before, key, after = parts
        request = self._key_calls.get((before, after))
        if request is None:
            request = self._decoded(KVS_GET.name, body)
            if request is None or request.key != key:
                return None
            self._key_calls.put((before, after), request)
        return request, key

    def _key_reply(self, key: bytes, secret: str, stale: bool) -> bytes | None:
        found = self.key(key, secret, stale)
        return None if found is None else self._key_replies.encode(found, self.last_contact() if stale else 0)

    def _after_proof(self, key: bytes, secret: str, answered: Answered) -> None:
        if not self._unproven:
            loop = asyncio.get_running_loop()
            loop.call_soon(lambda: inline.start(loop, self._prove_and_answer()))
        self._unproven.append((key, secret, answered))

    async def _prove_and_answer(self) -> None:
        """Serve the queued consistent reads after one shared leadership check. If it fails, use the general path."""
        # Take the batch before the round starts. A read that arrives later needs a new round: the followers may have
        # confirmed this one and then elected another leader, which acknowledged a write before that read arrived.
        reads, self._unproven = self._unproven, []
        try:
            await self._dispatcher.prove()
            is_proven = True
        except RPCError:
            is_proven = False
        for key, secret, answered in reads:
            reply = self._key_reply(key, secret, False) if is_proven else None
            if reply is not None:
                self._meter.network_reads(1, False)
            answered(reply)

    def _serve_other(self, name: str, body: bytes) -> tuple[Any, bytes | RPCError | None]:
        """Return the decoded request if it qualifies for the fast path, and its reply if this server can serve it."""
        call = self._calls.get((name, body))
        if call is None:
            if (request := self._decoded(name, body)) is None:
                return None, None
            call = _KnownCall(request)
            if (mark := hash((name, body))) in self._asked_once:
                if len(self._calls) >= CALLS_MAX:
                    self._forget_calls()
                self._calls[name, body] = call
            else:
                self._asked_once.put(mark, None)
        conditions = self._conditions(name, call.request)
        if conditions is None:
            return call.request, None
        if call.reply is not None and call.made_under == conditions:
            kept = call.reply.with_last_contact(self.last_contact())
            if kept is not None:
                if call.count is not None:
                    call.count()
                return call.request, kept
        return call.request, self._reply(name, call, conditions, keep=(name, body) in self._calls)

    def _reply(self, name: str, call: _KnownCall, conditions: Hashable, *, keep: bool) -> bytes | RPCError | None:
        reply = self._dispatcher.read_now(name, call.request)
        if reply is None or isinstance(reply, RPCError):
            return reply
        if rows_in(reply) > LARGE:
            return None
        data = msgpack.encode(reply)
        if keep and len(data) <= REPLY_BYTES_MAX:
            kept = KeptReply(data, reply.last_contact)
            self._reply_bytes += len(kept) - len(call.reply or b"")
            call.reply, call.made_under = kept, conditions
            call.count = lookup_counter(self._meter, name, call.request, reply) if name in LOOKUPS else None
            if self._reply_bytes > REPLIES_BYTES_MAX:
                self._forget_calls()
        return data

    def _forget_calls(self) -> None:
        self._calls.clear()
        self._reply_bytes = 0
