"""The leader's shortcut for simple KV writes, from both its own agent and remote agents.

Implements `agent.write_shortcuts.WriteShortcuts`.
"""

from __future__ import annotations

from functools import partial

from pyconsul_agent.acl.access import ANY_CALLER_CALL_BYTES_MAX
from pyconsul_agent.acl.methods import may_set_key
from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.errors import DecodeError, QuotaExceeded, Retryable, RPCError
from pyconsul_agent.runtime.rpc.served_streams import ShortcutHandler
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.calls.request_limits import RequestLimiter
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.endpoints.kvs import APPLY_FAILED, held_by_another
from pyconsul_agent.server.quota.enforcement import Quota
from pyconsul_agent.server.reads.read_shortcuts import known_caller
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_APPLY
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.raft import single_chunk_extensions
from pyconsul_agent.wire.read_shortcuts import ReplyCallback
from pyconsul_agent.wire.write_shortcuts import FALSE, TRUE

SHORTCUT_OPERATIONS = frozenset({"set", "cas", "lock", "unlock", "delete", "delete-cas"})
_KVS_TYPE_BYTE = bytes((CommandType.KVS,))


class ServerWrites:
    """Proposes KV writes like `KVS.Apply`, and counts them like `server.calls.metered`.

    `serve_other_calls` serves all other methods.
    """

    def __init__(
        self,
        core: Core,
        dispatcher: Dispatcher,
        limiter: RequestLimiter,
        tokens: TokenResolver,
        quota: Quota,
        serve_other_calls: ShortcutHandler,
    ) -> None:
        self.datacenter = core.config.datacenter
        self._raft = core.raft
        self._store = core.store
        self._proposed_requests = core.machine.proposed
        self._now = core.env.clock.monotonic
        self._log = core.log.named("rpc")
        self._meter = core.meters.rpc
        self._latency_samples = core.meters.rpc.method(KVS_APPLY.metric)
        self._dispatcher = dispatcher
        self._limiter = limiter
        self._tokens = tokens
        self._quota = quota
        self._serve_other_calls = serve_other_calls
        self._has_acls = core.config.acl is not None

    def is_open(self) -> bool:
        return not self._limiter.limits_writes and self._dispatcher.can_serve_writes()

    def write(self, body: bytes, on_reply: ReplyCallback) -> bool:
        return self._propose(msgpack.decode(KVSRequest, body), body, partial(self._on_proposal_done, on_reply, True))

    def serve(self, name: str, body: bytes, on_reply: ReplyCallback) -> None:
        """Serve a call that came over the network: a `runtime.rpc.served_streams.ShortcutHandler`."""
        if name != KVS_APPLY.name:
            self._serve_other_calls(name, body, on_reply)
        elif len(body) <= ANY_CALLER_CALL_BYTES_MAX and self.is_open() and self._serve_write(body, on_reply):
            self._meter.record_network_call()
        else:
            on_reply(None)

    def _serve_write(self, body: bytes, on_reply: ReplyCallback) -> bool:
        # The request is re-encoded for the log. The caller's bytes could hold a field twice, or in a form that only our
        # decoder accepts, and a Consul server would then apply something other than what was authorized here.
        try:
            request = msgpack.decode(KVSRequest, body)
        except DecodeError:  # the general path reports it, or reads the rest of the request
            return False
        return self._propose(request, msgpack.encode(request), partial(self._on_proposal_done, on_reply, False))

    def _propose(self, request: KVSRequest, body: bytes, on_done: partial[None]) -> bool:
        """Propose a request that is encoded in `body`. Return False if it needs the general path."""
        entry = request.dir_ent
        if request.op not in SHORTCUT_OPERATIONS or request.datacenter != self.datacenter or request.expire_after:
            return False
        if not entry.key or (request.op == "lock" and not self._can_lock_now(entry)):
            return False
        extensions = None
        actor = ""
        if self._has_acls:
            caller = known_caller(self._tokens, request.token)
            if caller is None or not may_set_key(caller.authorizer, entry.key):
                return False
            extensions = single_chunk_extensions(actor) if (actor := caller.actor) else None
        if self._quota.is_near_limit:
            try:
                self._quota.admit(KVS_APPLY.name, request, actor)
            except QuotaExceeded, Retryable:  # the general path reports or retries it
                return False
        self._proposed_requests.remember(body, request)
        return self._raft.propose(_KVS_TYPE_BYTE + body, on_done, extensions)

    def _can_lock_now(self, entry: DirEntry) -> bool:
        """Return whether `KeyValues.write` would propose this lock request without waiting."""
        if not self._dispatcher.can_serve_reads(False) or held_by_another(self._store, entry):
            return False
        return self._store.lock_delays.remaining_s(entry.key, self._now()) <= 0

    def _on_proposal_done(self, on_reply: ReplyCallback, is_own: bool, result: object, seconds: float) -> None:
        """Report what the state machine returned, or the error that ended the proposal."""
        has_failed = isinstance(result, Exception)
        self._latency_samples.add(seconds * 1000)
        if is_own:
            self._meter.record_own_call(failed=has_failed)
        try:
            if has_failed:
                self._meter.record_request(seconds, read=False, consistent=False, failed=True)
                on_reply(RPCError(f"{APPLY_FAILED}{result}"))
            else:
                on_reply(TRUE if result is True else FALSE)
        except Exception as error:  # this runs in Raft's task, which a client connection error must not stop
            log_failure(self._log, "No response sent for a write", error, method=KVS_APPLY.name)
