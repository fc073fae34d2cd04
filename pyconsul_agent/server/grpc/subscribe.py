"""`StateChangeSubscription.Subscribe`: sends a snapshot as events, then streams changes until the caller disconnects.

As in Consul, any server serves this from its own state, so events may be stale but are never wrong. The ordering rules
for events are in docs/internals/rpc.md#grpc-subscribe.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import PermissionRevoked, TokenResolver, effective_secret
from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.grpc_server import Send
from pyconsul_agent.server.calls.write_gate import RESTORING_ERROR
from pyconsul_agent.server.grpc.feeds import Feed, Feeds, Interrupted, Reader, TooManyFeeds
from pyconsul_agent.state.acl import TOKENS
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.rights import permission_basis
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.subscribe import SubscribeRequest, Topic
from pyconsul_agent.wire.grpc import GRPCError, Status, encode_message
from pyconsul_agent.wire.subscribe import (
    KEY_REQUIRED_ERROR,
    REQUEST,
    STATE_REPLACED_ERROR,
    encode_end_of_snapshot,
    encode_new_snapshot,
)

SEND_BATCH_BYTES = 16 * 1024
"""Small messages are sent in batches of up to this many bytes."""

RemoteSubscribe = Callable[[SubscribeRequest], AsyncGenerator[bytes]]
"""Forwards a subscription to a server in another datacenter, and yields its messages. Raises RPCError."""


class Subscriptions:
    """The handler for the `Subscribe` method."""

    def __init__(
        self,
        feeds: Feeds,
        tokens: TokenResolver,
        datacenter: str,
        subscribe_remote: RemoteSubscribe,
        is_readable: Callable[[], bool],
        store: Store,
    ) -> None:
        self._feeds = feeds
        self._store = store
        self._tokens = tokens
        self._is_readable = is_readable
        self._datacenter = datacenter
        self._subscribe_remote = subscribe_remote

    async def serve(self, body: bytes, send: Send) -> None:
        """Serve one subscription. Raises GRPCError when it must end, and DecodeError if the request is malformed."""
        request = REQUEST.decode(body)
        if subject := request.named_subject:
            request = replace(request, key=subject.key, peer_name=subject.peer_name, named_subject=None)
        if request.datacenter not in ("", self._datacenter):
            await self._relay_remote_events(request, send)
            return
        if not self._is_readable():
            # A restored state that may still be undone must stay hidden (P4). A server that still replays its log
            # would take a subscriber back in time.
            raise GRPCError(Status.UNAVAILABLE, RESTORING_ERROR)
        if not request.key:
            raise GRPCError(Status.INVALID_ARGUMENT, KEY_REQUIRED_ERROR)
        try:
            topic = Topic(request.topic)
        except ValueError:
            raise GRPCError(Status.UNKNOWN, f"unknown topic {request.topic}") from None
        try:
            authorizer = await self._resolve_authorizer(request.token)
        except RPCError as error:
            raise GRPCError(Status.UNKNOWN, str(error)) from None
        try:
            with (
                self._feeds.read(topic, request.key, authorizer, request.peer_name) as (feed, reader),
                self._watching_token(request.token, reader),
            ):
                await self._stream_events(request, feed, reader, send)
        except Interrupted, PermissionRevoked:
            raise GRPCError(Status.ABORTED, STATE_REPLACED_ERROR) from None
        except TooManyFeeds as error:
            raise GRPCError(Status.RESOURCE_EXHAUSTED, str(error)) from None

    @contextmanager
    def _watching_token(self, secret: str, reader: Reader) -> Iterator[None]:
        """Wake a reader when its token is changed or deleted, so that it checks its permissions at once."""
        watch = WatchSet()
        watch.row(TOKENS, exact_key(effective_secret(secret)))
        registration = self._store.watchers.register_task(watch, reader.changed.set)
        try:
            yield
        finally:
            self._store.watchers.unregister(registration)

    async def _stream_events(self, request: SubscribeRequest, feed: Feed, reader: Reader, send: Send) -> None:
        if not reader.resume(request.index):
            acl_change_index = permission_basis(self._store, effective_secret(request.token)).changed_at
            index, messages = await run_paced(feed.snapshot())
            if request.index:
                messages.insert(0, encode_new_snapshot())
            await _send_all([*messages, encode_end_of_snapshot(max(index, acl_change_index))], send)
        while True:
            await _send_all(reader.take(), send)
            # compat: any change to the caller's permissions ends the stream, so that it has to subscribe again.
            await self._tokens.run_while_authorized(
                request.token, lambda caller: caller.authorizer is feed.authorizer, reader.changed.wait()
            )

    async def _resolve_authorizer(self, secret: str) -> Authorizer:
        """Return the caller's permissions. Raises RPCError."""
        return (self._tokens.resolve_nowait(secret) or await self._tokens.resolve(secret)).authorizer

    async def _relay_remote_events(self, request: SubscribeRequest, send: Send) -> None:
        try:
            async with aclosing(self._subscribe_remote(request)) as messages:
                async for message in messages:
                    await send(encode_message(message))
        except GRPCError:
            raise
        except RPCError as error:
            raise GRPCError(Status.UNKNOWN, str(error)) from error


async def _send_all(messages: list[bytes], send: Send) -> None:
    batch = bytearray()
    for message in messages:
        if batch and len(batch) + len(message) > SEND_BATCH_BYTES:
            await send(bytes(batch))
            batch.clear()
        batch += encode_message(message)
    if batch:
        await send(bytes(batch))
