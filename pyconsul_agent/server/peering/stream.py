"""The peering stream protocol for both ends of a connection. This module does no I/O.

Receiving never waits for sending, and vice versa. Both directions keep only the newest value of each resource, so with
a slow peer or disk, memory use is bounded by the size of the catalog and does not grow over time.
"""

from __future__ import annotations

import hashlib

from pyconsul_agent.errors import ConsulError, DecodeError
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.wire.grpc import Status
from pyconsul_agent.wire.peering import (
    ADDRESSES_TYPE_URL,
    BUNDLE_TYPE_URL,
    SERVICE_LIST_TYPE_URL,
    SERVICE_TYPE_URL,
    STREAM_MESSAGE,
    UPSERT,
    EmptyMessage,
    ProtobufAny,
    Refusal,
    Request,
    Response,
    StreamMessage,
)

ResourceKey = tuple[str, str]
"""Identifies a resource by type URL and service name. Types other than services have a single, unnamed resource."""

RESOURCE_TYPES = (BUNDLE_TYPE_URL, ADDRESSES_TYPE_URL, SERVICE_LIST_TYPE_URL, SERVICE_TYPE_URL)
"""The resource types, in the order in which they are sent.

The peer deletes services that are missing from the service list, so the list is sent before the services that it adds.
"""
HEARTBEAT_S = 10.0
SILENCE_TIMEOUT_S = 40.0
"""How long a peer may be silent before its stream is closed. Consul sends a heartbeat every 15 seconds."""
INBOX_BYTES_MAX = 16 * 1024 * 1024
RESOURCE_OVERHEAD_BYTES = 1024
UNSENT_MESSAGES_MAX = 50_000
MESSAGES_BURST = 100_000.0
MESSAGES_PER_S = 5_000.0
TEXT_CHARACTERS_MAX = 512
"""The maximum length of a nonce, a service name, or a stored error message from the peer."""


class StreamError(ConsulError):
    """The peer violated the protocol, exceeded a limit or stopped responding. Only this stream is closed."""


class Resource(Record):
    """A resource received from the peer."""

    type_url: str
    name: str
    payload: bytes
    nonce: str


class PeerStream:
    """The protocol state of a stream after its `Open` message.

    On the dialing side, `remote_id` is the acceptor's ID for the peering. On the accepting side, it is empty.
    """

    def __init__(self, remote_id: str, now: float) -> None:
        self.is_terminated = False
        """Whether the peer has reported that it deleted the peering."""
        self.refused: dict[ResourceKey, str] = {}
        """The resources that the peer failed to apply, with its errors. They are resent with each heartbeat."""
        self._remote_id = remote_id
        self._wanted_types = [type_url for type_url in RESOURCE_TYPES if remote_id or type_url != ADDRESSES_TYPE_URL]
        self._subscribed_types: set[str] = set()
        self._changed_resources: dict[str, dict[str, None]] = {type_url: {} for type_url in RESOURCE_TYPES}
        self._last_sent: dict[ResourceKey, tuple[bytes, str]] = {}
        """The digest and the nonce of each resource's last response."""
        self._keys_by_nonce: dict[str, ResourceKey] = {}
        self._nonce_counter = 0
        self._inbox: dict[ResourceKey, Resource] = {}
        self._inbox_bytes = 0
        self._outgoing: list[bytes] = []
        self._is_ending = False
        self._last_contact_at = self._next_heartbeat_at = now
        self._message_limit = TokenBucket(MESSAGES_PER_S, MESSAGES_BURST, now)
        for type_url in self._wanted_types:
            self._send(StreamMessage(request=Request(peer_id=remote_id, type_url=type_url)))

    # --- receiving ------------------------------------------------------------------------------------------------

    def receive(self, data: bytes, now: float) -> StreamMessage:
        """Process a message from the peer, and return it decoded. Raises StreamError."""
        self._last_contact_at = now
        if not self._message_limit.take(now):
            raise StreamError(f"the peer is sending more than {MESSAGES_PER_S:.0f} messages a second")
        try:
            message = STREAM_MESSAGE.decode(data)
        except DecodeError as error:
            raise StreamError(f"the peer sent a malformed message: {error}") from None
        if message.request is not None:
            self._handle_request(message.request)
        elif message.response is not None:
            self._handle_response(message.response)
        elif message.terminated is not None:
            self.is_terminated = True
        if len(self._outgoing) > UNSENT_MESSAGES_MAX:
            raise StreamError("the peer is sending messages but not reading any")
        return message

    @property
    def is_full(self) -> bool:
        """Whether reading should pause until the queued resources have been consumed."""
        return self._inbox_bytes > INBOX_BYTES_MAX

    def take_resources(self, count_max: int) -> list[Resource]:
        """Remove and return the oldest resources: several services, or one resource of another type."""
        batch: list[Resource] = []
        for resource in self._inbox.values():
            if len(batch) == count_max or (
                batch and (batch[0].type_url, resource.type_url) != (SERVICE_TYPE_URL, SERVICE_TYPE_URL)
            ):
                break
            batch.append(resource)
        for resource in batch:
            self._pop_from_inbox((resource.type_url, resource.name))
        return batch

    def acknowledge(self, resource: Resource, error: str = "") -> None:
        """Tell the peer that a resource was applied, or why it was not."""
        refusal = Refusal(code=Status.INTERNAL, message=error) if error else None
        self._send(StreamMessage(request=Request(type_url=resource.type_url, nonce=resource.nonce, error=refusal)))

    def _handle_request(self, request: Request) -> None:
        if request.type_url not in RESOURCE_TYPES:
            return  # newer versions may request additional resource types
        if request.type_url not in self._subscribed_types:
            if self._remote_id and request.peer_id not in ("", self._remote_id):
                raise StreamError("the peer sent a subscription for another peering")
            self._subscribed_types.add(request.type_url)
        elif (key := self._keys_by_nonce.get(request.nonce)) is not None:
            if request.error is None:
                self.refused.pop(key, None)
            else:
                self.refused[key] = request.error.message[:TEXT_CHARACTERS_MAX]

    def _handle_response(self, response: Response) -> None:
        if response.type_url not in self._wanted_types or response.operation != UPSERT:
            raise StreamError("the peer sent a resource that was not requested")
        if response.resource is None or response.resource.type_url != response.type_url:
            raise StreamError("the peer sent a response without its resource")
        if max(len(response.nonce), len(response.resource_id)) > TEXT_CHARACTERS_MAX:
            raise StreamError(f"the peer sent a name of more than {TEXT_CHARACTERS_MAX} characters")
        name = response.resource_id if response.type_url == SERVICE_TYPE_URL else ""
        # The new value goes to the end. In the old one's place it would overtake what the peer sent in between.
        if (old_resource := self._pop_from_inbox((response.type_url, name))) is not None:
            self.acknowledge(old_resource)
        self._inbox[response.type_url, name] = Resource(
            response.type_url, name, response.resource.value, response.nonce
        )
        self._inbox_bytes += len(response.resource.value) + RESOURCE_OVERHEAD_BYTES

    def _pop_from_inbox(self, key: ResourceKey) -> Resource | None:
        resource = self._inbox.pop(key, None)
        if resource is not None:
            self._inbox_bytes -= len(resource.payload) + RESOURCE_OVERHEAD_BYTES
        return resource

    # --- sending --------------------------------------------------------------------------------------------------

    def mark(self, key: ResourceKey) -> None:
        """Note that a resource may have changed. Its value is read only when it can be sent."""
        self._changed_resources[key[0]][key[1]] = None

    def resend(self, key: ResourceKey) -> None:
        """Send a resource again even if it is unchanged."""
        self._forget_sent(key)
        self.mark(key)

    def forget(self, key: ResourceKey) -> None:
        """Note that a resource is no longer exported."""
        self._changed_resources[key[0]].pop(key[1], None)
        self.refused.pop(key, None)
        self._forget_sent(key)

    def next_changed(self) -> ResourceKey | None:
        """Remove and return a changed resource to which the peer has subscribed."""
        if not self._is_ending:
            for type_url in RESOURCE_TYPES:
                names = self._changed_resources[type_url]
                if names and type_url in self._subscribed_types:
                    name = next(iter(names))
                    del names[name]
                    return type_url, name
        return None

    def publish(self, key: ResourceKey, payload: bytes) -> None:
        """Send a resource's value, unless the peer already has that value."""
        digest = hashlib.blake2b(payload, digest_size=16).digest()
        if self._last_sent.get(key, (b"", ""))[0] == digest:
            return
        self._forget_sent(key)
        self._nonce_counter += 1
        type_url = key[0]
        nonce = f"{self._nonce_counter:08x}"
        self._last_sent[key] = (digest, nonce)
        self._keys_by_nonce[nonce] = key
        resource = ProtobufAny(type_url=type_url, value=payload)
        response = Response(nonce=nonce, type_url=type_url, resource_id=key[1], resource=resource, operation=UPSERT)
        self._send(StreamMessage(response=response))

    def terminate(self) -> None:
        """Tell the peer that the peering was deleted here. Nothing is sent after that."""
        self._send(StreamMessage(terminated=EmptyMessage()))
        self._is_ending = True

    def take_outgoing(self) -> list[bytes]:
        """Remove and return the messages to send."""
        messages, self._outgoing = self._outgoing, []
        return messages

    def _forget_sent(self, key: ResourceKey) -> None:
        if (last_sent := self._last_sent.pop(key, None)) is not None:
            del self._keys_by_nonce[last_sent[1]]

    def _send(self, message: StreamMessage) -> None:
        if not self._is_ending:
            self._outgoing.append(STREAM_MESSAGE.encode(message))

    # --- time -----------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when to call `tick`."""
        return min(self._next_heartbeat_at, self._last_contact_at + SILENCE_TIMEOUT_S)

    def tick(self, now: float) -> bool:
        """Send a heartbeat if one is due, and return whether it was. Raises StreamError if the peer is silent."""
        if self.is_full:  # reading is paused on this side, so the peer only appears silent
            self._last_contact_at = now
        if now >= self._last_contact_at + SILENCE_TIMEOUT_S:
            raise StreamError(f"no heartbeat for {SILENCE_TIMEOUT_S:.0f} s")
        if now < self._next_heartbeat_at:
            return False
        self._next_heartbeat_at = now + HEARTBEAT_S
        self._send(StreamMessage(heartbeat=EmptyMessage()))
        for key in self.refused:
            self.resend(key)
        return True
