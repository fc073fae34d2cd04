"""The states of a cluster on its way back to a leader. docs/internals/recovery.md has the diagram. No I/O."""

from __future__ import annotations

import enum


class ClusterState(enum.Enum):
    """What the reachable servers show. No state is stored: `plan.make_plan` derives it, so a recovery can resume."""

    HAS_LEADER = enum.auto()
    """There is nothing to recover."""
    CAN_ELECT = enum.auto()
    """Enough servers have intact logs to elect a leader without any loss, so a recovery is refused."""
    RECOVERABLE = enum.auto()
    """No leader can be elected, and a server has a log or a backup to continue from."""
    NO_DATA = enum.auto()
    """No reachable server has usable data. Only `agent -init -restore` helps."""
    UNCONFIRMED = enum.auto()
    """A recovered or restored server leads, and waits for the confirmation that the earlier servers are lost."""
