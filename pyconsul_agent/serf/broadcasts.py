"""Serf's broadcast queues of intents, queries and user events, with tickets for senders that wait.

There are three queues because, when packet space is limited, intents take priority over queries, and queries over user
events (docs/internals/gossip.md 8).
"""

from __future__ import annotations

from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.effects import IntentSent
from pyconsul_agent.swim.broadcast import TransmitLimitedQueue
from pyconsul_agent.swim.effects import LogLevel, LogLine, log_line


class Broadcasts:
    """One node's broadcast queues.

    A ticket identifies a broadcast whose sender is waiting for its last transmission.
    """

    def __init__(self, config: SerfConfig) -> None:
        self._config = config
        retransmit_mult = config.retransmit_mult
        self.intents, self.queries, self.events = (TransmitLimitedQueue(retransmit_mult) for _ in range(3))
        self._queues = (self.intents, self.queries, self.events)
        self._ticket_deadlines: dict[int, float] = {}  # ticket -> deadline for its transmissions
        self._ticket_count = 0

    def __len__(self) -> int:
        return len(self.intents) + len(self.queries) + len(self.events)

    def get(self, overhead: int, limit: int, members: int) -> list[bytes]:
        """Return messages to piggyback. Each costs `overhead` plus its length, up to a total of `limit`."""
        batch: list[bytes] = []
        for queue in self._queues:
            if not len(queue):
                continue
            messages = queue.get(overhead, limit, members)
            limit -= sum(overhead + len(message) for message in messages)
            batch += messages
        return batch

    # --- waiting --------------------------------------------------------------------------------------------------

    def new_ticket(self) -> int:
        """Return a new, unique ticket number."""
        self._ticket_count += 1
        return self._ticket_count

    def announce(self, message: bytes, ticket: int, now: float) -> None:
        """Queue one of this node's intents. An `IntentSent` with the ticket follows."""
        self._ticket_deadlines[ticket] = now + self._config.broadcast_timeout_s
        self.intents.queue(message, ticket=ticket)

    @property
    def is_awaited(self) -> bool:
        """Whether any sender is waiting on a ticket."""
        return bool(self._ticket_deadlines)

    def next_deadline(self) -> float | None:
        """Return when the first ticket times out."""
        return min(self._ticket_deadlines.values()) if self._ticket_deadlines else None

    def sent(self) -> list[IntentSent]:
        """Return an `IntentSent` for each awaited message that has left its queue since the last call."""
        return [
            IntentSent(ticket, timed_out=False)
            for queue in (self.intents, self.events, self.queries)
            for ticket in queue.take_finished()
            if self._ticket_deadlines.pop(ticket, None) is not None
        ]

    def expired(self, now: float) -> list[IntentSent]:
        """Return an `IntentSent` for each ticket that has timed out."""
        expired_tickets = [ticket for ticket, deadline in self._ticket_deadlines.items() if deadline <= now]
        for ticket in expired_tickets:
            del self._ticket_deadlines[ticket]
        return [IntentSent(ticket, timed_out=True) for ticket in expired_tickets]

    def complete_all_tickets(self) -> list[IntentSent]:
        """Complete all tickets, because no member is left to receive the messages."""
        tickets = list(self._ticket_deadlines)
        self._ticket_deadlines.clear()
        return [IntentSent(ticket, timed_out=False) for ticket in tickets]

    # --- bounds ---------------------------------------------------------------------------------------------------

    def check_depth(self, members: int) -> list[LogLine]:
        """Prune queues that are too long for the pool's size, and return the warnings to log."""
        config = self._config
        lines = []
        depth_max = max(config.queue_depth_min, 2 * members)
        for name, queue in (("Intent", self.intents), ("Event", self.events), ("Query", self.queries)):
            if len(queue) >= config.queue_depth_warning:
                lines.append(log_line(LogLevel.WARN, "broadcast queue is backing up", queue=name, depth=len(queue)))
            drop_count = max(len(queue) - depth_max, 0)
            if drop_count:
                queue.prune(depth_max)
                lines.append(log_line(LogLevel.WARN, "broadcast queue was pruned", queue=name, dropped=drop_count))
        return lines

    def forget(self) -> None:
        """Discard all queued broadcasts."""
        for queue in self._queues:
            queue.prune(0)
