"""The two gRPC methods that a dialing peer may call. No other methods are exposed to peers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import ConsulError, RPCError
from pyconsul_agent.fsm.opaque.peering import PROMOTE
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.peering.leader import TERMINATED_MESSAGE, PeeringStreams, wait_until_closed
from pyconsul_agent.server.peering.rows import PeeringRows, is_same_secret, secrets_request
from pyconsul_agent.server.peering.session import Receive, Send
from pyconsul_agent.server.peering.status import sanitize_peer_text
from pyconsul_agent.structs.peering import ExchangeOutcome, ExchangeRequest, Peering, RemoteInfo
from pyconsul_agent.wire.grpc import GRPCError, Status
from pyconsul_agent.wire.peering import EXCHANGE_REPLY, EXCHANGE_REQUEST, STREAM_MESSAGE, Open

OPEN_TIMEOUT_S = 10.0
SecretExchangeCall = Callable[[ExchangeRequest], Awaitable[ExchangeOutcome]]


async def exchange_secret(
    exchange: SecretExchangeCall, body: bytes, _: Mapping[str, str]
) -> tuple[bytes, Mapping[str, str]]:
    """Serve `ExchangeSecret` on any server. `exchange` calls the leader."""
    try:
        outcome = await exchange(EXCHANGE_REQUEST.decode(body))
    except GRPCError:
        raise
    except RPCError as error:
        raise GRPCError(Status.UNAVAILABLE, str(error)) from error
    if outcome.refusal:
        raise GRPCError(Status.PERMISSION_DENIED, outcome.refusal)
    return EXCHANGE_REPLY.encode(outcome), {}


class Acceptor:
    """Serves `StreamResources`. `streams` returns None unless this server leads."""

    def __init__(self, rows: PeeringRows, streams: Callable[[], PeeringStreams | None]) -> None:
        self._rows = rows
        self._streams = streams

    async def serve(self, _: Mapping[str, str], receive: Receive, send: Send) -> None:
        """Authenticate a stream, and run it. Raises GRPCError."""
        streams = self._streams()
        if streams is None:
            raise GRPCError(Status.FAILED_PRECONDITION, "cannot establish a peering stream on a follower node")
        open_message = await _receive_open_message(receive)
        peering = self._rows.find_by_id(open_message.peer_id)
        try:
            if peering is None or peering.has_ended:
                await self._notify_deleted(open_message, peering, receive, send)
            else:
                await streams.accept(await self._authenticate(peering, open_message), open_message, receive, send)
        except GRPCError:
            raise
        except RPCError as error:
            raise GRPCError(Status.UNAVAILABLE, str(error)) from error
        except ConsulError as error:
            # Consul's dialer tries the next server at once after FAILED_PRECONDITION, and otherwise backs off.
            status = Status.ABORTED if self._streams() is streams else Status.FAILED_PRECONDITION
            raise GRPCError(status, str(error)) from error

    async def _authenticate(self, peering: Peering, open_request: Open) -> Peering:
        secrets = self._rows.secrets(peering.id)
        if peering.dial_addresses:  # on the dialing side, the stored secret is only valid at the peer
            raise GRPCError(Status.PERMISSION_DENIED, "invalid peering stream secret")
        if is_same_secret(secrets.active, open_request.stream_secret):
            return peering
        if not is_same_secret(secrets.pending, open_request.stream_secret):
            raise GRPCError(Status.PERMISSION_DENIED, "invalid peering stream secret: establish it with a new token")
        remote_info = open_request.remote or RemoteInfo()
        remote = RemoteInfo(
            partition=sanitize_peer_text(remote_info.partition), datacenter=sanitize_peer_text(remote_info.datacenter)
        )
        await self._rows.put(replace(peering, remote=remote), secrets_request(peering.id, PROMOTE, secrets.pending))
        return peering

    async def _notify_deleted(self, open_request: Open, peering: Peering | None, receive: Receive, send: Send) -> None:
        """Notify a dialing peer that its peering was deleted while it was disconnected."""
        for termination in self._rows.pending_terminations():
            is_ours = termination.peering.id == open_request.peer_id and not termination.peering.dial_addresses
            if is_ours and is_same_secret(termination.secret, open_request.stream_secret):
                await send(TERMINATED_MESSAGE)
                with suppress(TimeoutError):
                    await wait_until_closed(receive)
                    await self._rows.delete_pending_termination(open_request.peer_id)
                return
        if peering is not None:
            raise GRPCError(Status.ABORTED, "peering is marked as deleted")
        raise GRPCError(Status.INVALID_ARGUMENT, "the peer does not have this peering: establish it with a new token")


async def _receive_open_message(receive: Receive) -> Open:
    try:
        async with timeout(OPEN_TIMEOUT_S):
            open_message = STREAM_MESSAGE.decode(await receive() or b"").open
    except TimeoutError:
        open_message = None
    if open_message is None:
        raise GRPCError(Status.INVALID_ARGUMENT, "first message when initiating a peering must be: Open")
    return open_message
