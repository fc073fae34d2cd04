"""SWIM's membership: the node records, and the rules by which alive, suspect and dead messages change them.

Inputs are messages with `now`; outputs are broadcasts put in the queue and effects given to `emit`. This module knows
nothing about packets, probing or streams. Protocol: docs/internals/gossip.md, sections 7.1 to 7.3 and 7.7.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.lock_deadlines import RESTART_GRACE_S
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.swim.awareness import Awareness
from pyconsul_agent.swim.broadcast import TransmitLimitedQueue
from pyconsul_agent.swim.config import MEMBERS_MAX, META_BYTES_MAX, SwimConfig
from pyconsul_agent.swim.delegate import Delegate
from pyconsul_agent.swim.effects import (
    Effect,
    LogLevel,
    Node,
    NotifyConflict,
    NotifyJoin,
    NotifyLeave,
    NotifyUpdate,
    log_event,
    log_line,
)
from pyconsul_agent.swim.suspicion import Suspicion
from pyconsul_agent.swim.timing import NANOSECONDS_PER_SECOND, suspicion_timeout_ns
from pyconsul_agent.wire.gossip import (
    VERSIONS_LENGTH,
    Address,
    Alive,
    Dead,
    NodeState,
    PushNodeState,
    Suspect,
    address_bytes,
    address_text,
    encode_message,
)

SCAN_NODES_MAX = 32
DRAWS_PER_NODE = 4
"""The random draws per wanted member in a large pool. All members are scanned only if the draws find too few."""
INCARNATION_MAX = (1 << 32) - 1
REFUSAL_RETENTION_S = 5.0
"""How long a refused connection counts as evidence for a suspicion that starts later."""
BACKDATE_FRACTION_MAX = 0.5
"""The largest fraction of the timeout by which a suspicion is backdated after a refused connection."""
MOVE_RETENTION_S = 30.0
"""How long a rejected address change, or a refused connection to the old address, is remembered."""


class Membership:
    """The node records of one gossip pool, including the local node's."""

    def __init__(
        self,
        config: SwimConfig,
        *,
        name: str,
        advertise: Address,
        delegate: Delegate,
        rng: random.Random,
        queue: TransmitLimitedQueue,
        awareness: Awareness,
        emit: Callable[[Effect], None],
    ) -> None:
        self._config = config
        self._protocol_versions = config.versions
        self.name = name
        self.advertise = advertise
        self._delegate = delegate
        self._rng = rng
        self._queue = queue
        self._awareness = awareness
        self._emit = emit
        self.nodes: dict[str, Node] = {}
        """The node records by name.

        The local record is added by the first `announce`, and is never SUSPECT or removed. Dead and left members are
        kept for at least `gossip_to_the_dead_s`. New names are rejected once there are `MEMBERS_MAX` records.
        """
        self.ring: list[str] = []
        """The probe order, with each name in `nodes` exactly once. New names are inserted at a random position."""
        self.suspicions: dict[str, Suspicion] = {}
        """The active suspicions by name. A name is present if and only if its record is SUSPECT."""
        self.leaving = False
        """Whether `Swim.leave` was called. This is never cleared, and a leaving node does not refute accusations."""
        self._incarnation = 0
        """The highest incarnation that we have used. Never decreases, and stops at `INCARNATION_MAX`."""
        self._rejected_moves: dict[str, tuple[Alive, float]] = {}
        """The last alive message that was rejected because of a new address, and its time, by node name.

        The message is retried if the old address stops responding within `MOVE_RETENTION_S`.
        """
        self._port_closed_at: dict[str, float] = {}
        """When each node's host last reported a closed port, by node name.

        A response or a new alive record clears the entry.
        """
        self._grace_ends_at: dict[str, float] = {}
        """When the grace of each restarting node ends. Its next alive record ends the grace earlier."""
        self.contested: set[str] = set()
        """The nodes to probe early, because another address claims their name or a probe was inconclusive."""
        self.gone: dict[Address, str] = {}
        """The names of other DEAD (not LEFT) members, by endpoint.

        A packet from such an endpoint suggests that the member is alive.
        """

    # --- views --------------------------------------------------------------------------------------------------

    @property
    def local(self) -> Node:
        """The local node's record."""
        return self.nodes[self.name]

    def __len__(self) -> int:
        return len(self.nodes)

    def has_alive_peers(self) -> bool:
        """Return whether any other member could receive a broadcast."""
        return any(not node.is_gone for node in self.nodes.values() if node.name != self.name)

    def is_in_grace(self, name: str, now: float) -> bool:
        """Return whether the member announced a restart, and is still expected back."""
        return now < self._grace_ends_at.get(name, now)

    def choose(self, count: int, is_eligible: Callable[[Node], bool]) -> list[Node]:
        """Return up to `count` random other members for which `is_eligible` is true."""
        if len(self.ring) > SCAN_NODES_MAX:
            sample = self._sample_members(count, is_eligible)
            if len(sample) == count:
                return sample
        candidates = [node for name, node in self.nodes.items() if name != self.name and is_eligible(node)]
        return self._rng.sample(candidates, min(count, len(candidates)))

    def _sample_members(self, count: int, is_eligible: Callable[[Node], bool]) -> list[Node]:
        """Sample matching members without scanning them all. In a large pool, most members match."""
        sample: dict[str, Node] = {}
        for _ in range(DRAWS_PER_NODE * count):
            name = self.ring[int(self._rng.random() * len(self.ring))]
            if name != self.name and name not in sample:
                node = self.nodes[name]
                if is_eligible(node):
                    sample[name] = node
                    if len(sample) == count:
                        break
        return list(sample.values())

    def next_deadline(self) -> float | None:
        """Return when the first suspicion expires, if there is one."""
        if not self.suspicions:
            return None
        return min((suspicion.deadline for suspicion in self.suspicions.values()), default=None)

    # --- ourselves ----------------------------------------------------------------------------------------------

    def next_incarnation(self, accused_incarnation: int = 0) -> int:
        """Return a new incarnation above all earlier ones and above `accused_incarnation`, capped at 32 bits."""
        self._incarnation = min(max(self._incarnation, accused_incarnation) + 1, INCARNATION_MAX)
        return self._incarnation

    def announce(self, meta: bytes, now: float, ticket: int | None = None) -> None:
        """Announce that this node is alive, or that its meta has changed."""
        alive = Alive(
            incarnation=self.next_incarnation(),
            node=self.name,
            address=address_bytes(self.advertise[0]),
            port=self.advertise[1],
            meta=meta or None,
            versions=self._protocol_versions,
        )
        self.handle_alive(alive, now, is_local=True, ticket=ticket)

    def _refute(self, accused_incarnation: int) -> None:
        """Broadcast an alive message with an incarnation above the accusation's.

        As in memberlist, the broadcast is named by address, so it does not cancel queued messages about this node.
        """
        local_node = replace(self.local, incarnation=self.next_incarnation(accused_incarnation))
        self.nodes[self.name] = local_node
        self._awareness.apply_delta(1)
        self._queue.queue(encode_message(alive_message(local_node)), name=local_node.address)

    # --- alive --------------------------------------------------------------------------------------------------

    def handle_alive(self, message: Alive, now: float, *, is_local: bool = False, ticket: int | None = None) -> None:
        """Handle an alive message. `is_local` means that this node is announcing itself."""
        local = message.node == self.name
        if (local and self.leaving) or self._is_stale_alive(message):
            return
        claim = self._claimed_record(message, now, is_local)
        if claim is None:
            return
        existing_node = self.nodes.get(message.node)
        has_moved = False
        if existing_node is None:
            if not is_local and not self._admit(claim):
                return
            existing_node = self._add_dead_record(claim, now)
        elif existing_node.endpoint != claim.endpoint:
            if not self._delegate.address_allowed(claim.address):
                self._warn("Rejected IP update", node=claim.name, ip=claim.address)
                return
            has_moved = self._may_change_address(existing_node, claim, message, now)
            if not has_moved:
                return
        if local:
            if message.incarnation < existing_node.incarnation and not has_moved:
                return
        elif message.incarnation <= existing_node.incarnation and not has_moved:
            return
        self.suspicions.pop(message.node, None)
        if local and not is_local:
            self._handle_alive_about_self(message, existing_node)
            return
        self._queue.queue(encode_message(replace(message, port=claim.port)), name=message.node, ticket=ticket)
        self._store_alive(existing_node, claim, now)

    def _is_stale_alive(self, message: Alive) -> bool:
        """Return whether the message has a known address and no newer incarnation.

        Most messages are like this. They change nothing whatever else they contain, so the delegate is not consulted.
        """
        existing_node = self.nodes.get(message.node)
        return (
            existing_node is not None
            and message.incarnation <= existing_node.incarnation
            and message.node != self.name
            and message.port == existing_node.port
            and message.address == address_bytes(existing_node.address)
        )

    def _handle_alive_about_self(self, message: Alive, local_node: Node) -> None:
        is_same = (message.incarnation, message.meta or b"", message.versions) == (
            local_node.incarnation,
            local_node.meta or b"",
            local_node.versions,
        )
        if not is_same:
            self._warn("Refuting an alive message", node=self.name, incarnation=message.incarnation)
            self._refute(message.incarnation)

    def _store_alive(self, existing: Node, claim: Node, now: float) -> None:
        changed_at = existing.changed_at if existing.state == NodeState.ALIVE else now
        node = replace(claim, state=NodeState.ALIVE, changed_at=changed_at)
        self.nodes[node.name] = node
        self._rejected_moves.pop(node.name, None)
        self._port_closed_at.pop(node.name, None)
        self.gone.pop(existing.endpoint, None)
        if self._delegate.is_restarting(node.meta):
            self._grace_ends_at[node.name] = now + RESTART_GRACE_S
        else:
            self._grace_ends_at.pop(node.name, None)
        if existing.is_gone:
            self._emit(NotifyJoin(node))
        elif (existing.meta or b"") != (node.meta or b"") or existing.endpoint != node.endpoint:
            self._emit(NotifyUpdate(node))

    def _claimed_record(self, message: Alive, now: float, is_local: bool) -> Node | None:
        """Return the record that the message proposes, or None if it is not acceptable."""
        versions = message.versions
        if len(versions) >= 3 and not 0 < versions[0] <= versions[1]:
            self._warn("Ignoring an alive message for invalid protocol versions", node=message.node)
            return None
        if len(versions) < VERSIONS_LENGTH:
            self._warn("Ignoring an alive message: Vsn is not present", node=message.node)
            return None
        if not message.node or len(message.meta or b"") > META_BYTES_MAX:
            self._warn("Ignoring an alive message without a name or with oversized metadata", node=message.node)
            return None
        try:
            address = address_text(message.address)
        except DecodeError as error:
            self._warn("Ignoring an alive message", node=message.node, error=str(error))
            return None
        local_versions = self._protocol_versions
        claim = Node(
            name=message.node,
            address=address,
            port=message.port or self.advertise[1],
            meta=message.meta,
            versions=local_versions if versions == local_versions else versions[:VERSIONS_LENGTH],
            incarnation=message.incarnation,
            state=NodeState.ALIVE,
            changed_at=now,
        )
        veto = None if is_local else self._delegate.alive_veto(claim)
        if veto is not None:
            self._warn("Ignoring an alive message", node=message.node, error=veto)
            return None
        return claim

    def _admit(self, claim: Node) -> bool:
        if not self._delegate.address_allowed(claim.address):
            self._warn("Rejected node", node=claim.name, ip=claim.address)
            return False
        if len(self.nodes) >= MEMBERS_MAX:
            self._warn("Rejected node: too many members", node=claim.name)
            return False
        return True

    def _add_dead_record(self, claim: Node, now: float) -> Node:
        """Add a record in the dead state, so that storing it as alive counts as a join."""
        node = replace(claim, state=NodeState.DEAD, incarnation=0, changed_at=now)
        self.nodes[node.name] = node
        self.ring.append(node.name)
        position = self._rng.randrange(len(self.ring))
        self.ring[position], self.ring[-1] = self.ring[-1], self.ring[position]
        return node

    def _may_change_address(self, existing: Node, claim: Node, message: Alive, now: float) -> bool:
        """Return whether the name may move to the new address. If not, report a conflict."""
        reclaim_s = self._config.dead_node_reclaim_s
        if existing.state == NodeState.LEFT:
            return True
        if existing.state == NodeState.DEAD and 0 < reclaim_s < now - existing.changed_at:
            return True
        if self._config.names_follow_the_living and existing.name != self.name:
            if self._old_address_seems_dead(existing, claim, now):
                return True
            self._rejected_moves[existing.name] = (message, now)
            self.contested.add(existing.name)
        self._emit(
            log_line(
                LogLevel.ERROR,
                "Conflicting address for node",
                node=existing.name,
                mine=endpoint(existing.address, existing.port),
                theirs=endpoint(claim.address, claim.port),
                old_state=int(existing.state),
            )
        )
        self._emit(NotifyConflict(existing, claim))
        return False

    def _old_address_seems_dead(self, existing: Node, claim: Node, now: float) -> bool:
        """Return whether the old address seems dead, so that a moved or replacement node can skip the reclaim time.

        This is an extension of memberlist. A node with a different ID may be a stranger, so a suspicion is not enough
        then.
        """
        if existing.state == NodeState.DEAD:
            return True
        if existing.state == NodeState.SUSPECT and self._delegate.same_identity(existing.meta, claim.meta):
            return True
        refused_at = self._port_closed_at.get(existing.name)
        return refused_at is not None and now - refused_at <= MOVE_RETENTION_S

    # --- evidence about moved members ---------------------------------------------------------------------------

    def note_refused(self, address: Address, now: float) -> None:
        """Record that the host at `address` reported a closed port."""
        for node in [node for node in self.nodes.values() if node.endpoint == address and node.name != self.name]:
            self._port_closed_at[node.name] = now
            suspicion = self.suspicions.get(node.name)
            if suspicion is not None:
                self._shorten_suspicion(suspicion)
            self._accept_remembered_move(node.name, now)

    def backdate_suspicion(self, name: str, since: float, now: float) -> None:
        """Backdate the suspicion of `name` to the start of its silence if its host refused a connection.

        Some time is always left for a refutation.
        """
        suspicion = self.suspicions.get(name)
        if suspicion is not None and suspicion.is_shortened:
            suspicion.backdate(
                max(since, now - self._min_suspicion_ns(1) * BACKDATE_FRACTION_MAX / NANOSECONDS_PER_SECOND)
            )

    def record_response(self, node: Node, now: float) -> None:
        """Record a response from `node`, provided that it still has the address that was pinged."""
        current = self.nodes.get(node.name)
        if current is not None and current.endpoint == node.endpoint:
            self.record_alive(node.name, now)

    def record_alive(self, name: str, now: float) -> None:
        """Record that `name` responded from its known address.

        This discards other claims to its name, and restarts any suspicion so that it is not declared dead on hearsay.
        """
        suspicion = self.suspicions.get(name)
        if suspicion is not None:
            suspicion.restart(now)
        self._port_closed_at.pop(name, None)
        self._rejected_moves.pop(name, None)

    def _accept_remembered_move(self, name: str, now: float) -> None:
        message, received_at = self._rejected_moves.pop(name, (None, 0.0))
        if message is not None and now - received_at <= MOVE_RETENTION_S:
            self.handle_alive(message, now)

    # --- suspect ------------------------------------------------------------------------------------------------

    def handle_suspect(self, message: Suspect, now: float) -> None:
        """Handle a suspect message."""
        existing_node = self.nodes.get(message.node)
        if existing_node is None or message.incarnation < existing_node.incarnation:
            return
        active_suspicion = self.suspicions.get(message.node)
        if active_suspicion is not None:
            if active_suspicion.confirm(message.sender):
                self._queue.queue(encode_message(message), name=message.node)
            return
        if existing_node.state != NodeState.ALIVE:
            return
        if message.node == self.name:
            self._refute(message.incarnation)
            self._warn("Refuting a suspect message", sender=message.sender)
            return
        self._queue.queue(encode_message(message), name=message.node)
        self.nodes[existing_node.name] = replace(
            existing_node, state=NodeState.SUSPECT, incarnation=message.incarnation, changed_at=now
        )
        suspicion = self.suspicions[existing_node.name] = self._new_suspicion(message.sender, now)
        if existing_node.name in self._grace_ends_at:
            suspicion.allow_until(self._grace_ends_at[existing_node.name])
        if now - self._port_closed_at.get(existing_node.name, -REFUSAL_RETENTION_S) < REFUSAL_RETENTION_S:
            self._shorten_suspicion(suspicion)
        self._accept_remembered_move(existing_node.name, now)

    def _new_suspicion(self, suspector: str, now: float) -> Suspicion:
        config = self._config
        confirmations = config.suspicion_mult - 2
        if len(self.nodes) - 2 < confirmations:
            confirmations = 0
        min_ns = self._min_suspicion_ns(len(self.nodes))
        return Suspicion(suspector, confirmations, min_ns, config.suspicion_max_timeout_mult * min_ns, now)

    def _shorten_suspicion(self, suspicion: Suspicion) -> None:
        """Shorten a suspicion after the suspect's host reported a closed port, which makes confirmations
        unnecessary.
        """
        if self._config.refusal_shortens_suspicion:
            suspicion.shorten_timeout(self._min_suspicion_ns(1))

    def _min_suspicion_ns(self, node_count: int) -> int:
        """Return the minimum suspicion timeout for a pool of this size."""
        config = self._config
        return suspicion_timeout_ns(
            config.suspicion_mult, node_count, round(config.probe_interval_s * NANOSECONDS_PER_SECOND)
        )

    def expire_suspicions(self, now: float) -> None:
        """Declare dead all members whose suspicion has expired."""
        if not self.suspicions:
            return
        expired_names = [name for name, suspicion in self.suspicions.items() if suspicion.deadline <= now]
        for name in expired_names:
            self.expire(name, now)

    def expire(self, name: str, now: float) -> None:
        """Declare `name` dead, because it did not refute its suspicion."""
        suspicion = self.suspicions.get(name)
        node = self.nodes.get(name)
        if suspicion is None or node is None or node.state != NodeState.SUSPECT:
            return
        self._emit(log_event("marked_failed", name=name, confirmations=suspicion.confirmations))
        self.handle_dead(Dead(node.incarnation, name, self.name), now)

    def postpone(self, seconds: float) -> None:
        """Extend all suspicions after a local stall, so that none expires because of the stall alone."""
        for suspicion in self.suspicions.values():
            suspicion.postpone(seconds)

    # --- dead ---------------------------------------------------------------------------------------------------

    def handle_dead(self, message: Dead, now: float, *, ticket: int | None = None) -> None:
        """Handle a dead message. If the node sent it about itself, it has left."""
        existing_node = self.nodes.get(message.node)
        if existing_node is None or message.incarnation < existing_node.incarnation:
            return
        self.suspicions.pop(message.node, None)
        if existing_node.is_gone:
            return
        if message.node == self.name and not self.leaving:
            self._refute(message.incarnation)
            self._warn("Refuting a dead message", sender=message.sender)
            return
        self._queue.queue(encode_message(message), name=message.node, ticket=ticket)
        state = NodeState.LEFT if message.node == message.sender else NodeState.DEAD
        node = replace(existing_node, state=state, incarnation=message.incarnation, changed_at=now)
        self.nodes[node.name] = node
        if state == NodeState.DEAD and node.name != self.name:
            self.gone[node.endpoint] = node.name
        self._emit(NotifyLeave(node))
        self._accept_remembered_move(node.name, now)

    # --- push/pull ----------------------------------------------------------------------------------------------

    def states(self) -> tuple[PushNodeState, ...]:
        """Return all records in their push/pull form."""
        return tuple(
            PushNodeState(
                node.name,
                address_bytes(node.address),
                node.port,
                node.meta,
                node.incarnation,
                int(node.state),
                node.versions,
            )
            for node in self.nodes.values()
        )

    def merge(self, states: Iterable[PushNodeState], now: float) -> None:
        """Merge a peer's records. Members that it considers dead only become suspects, so that they can refute."""
        for state in states:
            alive = Alive(state.incarnation, state.name, state.address, state.port, state.meta, state.versions)
            match state.state:
                case NodeState.ALIVE:
                    self.handle_alive(alive, now)
                case NodeState.SUSPECT if self._delegate.is_restarting(state.meta):
                    # An unknown suspect is otherwise ignored. A server that has just restarted too could then become
                    # the leader, and deregister the member as gone, with its sessions.
                    self.handle_alive(alive, now)
                    self.handle_suspect(Suspect(state.incarnation, state.name, self.name), now)
                case NodeState.LEFT:
                    self.handle_dead(Dead(state.incarnation, state.name, state.name), now)
                case NodeState.DEAD | NodeState.SUSPECT:
                    self.handle_suspect(Suspect(state.incarnation, state.name, self.name), now)

    # --- forgetting ---------------------------------------------------------------------------------------------

    def reap_dead_nodes(self, now: float) -> None:
        """Drop records that have long been dead or left, and shuffle the rest.

        Called whenever the ring wraps around.
        """
        limit = self._config.gossip_to_the_dead_s
        expired_nodes = [node for node in self.nodes.values() if node.is_gone and now - node.changed_at > limit]
        for node in expired_nodes:
            if node.name == self.name:
                continue  # an agent that has left still reports its own state
            del self.nodes[node.name]
            self.gone.pop(node.endpoint, None)
            self._port_closed_at.pop(node.name, None)
            self._rejected_moves.pop(node.name, None)
            self._grace_ends_at.pop(node.name, None)
            self.contested.discard(node.name)
        self.ring = [name for name in self.ring if name in self.nodes]
        self._rng.shuffle(self.ring)

    def _warn(self, message: str, **pairs: object) -> None:
        self._emit(log_line(LogLevel.WARN, message, **pairs))


def alive_message(node: Node) -> Alive:
    """Build the alive message for a record."""
    return Alive(node.incarnation, node.name, address_bytes(node.address), node.port, node.meta, node.versions)
