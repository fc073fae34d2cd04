"""A real `serf` agent and our GossipPool take each other for members of one pool.

They join both ways, hold each other alive without a suspicion, exchange events, queries and tags, and see a leave as
left and a crash as failed; under encryption also with a change of keys.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
import sys
import tempfile
from dataclasses import dataclass, field

import pytest

from conformance.gossip.serf import collect
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.real import real_env
from pyconsul_agent.runtime.gossip.pool import GossipOptions, GossipPool
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.structs.member import MemberEvent, UserEvent
from pyconsul_agent.swim.config import LAN
from pyconsul_agent.swim.keyring import Keyring
from tests.support.memory_net import Recorder
from tests.support.programs import program
from tests.support.waiting import QuietPeriod, eventually

pytestmark = pytest.mark.process

SERF_GOSSIP, SERF_RPC = ("127.0.0.1", 17946), "127.0.0.1:17373"
OUR_HOST, OUR_PORT = "127.0.0.2", 17946
HOLD_S = 10.0
"""Longer calm is shown by test_pools.py, whose pools live beside each other for a minute."""
KEY = bytes(range(32))


@dataclass
class Peer:
    """A running serf agent."""

    binary: str
    process: asyncio.subprocess.Process
    lines: list[str] = field(default_factory=list)
    reader: asyncio.Task[None] | None = None

    @classmethod
    async def start(cls, binary: str, folder: str, key: bytes | None) -> Peer:
        arguments = [
            "agent", "-node=real", f"-bind={SERF_GOSSIP[0]}:{SERF_GOSSIP[1]}", f"-rpc-addr={SERF_RPC}",
            "-log-level=debug", "-tag", "role=db", f"-snapshot={folder}/real.snapshot",
        ]  # fmt: skip
        if key is not None:
            arguments.append(f"-encrypt={base64.b64encode(key).decode()}")
        process = await asyncio.create_subprocess_exec(
            binary, *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        peer = cls(binary, process)
        peer.reader = asyncio.create_task(peer._read())
        await eventually(peer._answers, "serf starts", detail=lambda: peer.lines[-10:])
        return peer

    async def _answers(self) -> bool:
        """Its RPC port opens after those of gossip."""
        return "alive" in await self.command("members")

    async def _read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self.lines.append(line.decode(errors="replace").rstrip())

    def said(self, text: str) -> bool:
        return any(text in line for line in self.lines)

    async def command(self, *arguments: str) -> str:
        process = await asyncio.create_subprocess_exec(
            self.binary,
            arguments[0],
            f"-rpc-addr={SERF_RPC}",
            *arguments[1:],
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        return output.decode(errors="replace")

    async def status_of(self, name: str) -> str:
        for member in json.loads(await self.command("members", "-format=json"))["members"]:
            if member["name"] == name:
                return str(member["status"])
        return "unknown"

    async def stop(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        if self.reader is not None:
            await self.reader


def new_pool(env: Env, key: bytes | None) -> GossipPool:
    """Our side, not started."""
    options = GossipOptions(
        name="ours",
        tags={"role": "web"},
        bind_host=OUR_HOST,
        bind_port=OUR_PORT,
        swim=LAN,
        serf=SerfConfig(leave_propagate_delay_s=1.0),
        keyring=None if key is None else Keyring((key,)),
    )
    return GossipPool(env, Recorder(), options)


def serf_status(pool: GossipPool) -> str:
    """How we see the serf agent."""
    member = pool.member("real")
    return "unknown" if member is None else member.status.label


@pytest.mark.parametrize("key", [None, KEY], ids=["plain", "encrypted"])
async def test_gossip_interoperates_with_serf_agents(key: bytes | None) -> None:
    binary = program("serf")
    with tempfile.TemporaryDirectory() as folder:
        peer = await Peer.start(binary, folder, key)
        env = real_env()
        pool = new_pool(env, key)
        await pool.start()
        events: list[object] = []
        collector = asyncio.create_task(collect(pool.subscribe(), events, pool))
        try:
            await live_together(peer, pool, events)
            if key is not None:
                await rotate_keys(peer, pool)
            await part(peer, pool, folder, key)
        finally:
            await pool.stop()
            await peer.stop()
            await collector
            await env.blocking.close()
            print("--- last lines of serf", *peer.lines[-40:], sep="\n", file=sys.stderr)


async def live_together(peer: Peer, pool: GossipPool, events: list[object]) -> None:
    """Join, talk, hold."""
    count = await pool.join([f"{SERF_GOSSIP[0]}:{SERF_GOSSIP[1]}"])
    assert count == 1, "we join serf"
    await eventually(lambda: serf_status(pool) == "alive", "we see serf alive", detail=lambda: serf_status(pool))

    async def sees_us() -> bool:
        return await peer.status_of("ours") == "alive"

    await eventually(sees_us, "serf sees us alive")
    member = pool.member("real")
    assert member is not None and dict(member.tags) == {"role": "db"}, ("we read its tags", member)

    pool.user_event("deploy", b"v1")
    await eventually(lambda: peer.said("deploy"), "our user event reaches serf")
    await peer.command("event", "restart", "now")

    def heard() -> bool:
        return any(isinstance(e, UserEvent) and (e.name, e.payload) == ("restart", b"now") for e in events)

    await eventually(heard, "serf's user event reaches us")
    output = await peer.command("query", "-timeout=3s", "load", "please")
    assert "0.42 please" in output and "Total Acks: 2" in output, ("our answer and ack to a query arrive", output)

    await pool.set_tags({"role": "web", "color": "blue"})

    async def sees_tags() -> bool:
        return "color=blue" in await peer.command("members")

    await eventually(sees_tags, "our new tags reach serf")
    await hold(peer, pool, events)


async def hold(peer: Peer, pool: GossipPool, events: list[object]) -> None:
    """Every ping is answered in time for a while, which begins anew if a process stalls; nobody is ever lost."""

    def doubts() -> list[str]:
        return [line for line in peer.lines if "ours" in line and re.search("suspect|failed", line, re.IGNORECASE)]

    print(f"...  holding for {HOLD_S:.0f} s", flush=True)
    quiet_period = QuietPeriod(lambda: len(doubts()), HOLD_S)
    await eventually(quiet_period.has_lasted, "serf does not suspect us", detail=doubts)
    assert not peer.said("EventMemberFailed"), ("serf never lost us", doubts())
    event_kinds = [e.kind.value for e in events if isinstance(e, MemberEvent) and e.member.name == "real"]
    assert event_kinds == ["Join"], ("we never lost serf", event_kinds)
    await eventually(lambda: pool.stats()["health_score"] == "0", "our health score is 0", detail=pool.stats)
    assert pool.cached_coordinate("real") is not None, "we have serf's coordinate"


async def rotate_keys(peer: Peer, pool: GossipPool) -> None:
    """Key queries in both directions."""
    text, other = base64.b64encode(KEY).decode(), bytes(reversed(KEY))
    output = await peer.command("keys", "-list")
    assert text in output and "[2/2]" in output, ("we answer serf's key list", output)
    for operation in ("install-key", "use-key"):
        outcome = await pool.key_operation(operation, other)
        assert not outcome.error, (f"serf obeys our {operation}", outcome)
    outcome = await pool.key_operation("list-keys")
    assert set(outcome.keys.values()) == {2} and len(outcome.keys) == 2, ("serf answers our key list", outcome)
    output = await peer.command("keys", f"-use={text}")
    ring = pool.keyring
    assert ring is not None and ring.primary == KEY, ("we obey serf's use of a key", output)


async def part(peer: Peer, pool: GossipPool, folder: str, key: bytes | None) -> None:
    """Leave, crash, come back, leave."""
    await peer.command("leave")
    await eventually(
        lambda: serf_status(pool) == "left", "serf's leave is seen as left", detail=lambda: serf_status(pool)
    )
    await peer.stop()

    peer.process = (restarted := await Peer.start(peer.binary, folder, key)).process
    peer.lines, peer.reader = restarted.lines, restarted.reader
    await peer.command("join", f"{OUR_HOST}:{OUR_PORT}")
    await eventually(
        lambda: serf_status(pool) == "alive", "serf comes back and joins us", detail=lambda: serf_status(pool)
    )
    await peer.stop()
    await eventually(
        lambda: serf_status(pool) == "failed", "serf's crash is seen as failed", detail=lambda: serf_status(pool)
    )
    await pool.force_leave("real")
    await eventually(lambda: serf_status(pool) == "left", "force-leave makes it left", detail=lambda: serf_status(pool))

    peer.process = (restarted := await Peer.start(peer.binary, folder, key)).process
    peer.lines, peer.reader = restarted.lines, restarted.reader
    await peer.command("join", f"{OUR_HOST}:{OUR_PORT}")
    await eventually(lambda: serf_status(pool) == "alive", "serf joins us again", detail=lambda: serf_status(pool))
    await pool.leave()

    async def sees_left() -> bool:
        return await peer.status_of("ours") == "left"

    await eventually(sees_left, "our leave is seen as left", detail=lambda: peer.status_of("ours"))
