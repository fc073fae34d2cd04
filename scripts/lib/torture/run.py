"""Runs the test: starts the servers, runs clients and faults, checks each key generation, then the final state."""

from __future__ import annotations

import argparse
import asyncio
import gc
import random
import subprocess
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from scripts.lib.torture import finish
from scripts.lib.torture.clients import Holder, Load, Register, Watcher
from scripts.lib.torture.faults import FIRST_WRITE_S, FaultDriver, draw
from scripts.lib.torture.judge import Circumstances, judge
from scripts.lib.torture.net import Net
from scripts.lib.torture.plant import planted
from scripts.lib.torture.record import Generation, Recorder
from scripts.lib.torture.server import Server
from tests.support.certificates import ServerFiles

KEYS, LOCKS = 8, 3
REGISTERS_S, LOCKS_S = 12.0, 60.0
"""How long a generation of keys is written to."""
HOLDERS = 5
WATCHERS = ("default", "default", "consistent", "stale")
CLOSE_S = 360.0
"""The timeout for a generation's final reads. It is longer than any fault plus its recovery."""
OPERATIONS_PER_WORKER_S = 1.6
FAULT_SHORTEST_S = 2.0
FOUND_SHOWN = 20


class Torture:
    """One test run. The servers' data, their logs and history.jsonl are stored in `folder`."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self._options = options
        self._folder = folder
        rng = random.Random(options.seed)
        self._net = Net(3, random.Random(rng.getrandbits(64)))
        real = rng.randint(1, 3) if options.consul else 0
        tls_flags = ServerFiles(folder).flags if options.tls else []
        self._servers = [
            Server(self._net, folder, number, real=options.consul if number == real else "", more=tls_flags)
            for number in (1, 2, 3)
        ]
        self._recorder = Recorder(folder / "history.jsonl")
        self._load = Load(
            self._servers, self._recorder, random.Random(rng.getrandbits(64)), self._registers(0), self._locks(0),
            pause_s=1 / OPERATIONS_PER_WORKER_S,
        )  # fmt: skip
        self._driver = FaultDriver(self._servers, self._net, self._recorder, random.Random(rng.getrandbits(64)))
        self._faults = random.Random(rng.getrandbits(64))
        self._last: finish.Last = {}
        self._judged = 0
        self._violations: list[str] = []
        self._is_planted = False

    @staticmethod
    def _registers(number: int) -> Generation:
        return Generation(number, [f"t/{number}/{key}" for key in range(KEYS)])

    @staticmethod
    def _locks(number: int) -> Generation:
        keys = [f"lock/{number}/{kind}{key}" for kind in ("keep", "del") for key in range(LOCKS)]
        return Generation(number, keys)

    async def run(self) -> int:
        """Run the test and return the exit code."""
        started_at = time.monotonic()
        try:
            self._up()
            await self._first_write()
            await self._torture()
            print("faults are over, clients have stopped", flush=True)
            self._violations += await finish.check(self._servers, self._last)
            self._violations += await self._stop()
        finally:
            for server in self._servers:
                server.go_on()
                server.kill()
            self._recorder.close()
            self._net.close()
        return self._report(time.monotonic() - started_at)

    def _up(self) -> None:
        self._net.up()
        sources = [Path(__file__).with_name(name) for name in ("clock.c", "syncs.c")]
        subprocess.run(["gcc", "-shared", "-fPIC", "-O2", "-o", self._folder / "faults.so", *sources], check=True)
        small_disk_server = self._load.rng.choice([server for server in self._servers if not server.real])
        for server in self._servers:
            server.prepare(small_disk=server is small_disk_server)
            server.start()
        kinds = [f"{server.name} {'a real Consul' if server.real else 'ours'}" for server in self._servers]
        print(f"seed {self._options.seed}: {', '.join(kinds)}; {small_disk_server.name} has a small disk", flush=True)

    async def _first_write(self) -> None:
        begin = time.monotonic()
        violations = await finish.within("a first write", FIRST_WRITE_S, lambda: finish._write(self._servers[0]))
        if violations:
            raise SystemExit(violations[0])
        print(f"first write after {time.monotonic() - begin:.1f} s", flush=True)
        await self._driver.recover("the start")

    async def _torture(self) -> None:
        until = time.monotonic() + self._options.seconds
        options = self._options
        faults = draw(self._faults, options.kinds.split(","), round(options.seconds / FAULT_SHORTEST_S) + 1)
        workers = max(1, round(options.rate / OPERATIONS_PER_WORKER_S * 0.75))  # the rest are watches and locks
        async with asyncio.TaskGroup() as group:
            for _ in range(workers):
                group.create_task(Register(self._load).run())
            for _ in range(HOLDERS):
                group.create_task(Holder(self._load).run())
            for mode in WATCHERS:
                group.create_task(Watcher(self._load, mode).run())
            group.create_task(self._generations(group, until))
            if options.slow_disks:
                await self._driver.slow_disks(options.slow_disks, until)
            else:
                await self._driver.run(faults, until)
            await asyncio.sleep(max(0.0, until - time.monotonic()))
            self._load.running = False

    async def _generations(self, group: asyncio.TaskGroup, until: float) -> None:
        """Switch to new keys periodically, and close and check the old generation in the background."""
        number, locks_end = 0, time.monotonic() + LOCKS_S
        while self._load.running:
            for _ in range(round(REGISTERS_S / 0.5)):
                await asyncio.sleep(0.5)
                if not self._load.running:
                    break
            number += 1
            closing: list[Coroutine[Any, Any, None]] = []
            if not self._load.running or time.monotonic() >= locks_end:
                closing.append(self._close_locks(self._load.locks))
                self._load.locks = self._locks(number)
                locks_end = time.monotonic() + LOCKS_S
            closing.append(self._close_registers(self._load.registers))
            self._load.registers = self._registers(number)
            for coroutine in closing:
                group.create_task(coroutine)

    async def _close_registers(self, generation: Generation) -> None:
        load, number = self._load, self._load.number()
        # Watchers may still be blocked, so do not wait for their requests here.
        until = time.monotonic() + CLOSE_S
        while any(operation.outcome == "open" and not operation.detail for operation in generation.operations):
            await asyncio.sleep(0.2)
        for key in generation.keys:
            while key not in generation.last and time.monotonic() < until:
                read = await load.read(generation, number, load.server(), key, "consistent")
                if read.outcome == "ok":
                    generation.last_header[key] = read.header
                    generation.last[key] = (read.read, read.index)
                else:
                    await asyncio.sleep(0.5)
        while generation.watchers and time.monotonic() < until:
            await asyncio.sleep(0.2)
        if generation.watchers:
            observations = "; ".join(generation.watchers.values())
            self._record_violations([f"I13 the last state was never seen: {observations}; it was {generation.last}"])
        if len(generation.last) < len(generation.keys):
            self._record_violations(
                [f"keys {generation.keys[0]}... could not be read consistently within {CLOSE_S:.0f} s"]
            )
        generation.open = False
        while generation.under_way:
            await asyncio.sleep(0.2)
        # A write with an unknown outcome can take effect long after the last read.
        unsure = {
            operation.key for operation in generation.operations if operation.f != "get" and operation.outcome == "info"
        }
        self._last = {**self._last, **{key: state for key, state in generation.last.items() if key not in unsure}}
        await self._judge(generation)

    async def _close_locks(self, generation: Generation) -> None:
        generation.open = False
        # Let the generation's clients finish. Otherwise a session's next operation would come after the check.
        await asyncio.sleep(5)
        while generation.under_way:
            await asyncio.sleep(0.2)
        await self._judge(generation)

    async def _judge(self, generation: Generation) -> None:
        operations = generation.operations
        if self._options.plant and not self._is_planted:
            corrupted = planted(self._options.plant, operations, random.Random(self._options.seed))
            self._is_planted = corrupted is not None
            operations = corrupted or operations
        circumstances = Circumstances(
            {server.name: list(server.starts) for server in self._servers}, list(self._driver.calm),
            next((server.name for server in self._servers if server.real), ""),
        )  # fmt: skip
        self._record_violations(await asyncio.to_thread(judge, operations, circumstances))
        self._judged += 1
        generation.operations = []
        gc.collect()

    def _record_violations(self, violations: list[str]) -> None:
        for violation in violations:
            print(f"WRONG {violation}", flush=True)
            self._recorder.event("wrong", text=violation)
        self._violations += violations

    async def _stop(self) -> list[str]:
        violations = []
        for server in self._servers:
            code = await server.leave()
            if code not in (0, 1):  # Consul exits with 1 if it stops without leaving
                violations.append(f"{server.name} exited with {code} on SIGTERM")
            violations += [f"{server.name} printed: {text}" for text in server.bad_lines()]
        return violations

    def _report(self, took_s: float) -> int:
        violations = self._violations + self._driver.wrong
        for violation in violations[:FOUND_SHOWN]:
            print(f"WRONG {violation}")
        faults = ", ".join(f"{kind} {count}" for kind, count in sorted(self._driver.done.items()))
        outcomes = ", ".join(f"{count} {name}" for name, count in sorted(self._recorder.outcomes.items()))
        print(
            f"{self._recorder.operations} operations ({outcomes}) in {took_s:.0f} s, {self._judged} generations checked"
        )
        print(f"{sum(self._driver.done.values())} faults: {faults}")
        print(f"{self._driver.replaced} servers replaced, {self._net.relayed_count} packets on slow links")
        print(f"{self._driver.rebuilt} damaged logs set aside")
        if waits_s := self._driver.hung_leader_waits_s:
            print(f"the leader's disk hung {len(waits_s)} times; writes resumed after at most {max(waits_s):.1f} s")
        print(f"slowest recovery {self._driver.slowest_s:.1f} s; {len(self._last)} keys compared at the end")
        if self._options.consul:
            print("not tested on Consul: full disk, damaged files, wall clock; default reads count as stale ones")
        if self._options.plant:
            print(f"planted {self._options.plant}: {'done' if self._is_planted else 'found no place'}")
        print(f"seed {self._options.seed}")
        return 1 if violations else 0
