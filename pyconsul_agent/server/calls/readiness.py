"""What a server must know about itself before it serves a call."""

from __future__ import annotations

from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.server.membership.availability import StateWatch


class ServerReadiness:
    """Implements `protocols.Readiness`."""

    def __init__(self, raft: RaftNode, state_watch: StateWatch) -> None:
        self._raft = raft
        self._state_watch = state_watch
        self.is_new_founder = False
        """Whether this server has just created a cluster."""

    def is_stray(self) -> bool:
        if self._raft.is_stray:
            return True
        # A new founder that has seen a server from another cluster is most likely that cluster's first server with a
        # wiped disk, and the client agents still call it. It steps aside when the others next contact it, and anything
        # that it acknowledged until then would be lost. A cluster of several voters never steps aside
        # (`raft.identity`).
        if not self.is_new_founder or not self._raft.foreign_servers():
            return False
        return len(voters(self._raft.configuration()[0])) == 1

    def is_readable(self) -> bool:
        return self._raft.is_readable

    def is_caught_up(self) -> bool:
        return self._raft.has_caught_up and self._state_watch.is_usable()

    def is_transferring(self) -> bool:
        return self._raft.is_transferring
