"""Simulates a pool over many hours, with packet loss, one stalling member, crashes, restarts and partitions.

This checks the gossip guarantees in `docs/internals/reliability.md`: a healthy member is never marked `failed`, a dead
one is detected quickly, and all members agree again after a partition. `PoolDay.run` returns a `DayReport`, which lists
any violations.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from pyconsul_agent.structs.member import MemberEvent, MemberEventKind, MemberStatus
from tests.support.gossip.pool import PoolAgent, PoolWorld, lan_without_compression

AFTER_STALL_S = 10.0
"""A member counts as healthy only this long after a stall, as a message declaring it dead may still be in flight."""
AFTER_CUT_S = 15.0
FAILURE_EVERY_S = 600.0
CUT_EVERY_S = 3600.0
CUT_S = 45.0
DOWN_S = 90.0
DETECTION_S_MAX = 8.0
AGREEMENT_S_MAX = 10.0
FAULTS_KEPT = 20


@dataclass(slots=True)
class DayReport:
    """The observations from a run. Durations are in virtual seconds."""

    false_failures: list[str] = field(default_factory=list)
    undetected: list[str] = field(default_factory=list)
    detection_s: list[float] = field(default_factory=list)
    known_by_all_s: list[float] = field(default_factory=list)
    return_s: list[float] = field(default_factory=list)
    heal_s: list[float] = field(default_factory=list)
    stalls: int = 0
    stalled_failed: int = 0
    packets: int = 0
    virtual_s: float = 0.0

    def broken(self, *, detection: bool = True) -> list[str]:
        """List the violated guarantees. Timely failure detection is checked only if `detection` is true."""
        violations = [*self.false_failures, *self.undetected]
        if detection:
            violations += [f"a death seen after {span:.2f} s" for span in self.detection_s if span > DETECTION_S_MAX]
        violations += [f"a return known by all after {span:.2f} s" for span in self.return_s if span > AGREEMENT_S_MAX]
        violations += [f"agreement {span:.2f} s after a cut" for span in self.heal_s if span > AGREEMENT_S_MAX]
        return violations

    def text(self) -> str:
        """Format the report, with one line for each kind of observation."""
        return "\n".join(
            [
                f"{self.virtual_s / 3600:.2f} h, {self.packets} packets, {self.stalls} stalls"
                f" ({self.stalled_failed} times the stalled one was taken for failed)",
                f"healthy members failed: {len(self.false_failures)} {self.false_failures[:FAULTS_KEPT]}",
                f"dead members not seen: {len(self.undetected)} {self.undetected[:FAULTS_KEPT]}",
                f"detection: {_spread(self.detection_s)}",
                f"detection known by all: {_spread(self.known_by_all_s)}",
                f"return known by all: {_spread(self.return_s)}",
                f"agreement after a cut: {_spread(self.heal_s)}",
            ]
        )


def _spread(values: list[float]) -> str:
    if not values:
        return "none"
    ordered = sorted(values)
    pick = [ordered[min(len(ordered) - 1, int(len(ordered) * part))] for part in (0.5, 0.95, 0.99)]
    return f"n={len(ordered)} median {pick[0]:.2f} p95 {pick[1]:.2f} p99 {pick[2]:.2f} max {ordered[-1]:.2f} s"


class PoolDay:
    """One simulated run. The last agent stalls for `stall_s` out of every `stall_every_s` seconds."""

    def __init__(
        self,
        seed: int,
        *,
        agents: int = 30,
        loss: float = 0.05,
        stall_s: float = 20.0,
        stall_every_s: float = 60.0,
        vanish: bool = False,
    ) -> None:
        """Set up the pool. With `vanish`, a dead member's host disappears too, so it does not refuse connections."""
        self.world = PoolWorld(seed, swim=lan_without_compression(), loss=loss, snapshots=False)
        self.report = DayReport()
        self._vanish = vanish
        self._stall_s, self._stall_every_s = stall_s, stall_every_s
        self._agents = self.world.form([f"n{number}" for number in range(agents)])
        self._slow_agent = self._agents[-1]
        self._cut_until = 0.0
        self._failures: dict[str, list[float]] = {}
        self.world.on_event = self._on_event

    def run(self, hours: float) -> DayReport:
        """Simulate the given number of hours and return the report."""
        world, report = self.world, self.report
        end = world.now + hours * 3600.0
        if self._stall_s:
            world.after(self._stall_every_s - self._stall_s, self._stall)
        next_cut = world.now + CUT_EVERY_S / 2
        start = world.now
        while world.now < end:
            world.run(FAILURE_EVERY_S / 2 * (0.5 + world.rng.random()))
            if world.now >= next_cut:
                next_cut += CUT_EVERY_S
                self._cut()
            else:
                self._fail_one()
        report.packets, report.virtual_s = world.packets, world.now - start
        return report

    # --- faults -----------------------------------------------------------------------------------------------------

    def _stall(self) -> None:
        self.world.stall(self._slow_agent, self._stall_s)
        self.report.stalls += 1
        self.world.after(self._stall_every_s, self._stall)

    def _fail_one(self) -> None:
        """Kill a healthy member, wait until all others notice, and restart it."""
        world, report = self.world, self.report
        victim = world.rng.choice(self._agents[:-1])
        observers = [agent for agent in self._agents if agent is not victim and agent is not self._slow_agent]
        killed_at = world.now
        self._failures.pop(victim.name, None)
        world.kill(victim, vanish=self._vanish)
        elapsed_s = world.seconds_until(lambda: _all_hold(observers, victim, MemberStatus.FAILED), DOWN_S, 0.1)
        failure_times = self._failures.get(victim.name)
        if elapsed_s is None or not failure_times:
            report.undetected.append(f"{victim.name} at {killed_at:.0f}")
        else:
            report.detection_s.append(failure_times[0] - killed_at)
            report.known_by_all_s.append(elapsed_s)
        world.run(DOWN_S * world.rng.random())
        world.restart(victim)
        contacts = world.rng.sample(observers, 3)
        world.join(victim, contacts)
        back = world.seconds_until(lambda: _all_hold(observers, victim, MemberStatus.ALIVE), DOWN_S, 0.1)
        if back is None:
            report.undetected.append(f"return of {victim.name} at {killed_at:.0f}")
        else:
            report.return_s.append(back)

    def _cut(self) -> None:
        """Partition the network in two for a while, then measure how long the members take to agree."""
        world = self.world
        size = world.rng.randrange(1, len(self._agents) // 2 + 1)
        part = world.rng.sample(self._agents, size)
        world.island = {agent.name: 1 for agent in part}
        self._cut_until = float("inf")
        world.run(CUT_S)
        world.island = {}
        healthy = [agent for agent in self._agents if agent is not self._slow_agent]

        def agreed() -> bool:
            return all(_all_hold(healthy, agent, MemberStatus.ALIVE) for agent in healthy)

        elapsed_s = world.seconds_until(agreed, 300.0, 0.1)
        if elapsed_s is None:
            self.report.undetected.append(f"no agreement after the cut at {world.now:.0f}")
        else:
            self.report.heal_s.append(elapsed_s)
        self._cut_until = world.now + AFTER_CUT_S

    # --- judging ----------------------------------------------------------------------------------------------------

    def _on_event(self, observer: PoolAgent, event: MemberEvent) -> None:
        if event.kind is not MemberEventKind.FAILED:
            return
        world, name = self.world, event.member.name
        subject = world.agents[name]
        self._failures.setdefault(name, []).append(world.now)
        if subject is self._slow_agent:
            self.report.stalled_failed += 1
        if not subject.running or subject.stalled or world.now < self._cut_until:
            return
        if world.now - subject.awake_since < AFTER_STALL_S and (subject is self._slow_agent or subject.lives > 1):
            return
        if (
            observer is self._slow_agent
            and subject.lives > 1
            and subject.awake_since > observer.awake_since - self._stall_s
        ):
            # The observer was stalled when that member restarted, so it is correctly reporting the earlier crash.
            return
        self.report.false_failures.append(f"{observer.name} failed {name} at {world.now:.1f}")


def _all_hold(observers: list[PoolAgent], subject: PoolAgent, status: MemberStatus) -> bool:
    for observer in observers:
        member = observer.serf.member(subject.name)
        if member is None or member.status is not status:
            return False
    return True
