"""Full and damaged disks, and the steps that an operator takes when a disk problem stops a server.

A pyconsul server exits if it cannot write. Once there is space again, it starts as if it had been killed. A server with
damaged files must either start with everything that it had acknowledged, or report that it is setting its log aside and
recover from its peers. A server that refuses to start and reports why is removed from Raft, wiped and started as a new
server. The bug to catch is a server that silently starts with less data than it had.
"""

from __future__ import annotations

import asyncio
import random
import re
import shutil
import time
from collections.abc import Callable, Sequence
from typing import Any

from scripts.lib.torture.ask import NoAnswer
from scripts.lib.torture.damage import Known, damage, known
from scripts.lib.torture.server import Server

END_S = 20.0
"""How long a server may keep running on a full disk, using the space that remains in its write-ahead log."""
OPEN_S = 60.0
OPENED = re.compile(r"raft storage opened.*")
SET_ASIDE = "the raft log is damaged: setting it aside"
REMOVE_S = 120.0


class Disks:
    """Checks how servers handle disk faults. `event` adds an event to the recorded history."""

    def __init__(self, servers: Sequence[Server], rng: random.Random, event: Callable[..., Any]) -> None:
        self._servers, self._random, self._event = servers, rng, event
        self._suspect: set[str] = set()
        """Servers whose files were damaged. They may not read the damaged part until later."""
        self.replaced = 0
        self.rebuilt = 0

    @property
    def small(self) -> Server:
        """The server whose disk can be filled."""
        return next(server for server in self._servers if server.has_small_disk)

    async def free_space(self, server: Server) -> list[str]:
        """Try to start the server on its full disk, then free the space. Return any violations."""
        violations: list[str] = []
        code = await server.ended(END_S)
        self._event("server on a full disk", ended=code, lives=server.runs)
        if code is not None:
            server.start()
            exit_code = await server.ended(10)
            self._event("start on a full disk", ended=exit_code)
            if exit_code == 0 or (exit_code is not None and "raft" not in server.log_since_start()):
                violations.append(f"{server.name} exited with {exit_code} on a full disk without logging why")
        server.free()
        if not server.runs:
            server.start()
        return violations

    async def damaged(self, server: Server, way: str) -> list[str]:
        """Damage a stopped server's files and check how it reacts on startup. Return any violations."""
        raft = server.data / "raft"
        before = known(raft)
        description = damage(raft, way, self._random)
        self._event("damage", what=description or "nothing there", known=str(before))
        print(f"         {description or 'nothing there to damage'}; it had {before}", flush=True)
        if description:
            self._suspect.add(server.name)
        server.start()
        recovered = await self._wait_until_open(server)
        if recovered is None:
            return await self.ended(server) if not server.runs else [f"{server.name} neither opened its log nor exited"]
        if SET_ASIDE in server.log_since_start():
            self.rebuilt += 1
            for directory in raft.glob("damaged-*"):  # as the finding asks the operator to
                shutil.rmtree(directory)
            return [] if server.name in self._suspect else [f"{server.name} set aside a log that was not damaged"]
        if (
            description
            and before is not None
            and (recovered.last_index < before.last_index or recovered.term < before.term)
        ):
            return [f"I7 {server.name} starts with {recovered} but had {before}: {description}"]
        return []

    async def _wait_until_open(self, server: Server) -> Known | None:
        until = time.monotonic() + OPEN_S
        while server.runs and time.monotonic() < until:
            line = OPENED.search(server.log_since_start())
            if line:
                numbers = {name: int(value) for name, value in re.findall(r"(\w+)=(\d+)\b", line[0])}
                return Known(
                    max(numbers.get("last_index", 0), numbers.get("snapshot_index", 0)), numbers.get("term", 0)
                )
            await asyncio.sleep(0.1)
        return None

    async def ended(self, server: Server) -> list[str]:
        """Handle a server that exited unexpectedly, and replace it if it reports a damaged disk.

        That report is only acceptable if the disk was damaged at some point, or is the one that can be filled.
        """
        log = server.log_since_start()
        reasons = [line for line in log.splitlines() if "raft storage" in line or "raft snapshots" in line]
        reasons = [line for line in reasons if "opened" not in line]
        code = server.process.returncode if server.process is not None else None
        self._event("server ended by itself", server=server.name, code=code, reasons=reasons)
        violations = []
        if server.real or not reasons or code == 0:
            violations.append(f"{server.name} exited unexpectedly with {code}:\n{log[-3000:]}")
            server.start()
            return violations
        print(f"         {server.name} refuses: {reasons[-1].strip()[:400]}", flush=True)
        if server.name not in self._suspect and not server.has_small_disk:
            violations.append(f"{server.name} rejected a disk that was not damaged: {reasons[-1].strip()[:400]}")
        self.replaced += 1
        try:
            await self._remove(server, server.node_id())
        except (NoAnswer, OSError) as error:
            violations.append(f"{server.name} cannot be removed from raft: {error}")
        server.wipe()
        self._suspect.discard(server.name)
        server.start()
        return violations

    async def _remove(self, server: Server, node_id: str) -> None:
        """Remove a Raft peer, like `consul operator raft remove-peer`. Raises NoAnswer."""
        until = time.monotonic() + REMOVE_S
        peers = [other for other in self._servers if other is not server]
        while True:
            for other in peers:
                try:
                    answer = await other.ask("DELETE", f"/v1/operator/raft/peer?id={node_id}")
                except NoAnswer:
                    continue
                if answer.status == 200 or b"was not found" in answer.body:
                    return
            if time.monotonic() > until:
                raise NoAnswer(f"no server removed the peer within {REMOVE_S:.0f} s", sent=True)
            await asyncio.sleep(0.5)
