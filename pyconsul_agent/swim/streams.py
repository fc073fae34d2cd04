"""SWIM over TCP: tracks the streams that we opened, and exchanges the full state with a peer (push/pull).

Protocol: docs/internals/gossip.md, sections 6 and 7.6.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.swim.config import META_BYTES_MAX, SwimConfig
from pyconsul_agent.swim.delegate import Delegate
from pyconsul_agent.swim.effects import (
    Effect,
    JoinFinished,
    LogLevel,
    MergeRemoteState,
    Node,
    OpenStream,
    StreamPurpose,
    log_line,
)
from pyconsul_agent.swim.members import Membership
from pyconsul_agent.wire.gossip import (
    VERSIONS_LENGTH,
    Address,
    NodeState,
    PushNodeState,
    PushPull,
    address_text,
)
from pyconsul_agent.wire.gossip_stream import encode_stream

DRIVER_GRACE_S = 5.0
"""How long after its deadline an unreported stream is treated as failed, so that entries cannot accumulate."""


class OpenedStream(Record):
    """An outgoing stream whose outcome is pending."""

    purpose: StreamPurpose
    to: Address
    node: str
    deadline: float
    join: bool
    sequence: int


class Streams:
    """Opens streams and merges the state that they return."""

    def __init__(
        self, config: SwimConfig, *, members: Membership, delegate: Delegate, emit: Callable[[Effect], None]
    ) -> None:
        self._config = config
        self._members = members
        self._delegate = delegate
        self._emit = emit
        self._open_streams: dict[int, OpenedStream] = {}
        """Each `OpenStream` whose outcome is pending, by ID. IDs start at 1 and are never reused."""
        self._last_id = 0

    def open(
        self,
        purpose: StreamPurpose,
        destination: Address,
        node: str,
        request: bytes,
        deadline: float,
        *,
        join: bool = False,
        sequence: int = 0,
    ) -> int:
        """Ask the driver to open a stream, and return its ID."""
        self._last_id += 1
        self._open_streams[self._last_id] = OpenedStream(purpose, destination, node, deadline, join, sequence)
        self._emit(OpenStream(self._last_id, purpose, destination, node, request, deadline))
        return self._last_id

    def push_pull_with(self, address: Address, node: str, *, join: bool, now: float) -> int:
        """Open a stream and send the full local state."""
        request = encode_stream(self.local_state(join))
        deadline = now + self._config.stream_timeout_s
        return self.open(StreamPurpose.PUSH_PULL, address, node, request, deadline, join=join)

    def close(self, id: int) -> OpenedStream | None:
        """Stop tracking a stream and return it, or None if it is unknown."""
        return self._open_streams.pop(id, None)

    def next_deadline(self) -> float | None:
        """Return when the first pending stream will be abandoned."""
        if not self._open_streams:
            return None
        return min((stream.deadline + DRIVER_GRACE_S for stream in self._open_streams.values()), default=None)

    def overdue(self, now: float) -> list[int]:
        """Return the IDs of the streams that must be abandoned."""
        if not self._open_streams:
            return []
        return [number for number, stream in self._open_streams.items() if stream.deadline + DRIVER_GRACE_S <= now]

    # --- push/pull ----------------------------------------------------------------------------------------------

    def local_state(self, join: bool) -> PushPull:
        """Return the full local state for a push/pull."""
        return PushPull(join, self._members.states(), self._delegate.local_state(join))

    def finish_push_pull(self, id: int, stream: OpenedStream, remote: PushPull, now: float) -> None:
        """Merge the response to our push/pull, using our own Join flag rather than the peer's."""
        error = self.merge(remote, stream.join, now)
        if error is not None:
            self._emit(log_line(LogLevel.ERROR, "Failed push/pull merge", error=error, source=stream.to[0]))
        if stream.join:
            self._emit(JoinFinished(id, stream.to, error))

    def merge(self, remote: PushPull, join: bool, now: float) -> str | None:
        """Merge a peer's state. Return an error message if the whole exchange is refused."""
        error = verify_protocol(self._members.states(), remote.states)
        if error is None and join:
            error = self._join_veto(remote.states)
        if error is not None:
            return error
        self._members.merge(remote.states, now)
        if remote.user_state:
            self._emit(MergeRemoteState(remote.user_state, join))
        return None

    def _join_veto(self, states: Sequence[PushNodeState]) -> str | None:
        try:
            nodes = [_node_from_state(state, self._members.advertise[1]) for state in states]
        except DecodeError as error:
            return error.reason
        return self._delegate.merge_veto(nodes)


def _node_from_state(state: PushNodeState, default_port: int) -> Node:
    if len(state.meta or b"") > META_BYTES_MAX:
        raise DecodeError(f"meta of node {state.name!r} exceeds {META_BYTES_MAX} bytes")
    if not NodeState.ALIVE <= state.state <= NodeState.LEFT:
        raise DecodeError(f"state of node {state.name!r} is unknown: {state.state}")
    return Node(
        name=state.name,
        address=address_text(state.address),
        port=state.port or default_port,
        meta=state.meta,
        versions=state.versions[:VERSIONS_LENGTH],
        incarnation=state.incarnation,
        state=NodeState(state.state),
    )


def verify_protocol(local: Sequence[PushNodeState], remote: Sequence[PushNodeState]) -> str | None:
    """Return an error for the first node on either list that is incompatible with the live nodes, or None.

    Each entry's current version must be within the range that every *alive* entry understands. A missing version counts
    as 0, but a remote entry without any versions does not narrow the range.
    """
    version_ranges = [
        versions
        for states, skip_empty in ((local, False), (remote, True))
        for state in states
        if state.state == NodeState.ALIVE and (state.versions or not skip_empty)
        for versions in (_pad_versions(state.versions),)
    ]
    min_version = max((v[0] for v in version_ranges), default=0)
    max_version = min((v[1] for v in version_ranges), default=255)
    delegate_min = max((v[3] for v in version_ranges), default=0)
    delegate_max = min((v[4] for v in version_ranges), default=255)
    for state in (*local, *remote):
        versions = _pad_versions(state.versions)
        if not min_version <= versions[2] <= max_version:
            return (
                f"Node '{state.name}' protocol version ({versions[2]}) is incompatible: [{min_version}, {max_version}]"
            )
        if not delegate_min <= versions[5] <= delegate_max:
            return (
                f"Node '{state.name}' delegate protocol version ({versions[5]}) is incompatible: "
                f"[{delegate_min}, {delegate_max}]"
            )
    return None


def _pad_versions(versions: bytes) -> bytes:
    return versions[:VERSIONS_LENGTH].ljust(VERSIONS_LENGTH, b"\0")
