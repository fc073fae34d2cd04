"""Dispatches an RPC to a local endpoint, the leader or another datacenter (docs/internals/rpc.md#forwarding).

Every call on a server passes through here, whether it came over the network (`serve`) or from the server's own agent
(`call`). The decisions are made in Consul's order: another datacenter, a stale read, this server leads, another server
leads, wait for a leader. Unlike in Consul, a default read is served only if this server can prove that it was the
leader when it computed the reply (promise P3), by its lease or else by a quorum round.

Each endpoint runs behind a guard, so it sees only requests that this server should serve and that are authorized.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

from pyconsul_agent.acl.access import ANY_CALLER_CALL_BYTES_MAX
from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.aio.senders import end_hold
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.large_reads import reserve, run_in_turn
from pyconsul_agent.env.base import Address
from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.errors import (
    DecodeError,
    NoLeader,
    NotLeader,
    RaftError,
    Retryable,
    RPCError,
    ServerStopping,
    Unsent,
    as_rpc_error,
)
from pyconsul_agent.primitives.record import Record, fields, replace
from pyconsul_agent.runtime.rpc.decoded_replies import ReplyDecoder
from pyconsul_agent.runtime.rpc.leader_contact import LeaderContact
from pyconsul_agent.runtime.rpc.retries import LOOKUP_TIMEOUT_S, Retries, is_interruption, is_lookup, watches_leader
from pyconsul_agent.server.calls.forward import LeaderNotTracked
from pyconsul_agent.server.calls.unsupported_requests import decode_call
from pyconsul_agent.server.calls.write_gate import RESTORING_ERROR, TRANSFERRING_ERROR, WriteGate
from pyconsul_agent.server.protocols import AdmitLargeRequest, Endpoint, EndpointGuard, Readiness
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait, NotProven
from pyconsul_agent.server.reads.encoded_replies import EncodedReplies
from pyconsul_agent.structs.base import Duration, duration
from pyconsul_agent.structs.config_kinds import EXPORTED_SERVICES, entry_kind
from pyconsul_agent.structs.methods import CONFIG_ENTRY_APPLY, Method, Where
from pyconsul_agent.structs.query_key import LIST_METHODS
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions, TxnReadResponse, WriteRequest
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, count_rows
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.call_fields import token_and_datacenter
from pyconsul_agent.wire.sliced import encode_in_steps

EXPECTED_ELECTION_S = 2.0
"""The time within which a crashed leader is expected to be replaced, given a quorum."""

NO_DISABLED_SERVICES: Mapping[str, str] = frozendict()


class CallForwarder(Protocol):
    """The part of `server.calls.forward.Forwarder` that the dispatcher uses."""

    async def to_leader(self, name: str, body: bytes) -> bytes:
        """Forward a call to the leader, and return its reply. Raises NoLeader, LeaderNotTracked or RPCError."""

    async def to_datacenter(self, datacenter: str, name: str, body: bytes, timeout_s: float = 0.0) -> bytes:
        """Forward a call to a server in that datacenter, by default with the pool's timeout. Raises RPCError."""

    def server_count(self, datacenter: str) -> int:
        """Return the number of known servers in another datacenter."""


class _Remote(Record):
    """A reply from another server, still encoded."""

    body: bytes


class Dispatcher:
    """Routes calls to this server's endpoints or to other servers.

    * `write_gate`: once it is closed, calls that need the leader fail immediately, so that clients switch servers.
    * `strip_local_token`: prepares a request for another datacenter.
    * `disabled_services`: maps each disabled service to the error for its callers.
    * `admit_large`: authorizes a caller before its large request is decoded.
    * `leader_contact`: fails the forwarded reads that a lock may depend on, if the leader cannot be called.
    """

    def __init__(
        self,
        endpoints: Iterable[Endpoint],
        consistency: Consistency,
        forwarder: CallForwarder,
        leader_wait: LeaderWait,
        readiness: Readiness,
        *,
        guard: EndpointGuard,
        strip_local_token: Callable[[Any], Any] = lambda request: request,
        admit_large: AdmitLargeRequest | None = None,
        disabled_services: Mapping[str, str] = NO_DISABLED_SERVICES,
        datacenter: str,
        primary_datacenter: str = "",
        write_gate: WriteGate | None = None,
        replies: ReplyDecoder | None = None,
        budget: CacheBudget | None = None,
        leader_contact: LeaderContact[str] | None = None,
    ) -> None:
        self._endpoints = {endpoint.method.name: Endpoint(endpoint.method, guard(endpoint)) for endpoint in endpoints}
        self._leader_local_reads = frozenset(
            name for name, endpoint in self._endpoints.items() if _is_leader_local_read(endpoint.method)
        )
        """Methods whose default reads the leader serves locally."""
        self._service_names = frozenset(name.rpartition(".")[0] for name in self._endpoints)
        self._strip_local_token = strip_local_token
        self._admit_large = admit_large
        self._disabled_services = disabled_services
        self._consistency = consistency
        self._leadership = consistency.leadership
        self._forwarder = forwarder
        self._leader_wait = leader_wait
        self._leader_contact = leader_contact
        self._datacenter = datacenter
        self._primary_datacenter = primary_datacenter or datacenter
        self._gate = write_gate or WriteGate()
        self._readiness = readiness
        self._reply_decoder = replies or ReplyDecoder(AgentMemory())
        self.encoded_replies = EncodedReplies(budget or CacheBudget())

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Serve a call from this server's own agent, without encoding it if it is served locally. Raises RPCError."""
        endpoint = self._find_endpoint(method.name)
        try:
            route = self._route_call if method.is_repeatable else self._route_write
            outcome = await route(endpoint, request, None)
        except RaftError as error:
            raise as_rpc_error(error) from error
        if not isinstance(outcome, _Remote):
            return outcome  # type: ignore[no-any-return]
        return await self._reply_decoder.decode(method, request, outcome.body)

    async def serve(self, method_name: str, body: bytes, peer: Address) -> bytes:
        """Serve a call that came over the network. Raises RPCError or RaftError, whose text is sent to the caller."""
        endpoint = self._find_endpoint(method_name)
        try:
            if (
                len(body) > ANY_CALLER_CALL_BYTES_MAX
                and (forwarded_reply := await self._authorize_large_call(endpoint.method, body)) is not None
            ):
                return forwarded_reply
            request = decode_call(endpoint.method, body)
        except DecodeError as error:
            raise RPCError(netrpc.decoder_error_text(error.reason)) from error
        route = self._route_call if endpoint.method.is_repeatable else self._route_write
        try:
            outcome = await route(endpoint, request, body)
        except NoLeader as error:
            # The caller would take a plain NoLeader for the end of a wait for a leader, and try no other server.
            if self._gate.is_closed:
                raise ServerStopping from error
            raise
        if isinstance(outcome, _Remote):
            return outcome.body
        if method_name in LIST_METHODS:
            return await run_in_turn(self.encoded_replies.encode(endpoint.method, request, outcome))
        if count_rows(outcome) <= LARGE_ROW_COUNT:
            return msgpack.encode(outcome)
        if endpoint.method.is_read:
            return await run_in_turn(encode_in_steps(outcome, reserve))
        return await run_paced(encode_in_steps(outcome))

    async def _authorize_large_call(self, method: Method[Any, Any], body: bytes) -> bytes | None:
        """Authorize a large call before decoding it. Returns None if it may be decoded here.

        If this server would deny it, forward it undecoded to its destination and return that reply, because the leader
        or another datacenter may know a token that this server does not. Raises RPCError or DecodeError.
        """
        if self._admit_large is None:
            return None
        secret, datacenter = token_and_datacenter(body)
        try:
            await self._admit_large(method.name, secret, len(body))
        except RPCError:
            datacenter = self._primary_datacenter if method.where is Where.PRIMARY else datacenter or self._datacenter
            if datacenter != self._datacenter and method.where is not Where.LOCAL:
                if self._strip_local_token(WriteRequest(token=secret)).token == secret:
                    return await self._forwarder.to_datacenter(datacenter, method.name, body)
            elif method.where in (Where.FORWARD, Where.PRIMARY) and not self._leadership.is_leader:
                return await self._forwarder.to_leader(method.name, body)
            raise
        return None

    def is_read(self, method_name: str) -> bool:
        """Return whether this is the name of a known read method."""
        endpoint = self._endpoints.get(method_name)
        return endpoint is not None and endpoint.method.is_read

    def can_serve_reads(self, stale: bool) -> bool:
        """Return whether a default or stale read may be served from the state in this loop iteration."""
        if stale:
            return self._has_state and self._readiness.is_readable()
        return self._consistency.is_current() and not (self._gate.is_closed or self._readiness.is_stray())

    def would_wait_for_leader(self, request: object) -> bool:
        """Return whether a read would have to wait for a leader when none is likely to be elected soon."""
        if self._leadership.leader_address or not isinstance(request, QueryOptions):
            return False
        if getattr(request, "datacenter", "") not in ("", self._datacenter) or (
            request.allow_stale and self._has_state
        ):
            return False
        last_contact_s = self._leadership.last_contact_s
        return last_contact_s is None or last_contact_s > EXPECTED_ELECTION_S

    def forwards_reads(self) -> bool:
        """Return whether default reads must be forwarded to another server."""
        return not self._leadership.is_leader and not (self._gate.is_closed or self._readiness.is_stray())

    def can_serve_writes(self) -> bool:
        """Return whether a write for this datacenter would be proposed here."""
        if self._gate.is_closed or self._gate.hold_reasons:
            return False
        if not (self._leadership.is_leader and self._consistency.ready()):
            return False
        return not (self._readiness.is_stray() or self._readiness.is_transferring())

    async def prove(self) -> None:
        """Confirm with a quorum that this server is the leader, and wait until it has caught up. Raises RPCError."""
        await self._consistency.prove()

    def read_now(self, name: str, request: Any) -> Any:
        """Run a plain read synchronously, and return its reply or RPCError. Requires `can_serve_reads`.

        Returns None if the read would have to wait or be retried.
        """
        endpoint = self._endpoints[name]
        coroutine = endpoint.run(request).__await__()
        try:
            next(coroutine)
        except StopIteration as done:
            return self._with_meta(endpoint.method, done.value)
        except RPCError as error:
            return None if error.may_retry(is_read=True) else error
        coroutine.close()
        return None

    def _is_local_read(self, endpoint: Endpoint, request: Any) -> bool:
        """Return whether this is a default read that this leader can run without verifying leadership first."""
        if endpoint.method.name not in self._leader_local_reads or request.allow_stale or request.require_consistent:
            return False
        if (datacenter := request.datacenter) and datacenter != self._datacenter:
            return False
        return self.can_serve_reads(False)

    # --- routing --------------------------------------------------------------------------------------------------

    def _find_endpoint(self, name: str) -> Endpoint:
        endpoint = self._endpoints.get(name)
        if endpoint is None:
            if text := self._disabled_services.get(name.rpartition(".")[0]):
                raise RPCError(text)
            raise RPCError(netrpc.unknown_method_text(name, self._service_names))
        return endpoint

    def _refuse_exports_of_secondary(self, method: Method[Any, Any], request: Any) -> None:
        """Raise RPCError for exports that are meant for a secondary datacenter. The request does not name the primary.

        Exports are not replicated. Forwarded like other entries, they would export the primary's services instead.
        """
        if method is not CONFIG_ENTRY_APPLY or request.entry is None or entry_kind(request.entry) != EXPORTED_SERVICES:
            return
        if request.datacenter:
            raise RPCError("exported-services writes must not target secondary datacenters.")
        if self._datacenter != self._primary_datacenter:
            raise RPCError(
                "exported-services writes in secondary datacenters must target the primary datacenter explicitly."
            )

    async def _route_write(self, endpoint: Endpoint, request: Any, body: bytes | None) -> Any:
        """Route a call that cannot be repeated. A server that stops must either finish or refuse it."""
        if self._gate.is_closed and endpoint.method.where is not Where.LOCAL:
            raise NoLeader
        self._gate.accepted_count += 1
        try:
            return await self._route_call(endpoint, request, body)
        finally:
            self._gate.accepted_count -= 1

    async def _route_call(self, endpoint: Endpoint, request: Any, body: bytes | None) -> Any:
        """Route a call, and return its reply or a `_Remote`. `body` is the encoded request, if it arrived encoded."""
        method = endpoint.method
        started_at = asyncio.get_running_loop().time() if method.is_read and request.min_query_index else None
        if self._is_local_read(endpoint, request):
            # The common case is inlined, because each of thousands of blocked reads keeps every frame down to its wait.
            try:
                reply = await endpoint.run(request)
                # The lease was valid when the read started, but the read may have blocked or yielded since. If the
                # lease expired in between, a new leader may have acknowledged writes that this reply lacks.
                if not self._consistency.is_current():
                    await self._consistency.confirm()
                return self._with_meta(method, reply)
            except RPCError as error:
                if not isinstance(error, NotLeader) and not error.may_retry(is_read=method.is_repeatable):
                    raise
            if started_at is not None:
                request, body = _next_attempt(Retries(request, started_at), request, body)
        if not method.may_be_stale:
            request = replace(request, allow_stale=False, require_consistent=True)
            body = None
        if method.where is Where.PRIMARY and request.datacenter != self._primary_datacenter:
            self._refuse_exports_of_secondary(method, request)
            request = replace(request, datacenter=self._primary_datacenter)
            body = None
        datacenter = getattr(request, "datacenter", "")
        if method.where is not Where.LOCAL and datacenter and datacenter != self._datacenter:
            outgoing_request = self._strip_local_token(request)
            body = body if outgoing_request is request else None
            return _Remote(await self._forward_to_datacenter(method, outgoing_request, body))
        if method.where not in (Where.FORWARD, Where.PRIMARY):
            return self._with_meta(method, await endpoint.run(request))
        is_stale = method.is_read and request.allow_stale
        if is_stale and self._has_state:
            # A server that restarts during a restore loads the new state before that is committed. If the leader then
            # fails, the restore is undone, and a read in between would have returned data that the cluster never had.
            if not self._readiness.is_readable():
                await self._wait_until_readable()
            await self._consistency.verify_before_read(request)
            return self._with_meta(method, await endpoint.run(request))
        if is_stale and body is not None and not self._leadership.leader_address:
            # compat: Consul holds the call. Failing it lets the sender retry on another server, which may be able to
            # serve it.
            raise NoLeader
        retries = Retries(request, asyncio.get_running_loop().time())
        return await self._serve_at_leader(endpoint, request, body, retries, self._leader_contact)

    @property
    def _has_state(self) -> bool:
        """Whether there is a state to serve stale reads from. compat: Consul only requires contact with a leader."""
        return (
            self._leadership.is_leader or self._leadership.last_contact_s is not None
        ) and self._readiness.is_caught_up()

    async def _wait_until_readable(self) -> None:
        """Wait until a restore is committed or undone. Raises RPCError after the hold timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._leader_wait.timeout_s
        while not self._readiness.is_readable():
            if loop.time() >= deadline:
                raise RPCError(RESTORING_ERROR)
            await self._leader_wait.pause(self._leader_wait.notifier.version)

    async def _forward_to_datacenter(self, method: Method[Any, Any], request: Any, body: bytes | None) -> bytes:
        """Forward a call to another datacenter. If its server is gone, stopping or starting, try each other one once.

        compat: Consul tries one server. There is no pause here, so a datacenter that is down is still reported at once.
        """
        retries = Retries(request, asyncio.get_running_loop().time())
        datacenter = request.datacenter
        has_alternative = self._forwarder.server_count(datacenter) > 1
        timeout_s = LOOKUP_TIMEOUT_S if has_alternative and is_lookup(method.name, request) else 0.0
        failure_count = 0
        while True:
            try:
                body = _encoded_request(request, body)
                return await self._forwarder.to_datacenter(datacenter, method.name, body, timeout_s)
            except RPCError as error:
                was_interrupted = is_interruption(error) or (timeout_s > 0 and has_code(error, ErrorCode.IO_TIMEOUT))
                is_safe = isinstance(error, Unsent | NoLeader) or (was_interrupted and method.is_repeatable)
                failure_count = 1 if retries.note_failure(was_interrupted=was_interrupted) else failure_count + 1
                has_tried_all = failure_count >= self._forwarder.server_count(datacenter)
                if not is_safe or has_tried_all or retries.waited_s >= self._leader_wait.timeout_s:
                    raise
            end_hold()
            request, body = _next_attempt(retries, request, body)
            timeout_s = 0.0

    async def _serve_at_leader(
        self,
        endpoint: Endpoint,
        request: Any,
        body: bytes | None,
        retries: Retries[Any],
        contact: LeaderContact[str] | None,
    ) -> Any:
        """Serve the call here if this server leads, or else forward it. Wait for a leader up to the hold timeout.

        Once a read that watches the leader has to be forwarded, `contact` guards all of its remaining attempts.
        """
        while True:
            if self._gate.is_closed or self._readiness.is_stray():
                raise NoLeader
            is_leader = self._leadership.is_leader
            if contact is not None and not is_leader and endpoint.method.is_read and watches_leader(request):
                return await contact.guard(self._serve_at_leader(endpoint, request, body, retries, None))
            # Take the version before the attempt. If a leader is elected while the attempt is failing, the notification
            # precedes the pause below, which must then return immediately.
            seen_version = self._leader_wait.notifier.version
            try:
                if is_leader:
                    return await self._serve_as_leader(endpoint, request)
                body = _encoded_request(request, body)
                if not (endpoint.method.is_read and (request.min_query_index or watches_leader(request))):
                    return _Remote(await self._forwarder.to_leader(endpoint.method.name, body))
                if (reply := await self._forward_blocking_query(endpoint.method.name, body)) is not None:
                    return _Remote(reply)
                failure: RPCError = NoLeader()
            # Unsent: the leader has died, and raft has not noticed yet. The call never left, so even a write can be
            # retried.
            except (LeaderNotTracked, Unsent) as error:
                failure = error
            except RPCError as error:
                if not error.may_retry(is_read=endpoint.method.is_repeatable):
                    raise
                failure = error
            retries.note_failure(was_interrupted=True)
            if retries.waited_s >= self._leader_wait.timeout_s:
                raise failure
            await self._leader_wait.pause(seen_version)
            end_hold()
            request, body = _next_attempt(retries, request, body)

    async def _forward_blocking_query(self, name: str, body: bytes) -> bytes | None:
        """Forward a blocking or consistent read to the leader. Returns None if that leader is lost first."""
        limit = timeout(None)
        try:
            async with limit:
                self._leader_wait.forwarded[limit] = self._leadership.leader_address
                return await self._forwarder.to_leader(name, body)
        except TimeoutError:
            if not limit.expired():
                raise
            return None
        finally:
            self._leader_wait.forwarded.pop(limit, None)

    async def _serve_as_leader(self, endpoint: Endpoint, request: Any) -> Any:
        """Run the endpoint here. Raises NotProven if a read cannot be proven current. That is safe to retry."""
        method = endpoint.method
        consistency = self._consistency
        if method.write:
            return self._with_meta(method, await self._run_write(endpoint, request))
        if not method.is_read:
            return self._with_meta(method, await endpoint.run(request))
        await consistency.verify_before_read(request)
        # The previous leader may have acknowledged a write that this one has in its log but has not applied yet. A read
        # now would miss it. So even a default read waits for the new leader's barrier, which takes milliseconds if
        # there is a quorum.
        if not (consistency.ready() or (request.allow_stale and self._readiness.is_caught_up())):
            raise NotProven
        try:
            reply = await endpoint.run(request)
        except NotLeader as error:
            raise NotProven from error
        # The lease may have expired while the endpoint blocked or yielded. A new leader may then have acknowledged
        # writes that this reply lacks, so confirm leadership before responding.
        if not request.allow_stale and not consistency.is_current():
            await consistency.confirm()
        return self._with_meta(method, reply)

    async def _run_write(self, endpoint: Endpoint, request: Any) -> Any:
        """Run a write, or raise Retryable if it must wait for routine work."""
        gate = self._gate
        if not self._consistency.ready():
            await self._wait_for_first_steps()
        if gate.hold_reasons or self._readiness.is_transferring():
            # compat: Consul rejects a write during a leadership transfer. Hold it before it starts instead: a write
            # that makes several log entries could lose leadership after the first, and could then not be repeated.
            raise Retryable(gate.hold_reasons[0] if gate.hold_reasons else TRANSFERRING_ERROR)
        gate.running_count += 1
        try:
            return await endpoint.run(request)
        finally:
            gate.running_count -= 1

    async def _wait_for_first_steps(self) -> None:
        """Hold a write until this new leader is ready. Raises NoLeader if the write must be routed again.

        A leader is named as soon as it is elected. Only then does it apply its predecessor's last entries and, in a new
        cluster, create the first tokens, the CA and the storage of intentions. A write in between would be judged
        without them. After the hold timeout the write runs anyway, because it may be the repair that those steps need.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._leader_wait.timeout_s
        while not self._consistency.ready() and loop.time() < deadline:
            await self._leader_wait.pause(self._leader_wait.notifier.version)
            end_hold()
            if self._gate.is_closed or not self._leadership.is_leader or self._readiness.is_stray():
                raise NoLeader

    # --- replies --------------------------------------------------------------------------------------------------

    def _with_meta(self, method: Method[Any, Any], reply: Any) -> Any:
        """Fill in what this server knows about the leader. The index is at least 1, because 0 means "do not block"."""
        if not isinstance(reply, QueryMeta):
            return reply
        if not reply.index and type(reply) is TxnReadResponse:  # refused before the state was read: see `Txn.read`
            return reply
        index = max(1, reply.index)
        if not method.tells_leader:
            return replace(reply, index=index)
        if self._leadership.is_leader:
            if reply.index == index and reply.known_leader and not reply.last_contact:
                return reply
            return replace(reply, index=index, known_leader=True, last_contact=Duration(0))
        last_contact_s = self._leadership.last_contact_s
        has_leader = bool(self._leadership.leader_address)
        return replace(reply, index=index, known_leader=has_leader, last_contact=duration(last_contact_s or 0.0))


def _is_leader_local_read(method: Method[Any, Any]) -> bool:
    """Return whether the method is a read that its datacenter's leader serves without a quorum round each time."""
    if not method.is_read or not method.may_be_stale or method.where is not Where.FORWARD:
        return False
    return any(field.name == "datacenter" for field in fields(method.request))


def _encoded_request(request: object, body: bytes | None) -> bytes:
    return msgpack.encode(request) if body is None else body


def _next_attempt(retries: Retries[Any], request: Any, body: bytes | None) -> tuple[Any, bytes | None]:
    """Return the request for another attempt, and its body unless it has to be encoded again."""
    next_request = retries.next_request()
    return next_request, body if next_request is request else None
