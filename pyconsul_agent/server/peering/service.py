"""Wires together a server's peering components, and reports the state of each peering."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import PermissionDenied, RPCError, UnknownMethod
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.grpc_server import GRPCServer
from pyconsul_agent.server.ca.csr import parse_leaf_csr
from pyconsul_agent.server.connect_switch import ConnectSwitch
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.peering import identity
from pyconsul_agent.server.peering.acceptor import Acceptor, exchange_secret
from pyconsul_agent.server.peering.leader import PeeringStreams, new_link_status
from pyconsul_agent.server.peering.port import PeeringPort
from pyconsul_agent.server.peering.rows import PeeringRows, is_same_secret
from pyconsul_agent.server.peering.status import STORE_DURATION_S_MAX, LinkStatus
from pyconsul_agent.server.peering.tokens import PeeringLifecycle
from pyconsul_agent.server.protocols import RemoteCaller
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.connect_ca import CASignRequest, IssuedCert
from pyconsul_agent.structs.peering import Peering, PeeringRequest, PeeringSignRequest, PeeringState, StreamStatus
from pyconsul_agent.wire.peering import EXCHANGE_PATH, MESSAGE_BYTES_MAX, STREAM_PATH, server_name
from pyconsul_agent.wire.spiffe import SERVER

CALLS_MAX = 512
PORT_INTERVAL_S, PORT_RETRY_S = 30.0, 2.0
FIRST_EXCHANGE_TIMEOUT_S = 5.0


class PeeringService:
    """Runs cluster peering on one server.

    `call_remote` calls the leader, whether pyconsul or Consul. `change_notifier` signals changes to the stored
    peerings.
    """

    def __init__(
        self,
        core: Core,
        call_remote: RemoteCaller,
        connect_switch: ConnectSwitch,
        ensure_ca: Callable[[], Awaitable[None]],
        change_notifier: Notifier,
    ) -> None:
        self._core = core
        self._call_remote = call_remote
        self._connect_switch = connect_switch
        self._change_notifier = change_notifier
        self._streams: PeeringStreams | None = None
        self._port_lock = asyncio.Lock()
        self.rows = PeeringRows(core.store, core.raft)
        self.tokens = PeeringLifecycle(core, self.rows, ensure_ca, change_notifier)
        server = GRPCServer(
            core.env.clock,
            core.log.named("peering"),
            {},
            duplex={STREAM_PATH: Acceptor(self.rows, lambda: self._streams).serve},
            unary={EXCHANGE_PATH: partial(exchange_secret, partial(call_remote, methods.PEERING_EXCHANGE))},
            calls_max=CALLS_MAX,
            duplex_bytes_max=MESSAGE_BYTES_MAX,
        )
        self.port = PeeringPort(core, self._sign_own, server)

    async def lead(self) -> None:
        """Run the streams, until cancelled."""
        streams = self._streams = PeeringStreams(self._core, self.rows, self._change_notifier)
        self._change_notifier.notify()
        try:
            await streams.run()
        finally:
            if self._streams is streams:
                self._streams = None

    async def maintain_port(self) -> None:
        """Keep the port open while a peer may connect, until cancelled."""
        try:
            while True:
                seen_version = self._change_notifier.version
                await self._update_port()
                await self.port.announce()
                with suppress(TimeoutError):
                    async with timeout(PORT_RETRY_S if self.port.problem else PORT_INTERVAL_S):
                        await self._change_notifier.after(seen_version)
        finally:
            await self.port.close()

    async def _update_port(self) -> None:
        async with self._port_lock:
            if self._core.raft.has_caught_up:  # during log replay, every past peering would open the port
                await self.port.maintain(is_needed=self._expects_peers())
            elif self._expects_peers():
                self.port.problem = "the server has not caught up with the leader"

    def _expects_peers(self) -> bool:
        for peering in self.rows.all():
            secrets = self.rows.secrets(peering.id)
            has_token = bool(secrets.establishment) and not self.tokens.has_token_expired(peering.id)
            if not (peering.dial_addresses or peering.has_ended) and (has_token or secrets.active or secrets.pending):
                return True
        return any(not termination.peering.dial_addresses for termination in self.rows.pending_terminations())

    async def generate_token(self, request: PeeringRequest) -> str:
        """Generate a peering token, and make sure that this server is ready to accept it. Raises RPCError."""
        is_new = self.rows.named(request.peer_name) is None
        token = await self.tokens.generate(request)
        await self._update_port()
        if problem := self.port.problem:
            if is_new:  # the token is never returned, so the new peering is useless
                await self.tokens.delete(request)
            name = self._core.config.node_name
            raise RPCError(f"the leader {name} cannot accept peers: {problem}. Fix that, and try again")
        return token

    async def establish(self, request: PeeringRequest) -> None:
        """Establish a peering. If asked to, wait a moment for the peer's list of services. Raises RPCError."""
        peering = await self.tokens.establish(request)
        if not request.await_imports:
            return
        deadline = asyncio.get_running_loop().time() + FIRST_EXCHANGE_TIMEOUT_S
        await self._change_notifier.until(lambda: self._streams, deadline)
        if self._streams is not None:
            link = self._streams.link(peering)
            await link.changed.until(lambda: link.is_up and link.is_listed, deadline)

    async def sign(self, request: PeeringSignRequest) -> IssuedCert:
        """Sign a server's peering certificate on the leader. Raises RPCError for any other kind of certificate."""
        core = self._core
        ca = self._connect_switch.ca()
        bundle = identity.own_trust_bundle(core.store)
        if not is_same_secret(self.rows.signing_key(), request.key):
            raise PermissionDenied
        if ca is None or bundle is None:
            raise RPCError("Connect is not enabled")
        try:
            rpc_request = parse_leaf_csr(request.csr, core.tls.server_name)
        except ValueError as error:
            raise RPCError(str(error)) from None
        name = server_name(core.config.datacenter, bundle.trust_domain)
        if rpc_request.identity.role != SERVER or [host.value for host in rpc_request.hosts] != [name]:
            raise RPCError(f"the certificate must be valid only for {name}")
        return await ca.signing.sign_leaf(request.csr, UNRESTRICTED)

    async def _sign_own(self, csr: str) -> IssuedCert:
        try:
            request = PeeringSignRequest(csr=csr, key=self.rows.signing_key())
            return await self._call_remote(methods.PEERING_SIGN, request)
        except UnknownMethod:  # the leader is Consul, which stores a token for this purpose
            return await self._call_remote(
                methods.CONNECT_CA_SIGN, CASignRequest(csr=csr, token=self.rows.server_token())
            )

    # --- state ----------------------------------------------------------------------------------------------------

    def peerings(self) -> list[Peering]:
        """Return the peerings. Their connection state is accurate only on the leader."""
        return [self._with_stream_state(peering) for peering in self.rows.all()]

    def _with_stream_state(self, peering: Peering) -> Peering:
        if peering.state == PeeringState.TERMINATED:
            return replace(peering, stream_status=StreamStatus(cause="the peer has deleted the peering"))
        if peering.has_ended:
            return replace(peering, stream_status=StreamStatus())
        core = self._core
        if self._streams is None:
            link = new_link_status(core.store, core.env.clock, core.log, peering)
        else:
            link = self._streams.link(peering)
        state, cause = self._state_and_cause(peering, link)
        return replace(peering, state=state, stream_status=link.status(cause))

    def _state_and_cause(self, peering: Peering, link: LinkStatus) -> tuple[PeeringState, str]:
        """Return the state of a peering that has not ended, and its explanation."""
        secrets = self.rows.secrets(peering.id)
        if link.is_stalled():
            cause = f"this cluster is taking more than {STORE_DURATION_S_MAX:.0f} s to store an update"
            return PeeringState.FAILING, cause
        if link.is_up:
            return PeeringState.ACTIVE, link.problem or ""
        if peering.dial_addresses and not secrets.active:
            cause = "the token has not been exchanged. If this persists, establish the peering again"
            return PeeringState.ESTABLISHING, cause
        if peering.dial_addresses and not link.cause:
            return PeeringState.ESTABLISHING, "connecting"
        if secrets.active:
            return PeeringState.FAILING, link.cause or "the peer has not connected to this leader"
        if secrets.pending and not secrets.establishment:
            return PeeringState.PENDING, "the token was used, but the peer has not connected"
        if self.tokens.has_token_expired(peering.id):
            return PeeringState.PENDING, "the token expired before it was used"
        return PeeringState.PENDING, "the token has not been used"

    def gauges(self) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Yield the leader's gauges for each established peering that has not been terminated or deleted."""
        streams = self._streams
        for peering in self.peerings():
            if streams is None or peering.has_ended or peering.state == PeeringState.PENDING:
                continue
            link = streams.link(peering)
            labels = {"peer_name": peering.name, "peer_id": peering.id}
            yield "peering.healthy", float(peering.state == PeeringState.ACTIVE and not link.problem), labels
            yield "peering.exported_services", len(link.exported), labels
            yield "peering.imported_services", len(link.imported), labels
            yield "peering.silent_seconds", link.silent_s(), labels
