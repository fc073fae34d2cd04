"""A `swim.delegate.Delegate` for the failure detector alone."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.swim.effects import Node


class NoDelegate:
    """A delegate that has no metadata or state, and rejects nothing."""

    def node_meta(self, limit: int) -> bytes:
        return b""

    def may_have_broadcasts(self) -> bool:
        return True

    def get_broadcasts(self, overhead: int, limit: int) -> Sequence[bytes]:
        return ()

    def local_state(self, join: bool) -> bytes:
        return b""

    def ack_payload(self) -> bytes:
        return b""

    def alive_veto(self, node: Node) -> str | None:
        return None

    def merge_veto(self, nodes: Sequence[Node]) -> str | None:
        return None

    def address_allowed(self, address: str) -> bool:
        return True

    def is_restarting(self, meta: bytes | None) -> bool:
        return False

    def same_identity(self, old_meta: bytes | None, new_meta: bytes | None) -> bool:
        return False
