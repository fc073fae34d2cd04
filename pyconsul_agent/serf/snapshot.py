"""Decides what to write to serf's snapshot file and when, so that a restarted agent finds its peers.

Protocol: docs/internals/gossip.md, section 12. Lines are batched and emitted at most every half second.
`wire.serf_snapshot.replay` parses the file, and the driver performs the disk I/O.
"""

from __future__ import annotations

from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.effects import AppendSnapshot, ReplaceSnapshot
from pyconsul_agent.structs.member import Member, MemberEvent, MemberEventKind
from pyconsul_agent.wire.gossip import Address
from pyconsul_agent.wire.serf_snapshot import (
    LEAVE_LINE,
    SnapshotState,
    alive_line,
    clock_line,
    event_clock_line,
    not_alive_line,
    query_clock_line,
    render,
)

PORT_MAX = 65_535
SNAPSHOT_BYTES_PER_NODE = 128
SNAPSHOT_COMPACTION_FACTOR = 2


def known_addresses(state: SnapshotState) -> dict[str, Address]:
    """Return the addresses of the snapshot's members, skipping any that is not `ip:port`."""
    addresses = {}
    for name, text in state.alive.items():
        host, _, port = text.rpartition(":")
        if host and port.isascii() and port.isdigit() and 0 < int(port[:6]) <= PORT_MAX:
            addresses[name] = (host.removeprefix("[").removesuffix("]"), int(port))
    return addresses


class SnapshotRecorder:
    """Records one pool's changes, starting from the replayed state."""

    def __init__(self, config: SerfConfig, start: SnapshotState, file_bytes: int = 0) -> None:
        self._config = config
        self._alive_members = dict(start.alive)
        self._clock = start.clock
        self._event_clock = start.event_clock
        self._query_clock = start.query_clock
        self._pending_lines: list[str] = []
        self._file_bytes = file_bytes
        self._has_left = False
        self._must_sync = False

    def member_event(self, event: MemberEvent) -> None:
        """Record a join, or that a member is permanently gone.

        Unlike in serf, failed members are kept. A partitioned node sees all others fail, and would otherwise find no
        peer after a restart.
        """
        if self._has_left:
            return
        if event.kind is MemberEventKind.JOIN:
            self._record_alive(event.member)
        elif event.kind in (MemberEventKind.LEAVE, MemberEventKind.REAP) and event.member.name in self._alive_members:
            del self._alive_members[event.member.name]
            self._pending_lines.append(not_alive_line(event.member.name))

    def _record_alive(self, member: Member) -> None:
        if "\n" in member.name:  # would end the record early and forge the next one
            return
        address = endpoint(member.address, member.port)
        # Durable: after a power failure this may be all that a node without `join` addresses knows of its peers.
        self._must_sync = self._must_sync or self._alive_members.get(member.name) != address
        self._alive_members[member.name] = address
        self._pending_lines.append(alive_line(member.name, address))

    def clocks(self, member: int, event: int, query: int) -> None:
        """Record the clocks that have advanced."""
        if self._has_left:
            return
        if member > self._clock:
            self._clock = member
            self._pending_lines.append(clock_line(member))
        if event > self._event_clock:
            self._event_clock = event
            self._pending_lines.append(event_clock_line(event))
        if query > self._query_clock:
            self._query_clock = query
            self._pending_lines.append(query_clock_line(query))

    def is_behind(self, member: int, event: int, query: int) -> bool:
        """Return whether there is anything to write, given the current clocks."""
        has_advanced = member > self._clock or event > self._event_clock or query > self._query_clock
        return bool(self._pending_lines) or (has_advanced and not self._has_left)

    def leave(self) -> None:
        """Record a deliberate leave, and stop recording."""
        if self._has_left:
            return
        self._has_left = True
        self._pending_lines.append(LEAVE_LINE)
        if not self._config.rejoin_after_leave:
            self._alive_members.clear()

    def flush(self) -> AppendSnapshot | ReplaceSnapshot | None:
        """Return the write to perform now, or None if nothing is pending."""
        if not self._pending_lines:
            return None
        text = "".join(self._pending_lines)
        self._pending_lines.clear()
        self._file_bytes += len(text.encode("utf-8", "surrogateescape"))
        if self._file_bytes <= self._compaction_threshold() or self._has_left:
            must_sync, self._must_sync = self._must_sync or self._has_left, False
            return AppendSnapshot(text, sync=must_sync)
        state = SnapshotState(self._alive_members, self._clock, self._event_clock, self._query_clock)
        compacted_text = render(state)
        self._file_bytes = len(compacted_text.encode("utf-8", "surrogateescape"))
        return ReplaceSnapshot(compacted_text)

    def _compaction_threshold(self) -> int:
        scaled_bytes = len(self._alive_members) * SNAPSHOT_BYTES_PER_NODE * SNAPSHOT_COMPACTION_FACTOR
        return max(self._config.snapshot_bytes_min, scaled_bytes)
