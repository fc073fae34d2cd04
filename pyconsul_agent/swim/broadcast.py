"""The broadcast queue: messages are piggybacked on packets until each has been sent often enough.

Serf has three such queues, memberlist one.
Order: fewest transmissions first, then longest, then newest. Protocol: docs/internals/gossip.md, section 8.
"""

from __future__ import annotations

from sortedcontainers import SortedDict

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.swim.timing import retransmit_limit

QUEUE_MAX = 65_536
"""The hard limit on queued messages; the most transmitted are dropped first. Owners prune well before this."""

_SendOrderKey = tuple[int, int, int]


class _QueuedBroadcast(Record):
    message: bytes
    name: str
    ticket: int | None


class TransmitLimitedQueue:
    """A queue of broadcasts awaiting transmission. A named message replaces any queued message with the same name."""

    def __init__(self, retransmit_mult: int) -> None:
        self._retransmit_mult = retransmit_mult
        self._entries: SortedDict[_SendOrderKey, _QueuedBroadcast] = SortedDict()
        """Up to `QUEUE_MAX` queued entries in sending order, keyed by (transmission count, -length, -id)."""
        self._keys_by_name: dict[str, _SendOrderKey] = {}
        """The current key of each entry that has a name. No two entries share a name."""
        self._finished_tickets: list[int] = []
        """Tickets of the entries that have left the queue since `take_finished`."""
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._entries)

    def queue(self, message: bytes, *, name: str = "", ticket: int | None = None) -> None:
        """Add a message. `take_finished` returns `ticket` once the message is fully sent, replaced or pruned."""
        if name:
            old_key = self._keys_by_name.get(name)
            if old_key is not None:
                self._finish(old_key)
        self._last_id += 1
        self._insert((0, -len(message), -self._last_id), _QueuedBroadcast(message, name, ticket))
        if len(self._entries) > QUEUE_MAX:
            self.prune(QUEUE_MAX)

    def get(self, overhead: int, limit: int, node_count: int) -> list[bytes]:
        """Return messages for one packet and count them as sent.

        Each costs `overhead` plus its length, up to a total of `limit`.
        """
        messages: list[bytes] = []
        if not self._entries:
            return messages
        max_transmits = retransmit_limit(self._retransmit_mult, node_count)
        to_requeue: list[tuple[_SendOrderKey, _QueuedBroadcast]] = []
        used_bytes = 0
        transmits = 0
        while self._entries:
            free_bytes = limit - used_bytes - overhead
            if free_bytes <= 0:
                break
            position = self._entries.bisect_left((transmits, -free_bytes, -self._last_id - 1))
            if position == len(self._entries):
                break
            key: _SendOrderKey = self._entries.keys()[position]
            if key[0] > transmits:  # nothing that fits in this tier
                transmits = key[0]
                continue
            entry = self._entries[key]
            messages.append(entry.message)
            used_bytes += overhead + len(entry.message)
            if key[0] + 1 >= max_transmits:
                self._finish(key)
            else:
                self._remove(key)
                to_requeue.append(((key[0] + 1, key[1], key[2]), entry))
        for key, entry in to_requeue:
            self._insert(key, entry)
        return messages

    def prune(self, keep_count: int) -> None:
        """Drop from the tail (most transmitted, shortest, oldest) until at most `keep_count` are left."""
        while len(self._entries) > keep_count:
            self._finish(self._entries.keys()[-1])

    def take_finished(self) -> list[int]:
        """Return the tickets of the messages that have left the queue since the last call."""
        if not self._finished_tickets:
            return []
        tickets, self._finished_tickets = self._finished_tickets, []
        return tickets

    def messages(self) -> list[bytes]:
        """Return the queued messages in order, for statistics and tests."""
        return [entry.message for entry in self._entries.values()]

    def _insert(self, key: _SendOrderKey, entry: _QueuedBroadcast) -> None:
        self._entries[key] = entry
        if entry.name:
            self._keys_by_name[entry.name] = key

    def _remove(self, key: _SendOrderKey) -> _QueuedBroadcast:
        entry: _QueuedBroadcast = self._entries.pop(key)
        if entry.name:
            del self._keys_by_name[entry.name]
        return entry

    def _finish(self, key: _SendOrderKey) -> None:
        entry = self._remove(key)
        if entry.ticket is not None:
            self._finished_tickets.append(entry.ticket)
