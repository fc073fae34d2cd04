"""The fast path for simple KV writes at a server. Implements `agent.write_shortcuts.Writes`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.acl.methods import may_set_key
from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.dispatch import Dispatcher
from pyconsul_agent.server.endpoints.kvs import APPLY_FAILED
from pyconsul_agent.server.read_shortcuts import known_caller
from pyconsul_agent.server.request_limits import RequestLimiter
from pyconsul_agent.structs.methods import KVS_APPLY
from pyconsul_agent.wire.raft import one_piece

Ended = Callable[[Exception | None, float], None]


class ServerWrites:
    """Proposes as `KVS.Apply` does, and counts as `server.metered` does."""

    def __init__(self, core: Core, dispatcher: Dispatcher, limiter: RequestLimiter, tokens: TokenResolver) -> None:
        self.datacenter = core.config.datacenter
        self._raft = core.raft
        self._log = core.log.named("rpc")
        self._meter = core.meters.rpc
        self._samples = core.meters.rpc.method(KVS_APPLY.metric)
        self._dispatcher = dispatcher
        self._limiter = limiter
        self._tokens = tokens
        self._has_acls = core.config.acl is not None

    def is_open(self) -> bool:
        return not self._limiter.limits_writes and self._dispatcher.takes_writes()

    def propose(self, key: bytes, secret: str, command: bytes, ended: Ended) -> bool:
        extensions = None
        if self._has_acls:
            if (who := known_caller(self._tokens, secret)) is None or not may_set_key(who.authorizer, key):
                return False
            extensions = one_piece(actor) if (actor := who.actor) else None
        return self._raft.propose(command, partial(self._ended, ended), extensions)

    def _ended(self, ended: Ended, outcome: object, seconds: float) -> None:
        """`outcome` is None for a key that was set."""
        failed = outcome is not None
        self._samples.add(seconds * 1000)
        self._meter.own_call(failed=failed)
        if failed:
            self._meter.answered(seconds, read=False, consistent=False, failed=True)
        try:
            ended(RPCError(f"{APPLY_FAILED}{outcome}") if failed else None, seconds)
        except Exception as error:  # this runs in raft's task, which one client's connection must not end
            self._log.error("Write not answered", method=KVS_APPLY.name, error=f"{type(error).__name__}: {error}")
