"""Generates a fault schedule from the seed and runs it. A fault is over once all servers have caught up.

Fault kinds are dealt from a shuffled deck, so even a short run includes all of them. The schedule is deterministic for
a given seed, but its effects are not.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from scripts.lib.torture.ask import NoAnswer
from scripts.lib.torture.damage import WAYS
from scripts.lib.torture.disks import Disks
from scripts.lib.torture.net import Net, Slowness
from scripts.lib.torture.record import Calm, Recorder
from scripts.lib.torture.server import Server

DECK = (
    "kill", "kill", "kill", "pause", "pause", "isolate", "isolate", "deaf", "mute", "pair", "slow", "slow", "slow_all",
    "disk_full", "disk_hang", "disk_hang", "damage", "damage", "clock", "kill_two", "kill_all",
)  # fmt: skip
MINE_ONLY = ("disk_full", "disk_hang", "damage", "clock")
"""Faults that are not applied to Consul. Its handling of disk and clock faults is not under test."""
LASTS_S = (0.5, 11.0)
GAP_S = (1.5, 5.0)
LONG_GAP_S = 16.0
LONG_GAP_SHARE = 0.15
CLOCK_JUMPS_S = (-86_400.0, -3_600.0, -30.0, 30.0, 3_600.0, 86_400.0)
RECOVER_S = 240.0
"""The time allowed for all servers to catch up after a fault. It is generous, as this test checks safety, not speed."""
FIRST_WRITE_S = 120.0
HANDOVER_S = 60.0
"""The time allowed for writes to resume while the leader's disk hangs. The actual time is printed."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault, which hits server `number`, or the leader if `at_leader` is set.

    `jump_s` is the size of a clock jump, and `way` is the kind of disk damage.
    """

    kind: str
    number: int
    at_leader: bool
    lasts_s: float
    gap_s: float
    """The pause before the fault."""
    slowness: Slowness
    jump_s: float
    way: str
    beside: str
    """A clock or slow-link fault that runs at the same time, or ""."""


def draw(rng: random.Random, kinds: Sequence[str], count: int) -> list[Fault]:
    """Generate the first `count` faults for this seed."""
    faults: list[Fault] = []
    while len(faults) < count:
        deck = list(kinds)
        rng.shuffle(deck)
        faults += [_drawn(rng, kind) for kind in deck]
    return faults[:count]


def _drawn(rng: random.Random, kind: str) -> Fault:
    return Fault(
        kind=kind,
        number=rng.randint(1, 3),
        at_leader=rng.random() < 0.5,
        lasts_s=round(rng.uniform(*LASTS_S), 2),
        gap_s=LONG_GAP_S if rng.random() < LONG_GAP_SHARE else round(rng.uniform(*GAP_S), 2),
        slowness=Slowness(
            rng.choice((0.02, 0.1, 0.4)),
            rng.choice((0.0, 0.01, 0.08)),
            rng.choice((0.0, 0.02, 0.2)),
            rng.choice((0.0, 0.1, 0.5)),
        ),
        jump_s=rng.choice(CLOCK_JUMPS_S),
        way=rng.choice(WAYS),
        beside=rng.choice(("", "", "clock", "slow_all")),
    )


class FaultDriver:
    """Injects faults until time is up."""

    def __init__(self, servers: Sequence[Server], net: Net, recorder: Recorder, rng: random.Random) -> None:
        self._servers, self._net, self._recorder, self._random = servers, net, recorder, rng
        self._disks = Disks(servers, rng, recorder.event)
        self.calm: Calm = []
        self.done: Counter[str] = Counter()
        self.wrong: list[str] = []
        """Violations that are not visible to clients."""
        self.slowest_s = 0.0
        self.hung_leader_waits_s: list[float] = []

    @property
    def replaced(self) -> int:
        """The number of servers that were replaced after reporting a damaged disk."""
        return self._disks.replaced

    @property
    def rebuilt(self) -> int:
        """The number of times that a server set a damaged log aside."""
        return self._disks.rebuilt

    def _record_violations(self, violations: list[str]) -> None:
        for violation in violations:
            print(f"WRONG {violation}", flush=True)
            self._recorder.event("wrong", text=violation)
        self.wrong += violations

    async def run(self, faults: Sequence[Fault], until: float) -> None:
        """Inject faults until the monotonic time `until` or the end of the list. All are healed on return."""
        for fault in faults:
            calm_since = time.monotonic()
            await asyncio.sleep(min(fault.gap_s, max(0.0, until - calm_since)))
            self.calm.append((calm_since, time.monotonic()))
            del self.calm[:-50]
            if time.monotonic() >= until:
                return
            await self._run_one_fault(fault)
            await self.recover(fault.kind)

    async def slow_disks(self, delay_s: float, until: float) -> None:
        """Delay all syncs on all servers until the monotonic time `until`, and check that no election occurs."""
        before = await self._terms()
        for server in self._servers:
            server.delay_syncs(delay_s)
        await asyncio.sleep(until - time.monotonic())
        after = await self._terms()
        await self._heal()
        print(f"terms before the slow disks: {before}; after: {after}", flush=True)
        if after != before:
            self._record_violations([f"equally slow disks caused an election: the terms went from {before} to {after}"])

    async def _terms(self) -> list[int]:
        agent_infos: list[Any] = [await server.get("/v1/agent/self") for server in self._servers]
        return [int(info["Stats"]["raft"]["term"]) for info in agent_infos]

    async def _run_one_fault(self, fault: Fault) -> None:
        victim = await self._victim(fault)
        if victim.real and fault.kind in MINE_ONLY:
            victim = self._disks.small if fault.kind == "disk_full" else self._choose_own_server()
        text = f"{fault.kind} {victim.name} for {fault.lasts_s} s"
        text += f", {fault.slowness}" if "slow" in fault.kind + fault.beside else ""
        text += f", {fault.way}" if fault.kind == "damage" else ""
        text += f", beside it {fault.beside}" if fault.beside else ""
        text += f", jump {fault.jump_s:+.0f} s" if "clock" in (fault.kind, fault.beside) else ""
        print(f"{time.monotonic() - self._servers[0].starts[0]:8.1f} {text}", flush=True)
        self._recorder.event(text)
        self.done[fault.kind] += 1
        if fault.beside and fault.beside != fault.kind:
            self.done[fault.beside] += 1
            await getattr(self, f"_begin_{fault.beside}")(fault, self._choose_own_server())
        await getattr(self, f"_begin_{fault.kind}")(fault, victim)
        await asyncio.sleep(fault.lasts_s)
        await getattr(self, f"_end_{fault.kind}", self._end)(fault, victim)
        await self._heal()

    async def _victim(self, fault: Fault) -> Server:
        if fault.kind == "disk_full":
            return self._disks.small
        leader = await self.leader() if fault.at_leader else None
        return leader or self._servers[fault.number - 1]

    def _choose_own_server(self) -> Server:
        return self._random.choice([server for server in self._servers if not server.real])

    async def leader(self) -> Server | None:
        """Return the leader according to the first server that responds."""
        for server in self._servers:
            try:
                address = await server.get("/v1/status/leader", timeout_s=2)
            except NoAnswer:
                continue
            for other in self._servers:
                if address == f"{other.ip}:8300":
                    return other
        return None

    # --- starting and ending faults ---------------------------------------------------------------------------------

    async def _end(self, fault: Fault, victim: Server) -> None:
        """End a fault that needs no cleanup beyond what `_heal` does."""

    async def _heal(self) -> None:
        for server in self._servers:
            self._net.heal(server.number)
            server.go_on()
            if not server.real:
                server.set_clock(0.0)
                server.delay_syncs(0.0)

    async def _begin_kill(self, fault: Fault, victim: Server) -> None:
        victim.kill()

    async def _end_kill(self, fault: Fault, victim: Server) -> None:
        victim.start()

    async def _begin_kill_two(self, fault: Fault, victim: Server) -> None:
        for server in self._servers:
            if server is not victim:
                server.kill()

    async def _end_kill_two(self, fault: Fault, victim: Server) -> None:
        for server in self._servers:
            if server is not victim:
                server.start()

    async def _begin_kill_all(self, fault: Fault, victim: Server) -> None:
        for server in self._servers:
            server.kill()

    async def _end_kill_all(self, fault: Fault, victim: Server) -> None:
        for server in self._servers:
            server.start()

    async def _begin_pause(self, fault: Fault, victim: Server) -> None:
        victim.pause()

    async def _begin_isolate(self, fault: Fault, victim: Server) -> None:
        self._net.cut(victim.number, self._peer_numbers(victim), incoming=True, outgoing=True)

    async def _begin_deaf(self, fault: Fault, victim: Server) -> None:
        self._net.cut(victim.number, self._peer_numbers(victim), incoming=True, outgoing=False)

    async def _begin_mute(self, fault: Fault, victim: Server) -> None:
        self._net.cut(victim.number, self._peer_numbers(victim), incoming=False, outgoing=True)

    async def _begin_pair(self, fault: Fault, victim: Server) -> None:
        self._net.cut(victim.number, self._peer_numbers(victim)[:1], incoming=True, outgoing=True)

    async def _begin_slow(self, fault: Fault, victim: Server) -> None:
        self._net.slow(victim.number, fault.slowness)

    async def _begin_slow_all(self, fault: Fault, victim: Server) -> None:
        for server in self._servers:
            self._net.slow(server.number, fault.slowness)

    async def _begin_clock(self, fault: Fault, victim: Server) -> None:
        victim.set_clock(fault.jump_s)

    async def _begin_disk_full(self, fault: Fault, victim: Server) -> None:
        victim.fill()

    async def _end_disk_full(self, fault: Fault, victim: Server) -> None:
        self._record_violations(await self._disks.free_space(victim))

    async def _begin_disk_hang(self, fault: Fault, victim: Server) -> None:
        is_leader = victim is await self.leader()
        victim.delay_syncs(math.inf)
        if not is_leader or fault.beside == "slow_all":
            return
        started_at, other = time.monotonic(), next(server for server in self._servers if server is not victim)
        while time.monotonic() < started_at + HANDOVER_S:
            if await self._write_at(other, b"1", timeout_s=0.5, key="handover"):
                self.hung_leader_waits_s.append(time.monotonic() - started_at)
                return
            await asyncio.sleep(0.05)
        self._record_violations(
            [f"no write succeeded for {HANDOVER_S:.0f} s while the disk of the leader {victim.name} hangs"]
        )

    async def _begin_damage(self, fault: Fault, victim: Server) -> None:
        victim.kill()

    async def _end_damage(self, fault: Fault, victim: Server) -> None:
        await self._heal()  # an operator only replaces a server when the others are healthy
        self._record_violations(await self._disks.damaged(victim, fault.way))

    def _peer_numbers(self, victim: Server) -> list[int]:
        return [server.number for server in self._servers if server is not victim]

    # --- recovery -----------------------------------------------------------------------------------------------------

    async def recover(self, after: str) -> None:
        """Wait until all servers are voters and have seen a new write. Record a violation if that times out.

        A replaced server becomes a voter a few seconds after it starts. Losing another server before then would break
        the quorum.
        """
        begin = time.monotonic()
        value = str(time.monotonic_ns()).encode()
        pending = {server.name for server in self._servers}
        is_written = False
        while time.monotonic() < begin + RECOVER_S:
            for server in self._servers:
                if not server.runs:
                    self._record_violations(await self._disks.ended(server))
            try:
                is_written = is_written or await self._write(value)
                if is_written:
                    pending -= await self._caught_up(value)
                if not pending and await self._all_vote():
                    self.slowest_s = max(self.slowest_s, time.monotonic() - begin)
                    return
            except NoAnswer:
                pass
            await asyncio.sleep(0.1)
        self._record_violations(
            [f"after {after}: {', '.join(sorted(pending)) or 'a vote'} not back within {RECOVER_S:.0f} s"]
        )

    async def _write(self, value: bytes) -> bool:
        for server in self._servers:
            if await self._write_at(server, value, timeout_s=10):
                return True
        return False

    async def _write_at(self, server: Server, value: bytes, *, timeout_s: float, key: str = "barrier") -> bool:
        try:
            answer = await server.ask("PUT", f"/v1/kv/{key}", value, timeout_s=timeout_s)
        except NoAnswer:
            return False
        return answer.status == 200 and answer.body.strip() == b"true"

    async def _all_vote(self) -> bool:
        configuration: Any = await self._servers[0].get("/v1/operator/raft/configuration?stale")
        return {peer["Address"] for peer in configuration["Servers"] if peer["Voter"]} == {
            f"{server.ip}:8300" for server in self._servers
        }

    async def _caught_up(self, value: bytes) -> set[str]:
        names = set()
        for server in self._servers:
            try:
                answer = await server.ask("GET", "/v1/kv/barrier?raw&stale", timeout_s=5)
            except NoAnswer:
                continue
            if answer.body == value:
                names.add(server.name)
        return names
