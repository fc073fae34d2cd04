"""`Delegate`, the protocol by which the failure detector queries the layer above.

It has only queries. Notifications are delivered as effects.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from pyconsul_agent.swim.effects import Node


class Delegate(Protocol):
    """The layer above (serf). Called synchronously; must not call back into Swim."""

    def node_meta(self, limit: int) -> bytes:
        """Return this node's meta (encoded tags), which must be at most `limit` bytes."""

    def may_have_broadcasts(self) -> bool:
        """Return False if `get_broadcasts` is certain to return nothing."""

    def get_broadcasts(self, overhead: int, limit: int) -> Sequence[bytes]:
        """Return messages to piggyback, **without** the user type byte.

        Each costs `overhead` plus its length, up to a total of `limit`.
        """

    def local_state(self, join: bool) -> bytes:
        """Return the state to send in a push/pull."""

    def ack_payload(self) -> bytes:
        """Return the payload for a UDP ack (the coordinate)."""

    def alive_veto(self, node: Node) -> str | None:
        """Return why this node must be rejected, or None to accept it."""

    def merge_veto(self, nodes: Sequence[Node]) -> str | None:
        """Return why the whole member list of a joining push/pull must be rejected, or None to accept it."""

    def address_allowed(self, address: str) -> bool:
        """Return whether a member's IP address is within the allowed CIDRs."""

    def same_identity(self, old_meta: bytes | None, new_meta: bytes | None) -> bool:
        """Return whether both nodes' metadata contains the same, non-empty node ID."""

    def is_restarting(self, meta: bytes | None) -> bool:
        """Return whether a node's metadata announces its planned restart."""
