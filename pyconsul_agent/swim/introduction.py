"""Sends this node's alive message directly to members, after startup and after refuting an accusation.

Gossip misses some members: in a pool of 30, each rumor misses about one in a thousand. The next probe usually fixes
that. But a node does not probe a member that it considers dead, so one that missed a refutation stays wrong until the
two happen to communicate. Larger pools send each rumor more often and rarely miss a member.

A node with a new incarnation therefore sends it to the members in turn, twice, no faster than it gossips, and then
stops. memberlist does not do this; its members just see ordinary alive messages.
"""

from __future__ import annotations

from pyconsul_agent.swim.config import SwimConfig
from pyconsul_agent.swim.effects import Node
from pyconsul_agent.swim.members import Membership, alive_message
from pyconsul_agent.swim.send import Sender
from pyconsul_agent.wire.gossip import NodeState, encode_message


class Introductions:
    """Sends this node's alive message directly to members, and tracks which were sent the current incarnation."""

    def __init__(self, config: SwimConfig, *, members: Membership, sender: Sender) -> None:
        self._config = config
        self._members = members
        self._sender = sender
        self._incarnation = 0
        """The incarnation that is being announced, or was announced last. A new one restarts the step count."""
        self._steps_left = 0
        """The gossip intervals left for the announcement, from `introduction_steps` down to 0."""
        self._notified_names: set[str] = set()
        """The members notified in the current pass (there are two). Empty once the announcement is complete."""

    @property
    def is_pending(self) -> bool:
        """Whether the current incarnation has not been fully announced."""
        return self._steps_left > 0 or self._incarnation != self._members.local.incarnation

    def step(self) -> None:
        """Notify a few members, once per gossip interval. Dead members are included, since they may be alive."""
        members = self._members
        incarnation = members.local.incarnation
        if incarnation != self._incarnation:
            if len(members) == 1:
                return  # no members to notify yet
            self._incarnation = incarnation
            self._steps_left = self._config.introduction_steps
            self._notified_names.clear()
        if not self._steps_left or members.leaving:
            return
        self._steps_left -= 1
        if self._steps_left == self._config.introduction_steps // 2:
            # Repeat, because packets get lost and an accusation may have arrived after the first round.
            self._notified_names.clear()
        targets = members.choose(self._config.gossip_nodes, self._should_notify)
        for node in targets:
            self._notified_names.add(node.name)
            self._sender.send_to_node([encode_message(alive_message(members.local))], node)
        if not self._steps_left:
            self._notified_names.clear()

    def forget(self) -> None:
        """Treat the current incarnation as fully announced, as it would be after a long time."""
        self._incarnation = self._members.local.incarnation
        self._steps_left = 0
        self._notified_names.clear()

    def _should_notify(self, node: Node) -> bool:
        return node.state != NodeState.LEFT and node.name not in self._notified_names
