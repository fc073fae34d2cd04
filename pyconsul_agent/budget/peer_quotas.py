"""Shares a bounded number of slots, such as the connections of a port, among the addresses of peers."""

from __future__ import annotations

RESERVED_SLOTS_DIVISOR = 8
"""The last eighth of the slots is reserved for addresses that hold only a few."""
HEAVY_PEER_SLOTS_MIN = 4


class PeerQuotas:
    """Counts slots per address. No address can take all slots, regardless of `per_peer_max` (0 means no limit).

    A slot for the address None counts only toward the total.
    """

    __slots__ = ("_held", "per_peer_max", "total", "total_max")

    def __init__(self, total_max: int, per_peer_max: int = 0) -> None:
        self.total_max = total_max
        self.per_peer_max = per_peer_max
        self.total = 0
        self._held: dict[str | None, int] = {}

    def is_full(self, address: str | None, per_peer_max: int = 0) -> bool:
        """Return whether `try_acquire` would refuse this address."""
        per_peer_max = per_peer_max or self.per_peer_max
        held_slots = self._held.get(address, 0)
        free_slots = self.total_max - self.total
        return (
            free_slots <= 0
            or (address is not None and 0 < per_peer_max <= held_slots)
            or (held_slots >= HEAVY_PEER_SLOTS_MIN and free_slots <= self.total_max // RESERVED_SLOTS_DIVISOR)
        )

    def try_acquire(self, address: str | None, per_peer_max: int = 0) -> bool:
        """Take a slot for `address`. Return False if its quota does not allow one.

        A positive `per_peer_max` replaces the usual limit.
        """
        if self.is_full(address, per_peer_max):
            return False
        self._held[address] = self._held.get(address, 0) + 1
        self.total += 1
        return True

    def release(self, address: str | None) -> None:
        """Release a slot acquired with `try_acquire`."""
        self.total -= 1
        if held_slots := self._held.pop(address) - 1:
            self._held[address] = held_slots
