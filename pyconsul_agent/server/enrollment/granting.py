"""Serves the enrollment RPCs that need no certificate: names the CA to trust, and issues a machine's credentials."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes as PublicKey

from pyconsul_agent.env.base import Address, Clock
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.runtime.enrollment import certificates, grants
from pyconsul_agent.runtime.enrollment.exchange import WAIT_S
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.runtime.rpc.requests import RPCService
from pyconsul_agent.server.enrollment.admission import REMOVED
from pyconsul_agent.server.enrollment.rows import Rows
from pyconsul_agent.server.protocols import Remote
from pyconsul_agent.structs.enrollment import (
    ADMIT,
    CLIENT,
    GRANT,
    GREET,
    SERVER,
    AdmitRequest,
    GrantReply,
    GrantRequest,
    Greeting,
)
from pyconsul_agent.wire import msgpack, netrpc

REQUEST_BYTES_MAX = 4096
REPLICATION_LOOKS, REPLICATION_LOOK_S = 100, 0.05
"""How often and at what interval a server looks for the row that the leader has written."""
BEHIND = "this server has not caught up with the cluster yet"


class GrantService:
    """Implements `RPCService`; `others` answers the methods that are not enrollment's."""

    def __init__(
        self,
        identity_store: IdentityStore,
        rows: Rows,
        remote: Remote,
        clock: Clock,
        others: RPCService,
        *,
        lifetime_s: int,
        has_leader: Callable[[], bool],
        before_return: Callable[[], Awaitable[None]],
    ) -> None:
        self._identity_store = identity_store
        self._rows = rows
        self._remote = remote
        self._clock = clock
        self._others = others
        self._lifetime_s = lifetime_s
        self._has_leader = has_leader
        self._before_return = before_return

    async def serve(self, method_name: str, body: bytes, peer: Address) -> bytes:
        """Answer a call. Raises RPCError."""
        if method_name == GREET.name:
            trust = self._identity_store.trust
            return msgpack.encode(
                Greeting(
                    succession=trust.succession,
                    now=self._identity_store.now,
                    begins=trust.begins,
                    restored=trust.restored,
                    has_leader=self._has_leader(),
                )
            )
        if method_name != GRANT.name:
            return await self._others.serve(method_name, body, peer)
        if len(body) > REQUEST_BYTES_MAX:
            raise RPCError(f"the request is longer than {REQUEST_BYTES_MAX} bytes")
        try:
            request = msgpack.decode(GrantRequest, body)
            key = certificates.proven_key(request.csr, self._identity_store.fingerprint)
        except DecodeError as error:
            raise RPCError(netrpc.decoder_failed(error.reason)) from None
        except ValueError as error:
            raise RPCError(str(error)) from None
        return msgpack.encode(await self._reply(request, key))

    async def _reply(self, request: GrantRequest, key: PublicKey) -> GrantReply:
        own, fingerprint = self._identity_store, certificates.fingerprint(key)
        if fingerprint in own.trust.removed:
            return REMOVED
        if 0 < request.generation < own.trust.restored:
            await self._before_return()
        # A first request is the leader's even for a known key: its earlier one may have been cut short.
        if request.secret or not self._role(request.name, fingerprint):
            admitted = await self._admit(request, fingerprint)
            if admitted.refusal:
                return admitted
        if request.wait_ms > 0:
            deadline = self._clock.monotonic() + min(request.wait_ms / 1000, WAIT_S)
            await own.changed.until(lambda: own.trust.generation > request.generation, deadline)
        if fingerprint in own.trust.removed:
            return REMOVED
        if not (role := self._role(request.name, fingerprint)) or own.trust.generation < request.generation:
            raise RPCError(BEHIND)
        if request.wait_ms > 0 and own.trust.generation == request.generation:
            return GrantReply()
        return GrantReply(grant=grants.make_grant(own.trust, role, key, own.now, self._lifetime_s))

    async def _admit(self, request: GrantRequest, fingerprint: str) -> GrantReply:
        """The leader's answer, once this server knows the machine too."""
        reply = await self._remote(
            ADMIT,
            AdmitRequest(
                name=request.name, fingerprint=fingerprint, secret=request.secret, agent_token=request.agent_token
            ),
        )
        for _ in range(REPLICATION_LOOKS):
            if reply.refusal or self._role(request.name, fingerprint):
                break
            await sleep(REPLICATION_LOOK_S)
        return reply

    def _role(self, name: str, fingerprint: str) -> str:
        """Empty for an unknown key. Servers are known by the file, so that they find together without a quorum."""
        trust = self._identity_store.trust
        if fingerprint in trust.servers:
            return SERVER
        machine = self._rows.machine(name)
        is_client = machine is not None and (machine.role, machine.fingerprint) == (CLIENT, fingerprint)
        # A state that is older than the file may still have the row of a machine that was removed long ago.
        return CLIENT if is_client and self._rows.trust().generation >= trust.generation else ""
