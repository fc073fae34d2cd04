"""Runs three in-process pyconsul members and three Debian `serf` agents in one pool, with or without encryption."""

from __future__ import annotations

import asyncio
import base64
import json
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from conformance.gossip.views import ARRIVAL_S, EVENT_S, FAILURE_S, KEY_ATTEMPTS, START_S, assert_few_missed
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.real import real_env
from pyconsul_agent.runtime.gossip.pool import GossipOptions, GossipPool, Subscription
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.effects import QueryReceived
from pyconsul_agent.structs.member import UserEvent
from pyconsul_agent.swim.config import LAN
from pyconsul_agent.swim.keyring import Keyring
from tests.support.memory_net import Recorder
from tests.support.waiting import TimedOut, eventually, holds_within_async

PORT, RPC_PORT = 7946, 7373
STRANGER_S = 30.0
"""The time allowed for Serf to resolve a name conflict, which requires a query."""
TRAFFIC_S = 0.2
PRUNED_S = 6.0
OTHER_KEY = bytes(range(50, 82))

View = dict[str, tuple[str, str, tuple[tuple[str, str], ...]]]


async def collect(subscription: Subscription, events: list[object], pool: GossipPool) -> None:
    """Record events and respond to queries."""
    async for event in subscription:
        events.append(event)
        if isinstance(event, QueryReceived):
            pool.respond(event, b"0.42 " + event.payload)


@dataclass
class Serf:
    """A serf process."""

    binary: str
    name: str
    host: str
    folder: Path
    process: asyncio.subprocess.Process | None = None

    @property
    def where(self) -> str:
        """The agent's gossip address."""
        return f"{self.host}:{PORT}"

    @property
    def log(self) -> Path:
        """The path of the agent's log file."""
        return self.folder / f"{self.name}-{self.host}.log"

    async def start(self, *extra_flags: str) -> Serf:
        """Start a new process with the same snapshot."""
        with self.log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                self.binary, "agent", f"-node={self.name}", f"-bind={self.where}", f"-rpc-addr={self.host}:{RPC_PORT}",
                "-log-level=debug", "-event-handler=query:echo=cat", f"-snapshot={self.folder / self.name}.snapshot",
                *extra_flags, stdout=log, stderr=log, stdin=asyncio.subprocess.DEVNULL,
            )  # fmt: skip
        await eventually(self._has_started, f"{self.name} starts", timeout_s=START_S)
        return self

    async def _has_started(self) -> bool:
        """Return whether the agent is ready. Its RPC port opens last, while it logs "starting" before opening any."""
        return self.has_ended or bool(await self.view())

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        return self.process is None or self.process.returncode is not None

    def said(self, text: str) -> bool:
        """Return whether the agent has printed this text."""
        return self.log.exists() and text in self.log.read_text(errors="replace")

    async def command(self, *words: str) -> str:
        """Run a `serf` command against the agent and return its output."""
        process = await asyncio.create_subprocess_exec(
            self.binary, words[0], f"-rpc-addr={self.host}:{RPC_PORT}", *words[1:],
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT, stdin=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        output, _ = await process.communicate()
        return output.decode(errors="replace")

    async def view(self) -> View:
        """Return the agent's view of the pool."""
        try:
            rows = json.loads(await self.command("members", "-format=json"))["members"]
        except ValueError, KeyError, TypeError:
            return {}
        return {row["name"]: (row["status"], row["addr"], tuple(sorted(row["tags"].items()))) for row in rows}

    async def kill(self) -> None:
        """Kill the process."""
        if self.process is not None:
            if self.process.returncode is None:
                self.process.kill()
            await self.process.wait()


@dataclass
class OurMember:
    """An in-process pyconsul member, and the events that it has received."""

    env: Env
    name: str
    host: str
    folder: Path
    key: bytes | None
    heard: list[object] = field(default_factory=list)
    pool: GossipPool = field(init=False)
    collector: asyncio.Task[None] | None = None

    @property
    def where(self) -> str:
        """The member's gossip address."""
        return f"{self.host}:{PORT}"

    async def start(self) -> OurMember:
        """Start a new pool instance with the same snapshot."""
        options = GossipOptions(
            name=self.name, tags={"role": "web"}, bind_host=self.host, bind_port=PORT, swim=LAN,
            serf=SerfConfig(leave_propagate_delay_s=1.0), keyring=Keyring((self.key,)) if self.key else None,
            snapshot_path=str(self.folder / f"{self.name}.snapshot"),
        )  # fmt: skip
        self.pool = GossipPool(self.env, Recorder(), options)
        await self.pool.start()
        self.collector = asyncio.create_task(collect(self.pool.subscribe(), self.heard, self.pool))
        return self

    async def view(self) -> View:
        """Return the member's view of the pool."""
        return {
            m.name: (m.status.label, f"{m.address}:{m.port}", tuple(sorted(m.tags.items())))
            for m in self.pool.members()
        }

    def has_heard(self, name: str) -> bool:
        """Return whether the user event with this name has arrived."""
        return any(isinstance(event, UserEvent) and event.name == name for event in self.heard)

    async def kill(self) -> None:
        """Stop without leaving the pool."""
        await self.pool.stop()
        if self.collector is not None:
            await self.collector


@dataclass
class Scene:
    """The six members of the scenario."""

    ours: list[OurMember]
    theirs: list[Serf]

    @property
    def everybody(self) -> list[OurMember | Serf]:
        """All members, with the pyconsul members first."""
        return [*self.ours, *self.theirs]

    async def agree(
        self, step: str, look: Callable[[View], bool], members: list[OurMember | Serf], timeout_s: float
    ) -> None:
        """Assert that a condition becomes true in every member's view."""

        async def holds() -> bool:
            return all([look(await member.view()) for member in members])

        async def views() -> list[tuple[str, View]]:
            return [(member.name, await member.view()) for member in members]

        await eventually(holds, step, timeout_s=timeout_s, detail=views)

    async def status(
        self, name: str, status: str, members: list[OurMember | Serf], timeout_s: float = FAILURE_S
    ) -> None:
        """Assert that all members in `members` eventually report this status for a member."""
        await self.agree(
            f"{name} is {status} for {', '.join(m.name for m in members)}",
            lambda view: view.get(name, ("",))[0] == status, members, timeout_s,
        )  # fmt: skip


async def serf(binary: str, net: str, key: bytes | None) -> None:
    """Run the whole serf scenario. `net` is the members' /24 prefix."""
    with tempfile.TemporaryDirectory(prefix="conformance-") as name:
        async with AsyncExitStack() as stack:
            folder, env = Path(name), real_env()
            stack.push_async_callback(env.blocking.close)
            ours = [OurMember(env, f"ours{n}", f"{net}.{n}", folder, key) for n in (1, 2, 3)]
            theirs = [Serf(binary, f"serf{n}", f"{net}.{10 + n}", folder) for n in (1, 2, 3)]
            strangers = [Serf(binary, "ours3", f"{net}.21", folder)]
            for member in (*ours, *theirs, *strangers):
                if isinstance(member, OurMember):
                    await member.start()
                stack.push_async_callback(member.kill)
            secret = [f"-encrypt={base64.b64encode(key).decode()}"] if key else []
            scene = Scene(ours, theirs)
            await live(scene, secret)
            if key:
                await change_keys(scene, key)
            await stranger(scene, strangers[0], secret)
            await part(scene, secret)


async def live(scene: Scene, secret: list[str]) -> None:
    """Test each way of joining, then tags, events, queries and distances."""
    ours, theirs = scene.ours, scene.theirs
    await theirs[0].start(*secret, "-tag", "role=db")
    await ours[0].pool.join([theirs[0].where])
    await theirs[1].start(*secret, "-tag", "role=db", f"-join={ours[0].where}")
    await theirs[2].start(*secret, "-tag", "role=db", f"-retry-join={ours[0].where}", "-retry-interval=1s")
    await ours[1].pool.join([theirs[1].where])
    await ours[2].pool.join([theirs[2].where])
    tags = {name: "web" if name.startswith("ours") else "db" for name in (m.name for m in scene.everybody)}
    expected = {m.name: ("alive", m.where, (("role", tags[m.name]),)) for m in scene.everybody}
    await scene.agree("all agree on six members", lambda view: view == expected, scene.everybody, FAILURE_S)

    await ours[1].pool.set_tags({"role": "web", "color": "blue"})
    await theirs[1].command("tags", "-set", "color=red")
    for name, color in (("ours2", "blue"), ("serf2", "red")):
        await scene.agree(
            f"the new tags of {name} are everywhere",
            lambda view, n=name, c=color: ("color", c) in view.get(n, ("", "", ()))[2], scene.everybody, EVENT_S,
        )  # fmt: skip
    for member in ours:
        member.pool.user_event(f"from-{member.name}", b"v1")
    for member in theirs:
        await member.command("event", "-coalesce=false", f"from-{member.name}", "v1")
    event_names = [f"from-{member.name}" for member in scene.everybody]
    for member in scene.everybody:
        hears: Callable[[str], bool] = member.has_heard if isinstance(member, OurMember) else member.said
        await eventually(
            lambda h=hears: all(h(name) for name in event_names),
            f"{member.name} hears the events of all",
            timeout_s=EVENT_S,
            detail=lambda h=hears: [name for name in event_names if not h(name)],
        )
    await queries(scene)
    await check_coordinates(ours[0], theirs[0])


async def check_coordinates(mine: OurMember, other: Serf) -> None:
    """Check that each member learns the other's coordinate when it probes that member."""

    async def knows() -> bool:
        rtt = await other.command("rtt", mine.name, other.name)
        return "rtt: " in rtt and " ms" in rtt

    await eventually(knows, "serf knows the distance to ours", timeout_s=EVENT_S)
    await eventually(
        lambda: mine.pool.cached_coordinate(other.name) is not None, "we know serf's coordinate", timeout_s=EVENT_S
    )


async def queries(scene: Scene) -> None:
    """Send queries from both sides and check the responses, including relayed ones. Retry if a member is missed."""
    for relay in ("0", "2"):
        output = ""
        for _ in range(KEY_ATTEMPTS):
            output = await scene.theirs[0].command("query", "-timeout=2s", f"-relay-factor={relay}", "echo", "please")
            if "Total Responses: 6" in output and "Total Acks: 6" in output:
                break
        all_answered = (
            all(f"Response from '{m.name}': " in output for m in scene.everybody) and "Total Acks: 6" in output
        )
        assert all_answered, (f"serf's query with {relay} relays is answered by all six", output)
        answers: dict[str, bytes] = {}
        for _ in range(KEY_ATTEMPTS):
            answers |= {
                n: a.rstrip() async for n, a in scene.ours[0].pool.ask("echo", b"please", relay_factor=int(relay))
            }
            if len(answers) == 6:
                break
        expected = {m.name: b"0.42 please" if isinstance(m, OurMember) else b"please" for m in scene.everybody}
        assert answers == expected, f"our query with {relay} relays is answered by all six"


async def change_keys(scene: Scene, key: bytes) -> None:
    """Rotate the key from pyconsul and back from serf, while events are being sent."""
    us, serf_agent = scene.ours[0].pool, scene.theirs[0]
    stop_event, fired_count = asyncio.Event(), 0

    async def traffic() -> None:
        nonlocal fired_count
        while not stop_event.is_set():
            us.user_event(f"traffic-{fired_count}", b"x")
            fired_count += 1
            await asyncio.sleep(TRAFFIC_S)

    task = asyncio.create_task(traffic())
    for operation, target_key in (("install-key", OTHER_KEY), ("use-key", OTHER_KEY), ("remove-key", key)):
        for _ in range(KEY_ATTEMPTS):
            outcome = await us.key_operation(operation, target_key)
            if not outcome.error:
                break
        assert not outcome.error, (f"all six obey our {operation}", outcome)
    text = {k: base64.b64encode(k).decode() for k in (key, OTHER_KEY)}
    for _ in range(KEY_ATTEMPTS):
        output = await serf_agent.command("keys", "-list")
        if "nodes reported success" not in output:
            break
    assert f"{text[OTHER_KEY]} [6/6]" in " ".join(output.split()), ("serf lists the new key of all six", output)
    for word, target_key in (("install", key), ("use", key), ("remove", OTHER_KEY)):
        for _ in range(KEY_ATTEMPTS):
            output = await serf_agent.command("keys", f"-{word}={text[target_key]}")
            if "uccessfully" in output:
                break
        assert "uccessfully" in output, (f"all six obey serf's {word}", output)
    stop_event.set()
    await task
    rings = [member.pool.keyring for member in scene.ours]
    assert all(r is not None and r.keys == (key,) for r in rings), ("ours are back at the first key", rings)
    all_fired = {f"traffic-{n}" for n in range(fired_count)}
    for member in (*scene.ours[1:], *scene.theirs):
        hears: Callable[[str], bool] = member.has_heard if isinstance(member, OurMember) else member.said
        with suppress(TimedOut):  # gossip may lose a few events
            await eventually(lambda h=hears: all(h(name) for name in all_fired), timeout_s=ARRIVAL_S)
        assert_few_missed(member.name, all_fired, {name for name in all_fired if hears(name)})
    failure_reporters = [m.name for m in scene.theirs if m.said("EventMemberFailed")]
    assert failure_reporters == [], "serf took nobody for failed while keys changed"


async def stranger(scene: Scene, newcomer: Serf, secret: list[str]) -> None:
    """Check that a serf agent with a pyconsul member's name loses the name conflict query and exits."""
    await newcomer.start(*secret, f"-join={scene.theirs[0].where}")
    await eventually(
        lambda: newcomer.has_ended or newcomer.said("minority in name conflict"),
        "a serf with a taken name is outvoted and ends",
        timeout_s=STRANGER_S,
    )
    await newcomer.kill()
    address = scene.ours[2].where
    await scene.agree(
        "the name stays where it was", lambda view: view.get("ours3", ("", ""))[:2] == ("alive", address),
        scene.everybody, FAILURE_S,
    )  # fmt: skip


async def part(scene: Scene, secret: list[str]) -> None:
    """Test crashes, rejoining from a snapshot, force-leave, prune and leave. Four members always remain to observe."""
    ours, theirs = scene.ours, scene.theirs
    left: list[OurMember | Serf] = [ours[0], theirs[0]]
    await crash(scene, [ours[1], theirs[1]], [*left, ours[2], theirs[2]])
    back: list[OurMember | Serf] = [*left, ours[1], theirs[1]]
    await theirs[1].start(*secret)  # start serf first: it contacts only one member, which must know that it had failed
    await scene.status("serf2", "alive", [*left, theirs[1]])
    await ours[1].start()
    await scene.status("ours2", "alive", back)

    await crash(scene, [ours[2], theirs[2]], back)
    output = await theirs[0].command("force-leave", "ours3")
    assert "Error" not in output, ("serf forces ours3 to leave", output)
    await scene.status("ours3", "left", back, EVENT_S)
    for name in ("serf3", "ours3"):
        await prune(scene, name, back)
    await ours[1].pool.leave()
    await theirs[1].command("leave")
    for name in ("ours2", "serf2"):
        await scene.status(name, "left", left, EVENT_S)


async def crash(scene: Scene, victims: list[OurMember | Serf], watchers: list[OurMember | Serf]) -> None:
    """Kill two members without letting them leave."""
    for member in victims:
        await member.kill()
    for member in victims:
        await scene.status(member.name, "failed", watchers)


async def prune(scene: Scene, name: str, watchers: list[OurMember | Serf]) -> None:
    """Prune a member from pyconsul or serf, then wherever it is still listed. A missed prune is never resent."""
    order = watchers if name.startswith("serf") else watchers[::-1]
    for _ in range(KEY_ATTEMPTS):
        pruners = [member for member in order if name in await member.view()][:1]
        for member in pruners:
            if isinstance(member, OurMember):
                await member.pool.force_leave(name, prune=True)
            else:
                await member.command("force-leave", "-prune", name)
        if not pruners or await holds_within_async(lambda: _is_forgotten(name, watchers), PRUNED_S):
            break
    await scene.agree(f"all have forgotten {name}", lambda view: bool(view) and name not in view, watchers, FAILURE_S)


async def _is_forgotten(name: str, watchers: list[OurMember | Serf]) -> bool:
    return not any([name in await member.view() for member in watchers])
