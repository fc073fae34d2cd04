"""Checks that a leader is elected within a fixed time whenever a quorum of servers is running."""

from __future__ import annotations

from pyconsul_agent.raft.membership import committed_configuration
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.raft.state import State
from pyconsul_agent.sim.cluster import Cluster, Node
from pyconsul_agent.sim.history import Violation
from pyconsul_agent.structs.raft import Configuration


class ElectionDeadlineChecker:
    """Detects a cluster that has a quorum but no leader. Call `check` periodically."""

    def __init__(self, cluster: Cluster, *, election_limit_s: float) -> None:
        self._cluster = cluster
        self._election_limit_s = election_limit_s
        self._configuration = Configuration()
        self._index = 0
        self._servers: dict[str, Node] = {}
        """The known servers, keyed by Raft ID."""
        self._raft_states: list[State] = []
        """The Raft states seen at the last check. A server may have committed a change and stopped since then."""
        self._quorum_members: list[str] = []
        self._waiting_since = 0.0

    def check(self, now: float) -> None:
        """Raise Violation if the same quorum has been without a leader for too long."""
        self._record_configuration()
        quorum = self._connected_quorum()
        leader = self._cluster.leader
        if quorum != self._quorum_members or not quorum or (leader is not None and leader.server._leader.ready):
            self._quorum_members = quorum
            self._waiting_since = now
        elif now - self._waiting_since > self._election_limit_s:
            raise Violation(
                f"no leader for {now - self._waiting_since:.1f} s while {', '.join(quorum)} are running, a quorum of "
                f"{[self._server_name(server.id) for server in voters(self._configuration)]} (entry {self._index})"
            )

    def _server_name(self, server_id: str) -> str:
        return self._servers[server_id].name if server_id in self._servers else server_id

    def _record_configuration(self) -> None:
        """Record the newest committed configuration seen on any server."""
        previous_states, self._raft_states = self._raft_states, []
        for node in self._cluster.servers:
            if node.running:
                assert node.agent is not None
                self._servers[node.agent.node_id] = node
                self._raft_states.append(node.raft._raft._s)
        for state in (*previous_states, *self._raft_states):
            index, configuration = committed_configuration(state)
            if index > self._index:
                self._index = index
                self._configuration = configuration

    def _connected_quorum(self) -> list[str]:
        """Return the running voters that can reach each other, or an empty list if they cannot elect a leader.

        A membership change takes effect as soon as it is appended, and a server that is now down may have committed it
        and continued. There must therefore also be a quorum according to the log of at least one electable server.
        """
        quorum = self._quorum_of(self._configuration)
        states = [self._cluster.nodes[name].raft._raft._s for name in quorum]
        states.sort(key=lambda state: (state.log.last_term, state.log.last))
        electable_states = states[len(voters(self._configuration)) // 2 :]
        return quorum if any(self._quorum_of(state.latest) for state in electable_states) else []

    def _quorum_of(self, configuration: Configuration) -> list[str]:
        voter_ids = [server.id for server in voters(configuration)]
        nodes = [self._servers[id_] for id_ in voter_ids if id_ in self._servers and self._servers[id_].is_active]
        can_reach = self._cluster.world.network.reaches
        groups = [
            [other.name for other in nodes if can_reach(node.host, other.host) and can_reach(other.host, node.host)]
            for node in nodes
        ]
        largest_group = max(groups, key=len, default=[])
        return largest_group if len(largest_group) > len(voter_ids) // 2 else []
