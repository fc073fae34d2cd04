"""Admission to a gossip pool, based on the configured networks, the protocol versions and the agent's rules.

Swim consults it before accepting a node or a whole list of nodes as members.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Sequence

from pyconsul_agent.serf.table import node_tags, node_to_member
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.swim.effects import Node
from pyconsul_agent.wire.gossip import VERSIONS_LENGTH, NodeState
from pyconsul_agent.wire.serf import META_BYTES_MAX

DEPARTED_STATUSES = {NodeState.DEAD: MemberStatus.FAILED, NodeState.LEFT: MemberStatus.LEFT}

Veto = Callable[[Sequence[Member]], str | None]
"""A pure function that returns why these members may not be in the pool, or None if they may."""


class Admission:
    """The admission rules of one gossip pool."""

    def __init__(self, networks: Sequence[str] | None, veto: Veto | None) -> None:
        """Set the rules.

        `networks` lists the allowed CIDRs, or is None for any. Raises ValueError for an invalid one.
        """
        self._veto = veto
        if networks is None:
            self._allowed_networks = None
        else:
            self._allowed_networks = [ipaddress.ip_network(network, strict=False) for network in networks]

    def alive_veto(self, node: Node) -> str | None:
        """Return why this node must be rejected, or None to accept it."""
        if len(node.versions) < VERSIONS_LENGTH:
            return "Vsn is not present"
        return self.merge_veto([node])

    def merge_veto(self, nodes: Sequence[Node]) -> str | None:
        """Return why a whole remote member list must be rejected, or None to accept it."""
        members = []
        for node in nodes:
            if len(node.meta or b"") > META_BYTES_MAX:
                return f"Encoded length of tags exceeds limit of {META_BYTES_MAX} bytes"
            members.append(node_to_member(node, DEPARTED_STATUSES.get(node.state, MemberStatus.NONE)))
        return None if self._veto is None else self._veto(members)

    def address_allowed(self, address: str) -> bool:
        """Return whether the configuration allows members at this address."""
        if self._allowed_networks is None:
            return True
        ip = ipaddress.ip_address(address)
        return any(ip in network for network in self._allowed_networks if network.version == ip.version)


def same_identity(old_meta: bytes | None, new_meta: bytes | None) -> bool:
    """Return whether both nodes' metadata contains the same, non-empty node ID."""
    old_id = node_tags(old_meta or b"").get("id", "")
    return bool(old_id) and old_id == node_tags(new_meta or b"").get("id", "")
