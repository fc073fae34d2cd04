"""A server's shortcut for simple reads, from both its own agent and remote agents.

Implements `agent.read_shortcuts.ReadShortcuts`.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.methods import may_get_key
from pyconsul_agent.acl.resolved import ResolvedToken, TokenResolver
from pyconsul_agent.aio import inline
from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.runtime.rpc.relay import Relay
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.calls.request_limits import RequestLimiter
from pyconsul_agent.server.calls.unsupported_requests import decode_call
from pyconsul_agent.server.core import Core
from pyconsul_agent.state import kv
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_GET, Method
from pyconsul_agent.structs.query_key import LIST_METHODS
from pyconsul_agent.wire.read_shortcuts import (
    NON_BLOCKING_MARKER,
    KeyReplyEncoder,
    ReplyCallback,
    is_plain_read,
    split_key_call,
)

SHORTCUT_METHODS = {KVS_GET.name: KVS_GET, **LIST_METHODS}

CALLS_MAX = 4096
CALL_BYTES_MAX = 1024


def known_caller(tokens: TokenResolver, secret: str) -> ResolvedToken | None:
    """Resolve a token without waiting. Returns None if it must be fetched or is invalid.

    The general path then reports and counts the error.
    """
    try:
        return tokens.resolve_nowait(secret)
    except RPCError:
        return None


def known_authorizer(tokens: TokenResolver, secret: str) -> Authorizer | None:
    """Return a token's permissions if it can be resolved without waiting, and None otherwise."""
    caller = known_caller(tokens, secret)
    return None if caller is None else caller.authorizer


class ServerReads:
    """Serves plain reads without a job when the dispatcher allows it, and counts them like `server.calls.metered`."""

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
        self._key_replies = KeyReplyEncoder()
        self._key_request_cache = BoundedCache[tuple[bytes, bytes], Any](CALLS_MAX)
        """Decoded `KVS.Get` requests, keyed by their bytes before and after the key."""
        self.decode = core.pool.decoder.decode
        self._awaiting_leader_check: list[tuple[bytes, str, ReplyCallback]] = []
        """The key, token and callback of each consistent read in this loop iteration."""
        make_forwarder = partial(
            Relay,
            core.pool,
            self._log,
            shares_calls=True,
            server=lambda: core.directory.server_at(raft.leader_address),
            should_retry=lambda server, error, elapsed_s: error.may_retry(is_read=True),
        )
        self._own_forwarder = make_forwarder(count=meter.record_own_reads)
        self._network_forwarder = make_forwarder(count=meter.record_network_reads)

    # --- for this agent -------------------------------------------------------------------------------------------

    def forwards(self, stale: bool) -> bool:
        return not stale and not self._limiter.limits_reads and self._dispatcher.forwards_reads()

    def forward(self, name: str, body: bytes, stale: bool, on_reply: ReplyCallback) -> None:
        self._own_forwarder.forward(name, body, on_reply)

    def key(self, key: bytes, secret: str, stale: bool) -> DirEntry | int | None:
        if self._limiter.limits_reads or not self._dispatcher.can_serve_reads(stale):
            return None
        if self._has_acls and (
            (authorizer := known_authorizer(self._tokens, secret)) is None or not may_get_key(authorizer, key)
        ):
            return None
        if stale and not self._raft.leader_address:
            return None
        return self._store.tables.kvs.rows.get(key) or max(1, self._store.index(kv.KVS, kv.TOMBSTONES))

    def answer[ReplyT](self, method: Method[Any, ReplyT], request: Any) -> ReplyT | RPCError | None:
        if method.name not in SHORTCUT_METHODS or request.require_consistent or not self._can_serve(request):
            return None
        reply: ReplyT | RPCError | None = self._dispatcher.read_now(method.name, request)
        if reply is not None:
            self._meter.record_own_reads(1, isinstance(reply, RPCError))
        return reply

    def last_contact(self) -> int:
        return 0 if self._raft.is_leader else duration(self._raft.last_contact_s or 0.0)

    def _allows_shortcut(self, stale: bool) -> bool:
        return not self._limiter.limits_reads and self._dispatcher.can_serve_reads(stale)

    def _can_serve(self, request: Any) -> bool:
        """Return whether this server may serve a read now, and knows its token."""
        return self._allows_shortcut(request.allow_stale) and known_caller(self._tokens, request.token) is not None

    # --- for other agents -----------------------------------------------------------------------------------------

    def serve(self, name: str, body: bytes, on_reply: ReplyCallback) -> None:
        """Serve or forward a call that came over the network. A `runtime.rpc.served_streams.ShortcutHandler`."""
        outcome: bytes | RPCError | None = None
        request = None
        if name in SHORTCUT_METHODS and len(body) <= CALL_BYTES_MAX and NON_BLOCKING_MARKER in body:
            try:
                if name != KVS_GET.name:
                    request = self._decode_read(name, body)
                    outcome = None if request is None else self._list_reply(name, request)
                elif (call := self._decode_key_call(body)) is not None:
                    request, key = call
                    if not request.require_consistent:
                        outcome = self._key_reply(key, request.token, request.allow_stale)
                    elif not request.allow_stale and self._allows_shortcut(stale=False):
                        self._queue_consistent_read(key, request.token, on_reply)
                        return
            except RPCError:
                # The request is invalid. The general path reports that to the caller.
                pass
            # The session must continue. The general path produces the response.
            except Exception as error:
                log_failure(self._log, "RPC handler failed", error, method=name)
        if outcome is not None:
            self._meter.record_network_reads(1, isinstance(outcome, RPCError))
        elif request is not None and self.forwards(request.allow_stale):
            self._network_forwarder.forward(name, body, on_reply)
            return
        on_reply(outcome)

    def _decode_read(self, name: str, body: bytes) -> Any:
        """Decode a request. Returns None unless it is a single complete read that qualifies for the shortcut."""
        method = SHORTCUT_METHODS[name]
        try:
            request = decode_call(method, body)
        except DecodeError, RPCError:
            return None
        return request if is_plain_read(method, request, self.datacenter) else None

    def _decode_key_call(self, body: bytes) -> tuple[Any, bytes] | None:
        """Return a request with this call's options, and the call's key.

        Returns None if the shortcut does not apply.
        """
        parts = split_key_call(body)
        if parts is None:
            return None
        before_key, key, after_key = parts
        request = self._key_request_cache.get((before_key, after_key))
        if request is None:
            request = self._decode_read(KVS_GET.name, body)
            if request is None or request.key != key:
                return None
            self._key_request_cache.put((before_key, after_key), request)
        return request, key

    def _key_reply(self, key: bytes, secret: str, stale: bool) -> bytes | None:
        result = self.key(key, secret, stale)
        return None if result is None else self._key_replies.encode(result, self.last_contact() if stale else 0)

    def _queue_consistent_read(self, key: bytes, secret: str, on_reply: ReplyCallback) -> None:
        if not self._awaiting_leader_check:
            loop = asyncio.get_running_loop()
            loop.call_soon(lambda: inline.start(loop, self._verify_leader_and_reply()))
        self._awaiting_leader_check.append((key, secret, on_reply))

    async def _verify_leader_and_reply(self) -> None:
        """Serve the queued consistent reads after one shared leadership check. If it fails, use the general path."""
        # Take the batch before the round starts. A read that arrives later needs a new round: the followers may have
        # confirmed this one and then elected another leader, which acknowledged a write before that read arrived.
        pending_reads, self._awaiting_leader_check = self._awaiting_leader_check, []
        try:
            await self._dispatcher.prove()
            is_leader_verified = True
        except RPCError:
            is_leader_verified = False
        except Exception as error:  # every caller needs a reply. The general path produces it.
            log_failure(self._log, "RPC handler failed", error, method=KVS_GET.name)
            is_leader_verified = False
        for key, secret, callback in pending_reads:
            try:
                reply = self._key_reply(key, secret, False) if is_leader_verified else None
            except Exception as error:  # as above
                log_failure(self._log, "RPC handler failed", error, method=KVS_GET.name)
                reply = None
            if reply is not None:
                self._meter.record_network_reads(1, False)
            callback(reply)

    def _list_reply(self, name: str, request: Any) -> bytes | RPCError | None:
        """Return the encoded reply or the error, or None unless this server can produce it without waiting."""
        reply = self._dispatcher.read_now(name, request) if self._can_serve(request) else None
        if reply is None or isinstance(reply, RPCError):
            return reply
        try:
            next(self._dispatcher.encoded_replies.encode(SHORTCUT_METHODS[name], request, reply))
        except StopIteration as done:
            encoded_reply: bytes = done.value
            return encoded_reply
        return None
