"""Checks I15 on a small pool with seeded faults: once they stop, all live members agree and none is marked failed.

The faults are kills, restarts, restarts at a new address with the same ID, vanished hosts, leaves and rejoins, two-way
and one-way partitions, packet loss, duplication and stalls. Afterwards, running members are left alone, and some
stopped members stay down. `run_faults(seed)` reproduces a run.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from pyconsul_agent.structs.member import MemberEvent, MemberEventKind
from pyconsul_agent.wire.gossip import NodeState
from tests.support.gossip.pool import PoolAgent, PoolWorld, lan_without_compression

FAULTS_S = (60.0, 150.0)
PAUSE_S = (0.5, 10.0)
CALM_LIMIT_S = 90.0
"""The time allowed to reach agreement after the faults stop. The last stall may use up 25 s of it."""
QUIET_S = 60.0
"""How long to keep checking, after agreement, that no member is marked as failed."""
IN_FLIGHT_S = 1.5
"""The time until everything that a member sent on waking up has arrived, including TCP retransmissions."""
RETRY_JOIN_S = 10.0
WEIGHTS = {
    "kill": 4, "vanish": 2, "restart": 5, "move": 4, "leave": 1, "cut": 2, "heal": 3, "one_way": 1, "loss": 2,
    "stall": 4, "swap": 1,
}  # fmt: skip


@dataclass(slots=True)
class FaultsOutcome:
    """The result of one seed. `failure` is "" if the invariant held."""

    seed: int
    failure: str = ""
    is_split: bool = False
    """Whether the pool ended in groups that know none of each other's addresses, which gossip cannot heal."""
    calm_s: float = 0.0
    virtual_s: float = 0.0
    done: list[str] = field(default_factory=list)


class PoolFaults:
    """One seeded run of faults on a pool."""

    def __init__(self, seed: int) -> None:
        self.world = PoolWorld(seed, swim=lan_without_compression())
        self.outcome = FaultsOutcome(seed)
        self._rng = self.world.rng
        count = self._rng.randrange(4, 10)
        self._agents = self.world.form([f"n{number}" for number in range(count)])
        self._late_failures: list[str] = []

    def run(self) -> FaultsOutcome:
        """Inject faults, wait for agreement, then check that the pool stays stable."""
        world, outcome, rng = self.world, self.outcome, self._rng
        start = world.now
        world.loss, world.duplicates = rng.choice((0.0, 0.02, 0.05, 0.1)), rng.choice((0.0, 0.02))
        world.run(rng.uniform(0.0, 10.0))
        end = world.now + rng.uniform(*FAULTS_S)
        while world.now < end:
            (kind,) = rng.choices(list(WEIGHTS), weights=list(WEIGHTS.values()))
            self._do(kind)
            world.run(rng.uniform(*PAUSE_S))
        self._stop_faults()
        elapsed_s = world.seconds_until(self._has_converged, CALM_LIMIT_S, 0.25)
        if elapsed_s is None:
            outcome.is_split = world.is_split()
        if outcome.is_split:
            outcome.done.append(f"{world.now:.1f} split")
        elif elapsed_s is None:
            outcome.failure = "; ".join((world.disagreements() + world.zombies())[:5])
        else:
            outcome.calm_s = elapsed_s
            world.on_event = self._on_event
            world.run(QUIET_S)
            outcome.failure = "; ".join((self._late_failures + world.disagreements() + world.zombies())[:5])
        outcome.virtual_s = world.now - start
        return outcome

    def _has_converged(self) -> bool:
        world = self.world
        if (
            world.disagreements()
            or world.zombies()
            or any(agent.running and not agent.present for agent in self._agents)
        ):
            return False
        live_agents = list(world.live_agents())
        # A member that wakes up may start a push/pull before it has read its backlog. The outdated member list is then
        # still in flight when all views already match, so the stall is not over yet.
        if any(world.now < agent.awake_since + IN_FLIGHT_S for agent in live_agents):
            return False
        return not any(
            agent.stalled or node.state is NodeState.SUSPECT for agent in live_agents for node in agent.swim.nodes()
        )

    def _on_event(self, observer: PoolAgent, event: MemberEvent) -> None:
        if event.kind is MemberEventKind.FAILED:
            self._late_failures.append(f"{observer.name} failed {event.member.name} at {self.world.now:.1f}")

    # --- faults -----------------------------------------------------------------------------------------------------

    def _do(self, kind: str) -> None:
        world, rng = self.world, self._rng
        up = [agent for agent in self._agents if agent.present]
        down = [agent for agent in self._agents if not agent.running]
        target = ""
        match kind:
            case "kill" | "vanish" if len(up) > 1:
                agent = rng.choice(up)
                world.kill(agent, vanish=kind == "vanish")
                target = agent.name
            case "restart" | "move" if down:
                agent = rng.choice(down)
                self._start(agent, move=kind == "move")
                target = agent.name
            case "move":
                agent = rng.choice(up)
                world.kill(agent)
                self._start(agent, move=True)
                target = agent.name
            case "swap" if len(down) > 1:
                target = self._swap(*rng.sample(down, 2))
            case "leave" if len(up) > 2:
                agent = rng.choice(up)
                world.leave(agent)
                target = agent.name
            case "cut":
                part = rng.sample(self._agents, rng.randrange(1, len(self._agents)))
                world.island = {agent.name: 1 for agent in part}
                target = " ".join(sorted(world.island))
            case "one_way":
                source, other = rng.sample(self._agents, 2)
                world.one_way.add((source.name, other.name))
                target = f"{source.name}>{other.name}"
            case "heal":
                world.island, world.one_way = {}, set()
            case "loss":
                world.loss = rng.choice((0.0, 0.05, 0.2, 0.4))
                target = f"{world.loss}"
            case "stall" if up:
                agent, span = rng.choice(up), rng.uniform(0.3, 25.0)
                world.stall(agent, span)
                target = f"{agent.name} {span:.1f}"
        self.outcome.done.append(f"{world.now:.1f} {kind} {target}".rstrip())

    def _start(self, agent: PoolAgent, *, move: bool = False) -> None:
        self.world.restart(agent, move=move)
        self._retry_join(agent, agent.lives)

    def _swap(self, agent: PoolAgent, other: PoolAgent) -> str:
        """Restart two stopped members with their addresses swapped."""
        self.world.swap_addresses(agent, other)
        self._start(agent)
        self._start(other)
        return f"{agent.name} {other.name}"

    def _retry_join(self, agent: PoolAgent, life: int) -> None:
        """Try other members at their current addresses until one responds, like `retry_join` with DNS names."""
        world = self.world
        if agent.lives != life or not agent.present or len(agent.serf.members()) > 1:
            return
        world.join(agent, [other for other in self._agents if other is not agent])
        world.after(RETRY_JOIN_S, self._retry_join, agent, life)

    def _stop_faults(self) -> None:
        """Stop injecting faults. Each stopped member either restarts or stays down."""
        world = self.world
        world.island, world.one_way, world.loss, world.duplicates = {}, set(), min(world.loss, 0.05), 0.0
        for agent in self._agents:
            if not agent.running and self._rng.random() < 0.5:
                self._start(agent, move=self._rng.random() < 0.3)
        self.outcome.done.append(f"{world.now:.1f} calm")


def run_faults(seed: int) -> FaultsOutcome:
    """Run one seed and return its outcome."""
    return PoolFaults(seed).run()
