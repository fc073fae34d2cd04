"""`Cluster`: servers and clients that know one another, in one thread with one clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from itertools import product
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar

from pyconsul_agent.api.durations import Duration, seconds_of
from pyconsul_agent.api.seen_changes import SEEN_CHANGES
from pyconsul_agent.embed.agent import Agent
from pyconsul_agent.embed.faults import Faults
from pyconsul_agent.embed.member import READY_S, Member, check_descriptors
from pyconsul_agent.env.loop_thread import LoopThread
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConfigError, ConsulError

T = TypeVar("T")

LOOK_S = 0.01
OWN_KEYS = {"server", "node_name", "node_id", "bind_addr", "advertise_addr", "bootstrap", "bootstrap_expect"}
"""What a cluster decides for each of its agents."""


class ClusterAgent(Agent):
    """An agent of a cluster, whose thread it shares."""

    def __init__(self, member: Member, thread: LoopThread, can_be_led: Callable[[Member], bool]) -> None:
        super().__init__()
        self._member = member
        self._thread = thread
        self._can_be_led = can_be_led

    async def _begin(self) -> None:
        """Without a quorum no leader is waited for: the servers come back one by one."""
        await self._member.launch()
        if self._can_be_led(self._member):
            await self._member.ready(self.token)

    if not TYPE_CHECKING:

        def __enter__(self) -> NoReturn:
            raise TypeError("this Cluster needs `async with`; without asyncio use pyconsul_agent.sync.Cluster")

        __exit__ = __enter__

    async def start(self) -> None:
        """Start it again after it has ended."""
        if self.is_running:
            raise ConsulError(f"{self.name} has already been started")
        await self.restart()

    async def stop(self) -> None:
        """End it. The cluster's end is that of all."""
        if self.is_running:
            await self._there(self._member.end("has been stopped"))


class Cluster:
    """Several agents in this process: `async with Cluster(servers=3, clients=1) as cluster`."""

    def __init__(self, servers: int = 3, clients: int = 0, *, seed: int | None = None, **config: Any) -> None:
        """Takes configuration for all agents as keyword arguments. Nothing is read or started yet."""
        if servers < 1 or clients < 0:
            raise ValueError(f"a cluster needs at least one server: servers={servers}, clients={clients}")
        if given := sorted(OWN_KEYS & config.keys()):
            raise ConfigError(f"the cluster sets these options for each of its agents: {', '.join(given)}")
        self._faults = Faults(seed)
        names = [("server", number) for number in range(1, servers + 1)]
        names += [("client", number) for number in range(1, clients + 1)]
        self._members = [
            Member(
                {**config, **_own(config, f"{role}-{number}"), "server": role == "server"},
                self._faults,
                expect=servers if role == "server" else 0,
            )
            for role, number in names
        ]
        self._thread: LoopThread | None = None
        self.agents: list[Agent] = []
        """Servers first."""

    def __repr__(self) -> str:
        return f"<Cluster of {', '.join(agent.name for agent in self.agents) or 'no agents yet'}>"

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._faults.annotate(error)
        await self.stop()

    if not TYPE_CHECKING:

        def __enter__(self) -> NoReturn:
            raise TypeError("this Cluster needs `async with`; without asyncio use pyconsul_agent.sync.Cluster")

        __exit__ = __enter__

    async def start(self) -> None:
        """Start all, and return when each is in the leader's catalog. Raises ConsulError, with nothing left behind."""
        if self._thread is not None:
            raise ConsulError("the cluster has already been started")
        check_descriptors("the cluster")
        self._thread = LoopThread("cluster")
        self.agents = [ClusterAgent(member, self._thread, self._can_be_led) for member in self._members]
        try:
            await self._there(self._begin())
        except BaseException:
            self._close()
            raise

    async def stop(self) -> None:
        """Stop all agents at once. Idempotent. A forked child leaves them to its parent."""
        if self._thread is None or self._thread.is_inherited:
            return
        try:
            await self._there(self._end())
        finally:
            self._close()

    @property
    def servers(self) -> list[Agent]:
        """Sorted by name, whether or not they are running."""
        return [agent for agent in self.agents if agent.name.startswith("server")]

    @property
    def clients(self) -> list[Agent]:
        """Sorted by name, whether or not they are running."""
        return [agent for agent in self.agents if agent.name.startswith("client")]

    @property
    def leader(self) -> Agent:
        """The current leader. Raises ConsulError while there is none: see `until_leader`."""
        leader = None if self._thread is None else self._thread.run(self._leader())
        if leader is None:
            raise ConsulError("the cluster has no leader")
        return leader

    @property
    def seed(self) -> int:
        """See `Agent.seed`."""
        return self._faults.seed

    async def until_leader(self) -> Agent:
        """Advance the clock until every agent that can reach the leader knows it. Raises ConsulError without one."""
        return await self._there(self._led())

    async def advance(self, time: Duration) -> None:
        """Advance the clock of all agents by "10m" or a number of seconds. See `Agent.advance`."""
        await self._there(self._members[0].advance(seconds_of(time)))
        SEEN_CHANGES.note_change()

    # --- faults ----------------------------------------------------------------------------------------------------

    async def partition(self, *agents: Agent) -> None:
        """Cut these off from the other agents, until `heal`. They reach one another, and programs reach all."""
        inside = self._names(agents)
        outside = [member.name for member in self._members if member.name not in inside]
        if not inside or not outside:
            raise ValueError("a partition needs agents on both sides")

        def cut() -> None:
            for pair in product(inside, outside):
                self._faults.network.link(*pair).cut()

        await self._inject(f"partition {', '.join(inside)} from {', '.join(outside)}", cut)

    async def slow_link(self, one: Agent, other: Agent, delay: Duration, *, loss: float = 0.0) -> None:
        """Add `delay` to each round trip between two agents, and lose this share of their datagrams, until `heal`."""
        names, delay_s = self._names((one, other)), seconds_of(delay)
        if one is other:
            raise ValueError(f"a link needs two different agents: both are {one.name}")
        if not 0 <= loss <= 1:
            raise ValueError(f"loss must be a fraction from 0 to 1: {loss}")

        def slow() -> None:
            link = self._faults.network.link(*names)
            link.delay_s, link.loss = delay_s / 2, loss

        await self._inject(f"slow link {' to '.join(names)} by {delay_s:g} s, loss {loss:g}", slow)

    async def heal(self) -> None:
        """End all faults of links and disks. An agent that has stopped still needs `restart`."""

        def heal() -> None:
            for link in list(self._faults.network.links.values()):
                link.heal()
            for member in self._members:
                member.machine.heal()

        await self._inject("heal all", heal)

    def _names(self, agents: tuple[Agent, ...]) -> list[str]:
        for agent in agents:
            if agent not in self.agents:
                raise ValueError(f"not one of cluster.agents: {agent!r}")
        return [agent.name for agent in agents]

    async def _inject(self, fault: str, change: Callable[[], None]) -> None:
        await self._there(self._members[0].inject(fault, change))

    # --- on the agents' loop ---------------------------------------------------------------------------------------

    async def _begin(self) -> None:
        addresses = [member.settle() for member in self._members]
        for member in self._members:
            member.mates = addresses
            await member.launch()
        await self._led()
        for member in self._members:
            member.running()  # raises for one that has ended meanwhile

    async def _led(self) -> Agent:
        try:
            return await self._members[0].quickly(self._known())
        except TimeoutError:
            living = sum(agent.is_running for agent in self.agents)
            raise ConsulError(f"no leader within {READY_S:g} s; {living} of {len(self.agents)} agents run") from None

    async def _known(self) -> Agent:
        while True:
            for member in self._largest_side():
                if member.instance is not None:
                    await member.instance.registered(self.agents[self._members.index(member)].token)
            if leader := await self._leader():
                return leader
            await sleep(LOOK_S)

    async def _leader(self) -> Agent | None:
        """A server that was cut off or deposed believes for a moment that it still leads."""
        terms = {await member.leading_term(): member for member in self._largest_side()}
        latest = max(terms, default=0)
        return self.agents[self._members.index(terms[latest])] if latest else None

    def _side(self, member: Member) -> list[Member]:
        """The running agents that it reaches."""
        link = self._faults.network.link
        return [other for other in self._members if other.instance and not link(member.name, other.name).is_cut]

    def _largest_side(self) -> list[Member]:
        return max(map(self._side, self._members), key=_servers)

    def _can_be_led(self, member: Member) -> bool:
        return 2 * _servers(self._side(member)) > _servers(self._members)

    async def _end(self) -> None:
        ends = await asyncio.gather(
            *(member.end("has been stopped") for member in self._members), return_exceptions=True
        )
        for link in self._faults.network.links.values():
            link.reset()
        for end in ends:
            if end is not None:
                raise end

    def _close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.run(self._end())
            thread.close()

    async def _there(self, work: Coroutine[Any, Any, T]) -> T:
        if self._thread is None:
            work.close()
            raise ConsulError("the cluster has been stopped" if self.agents else "the cluster has not been started")
        return await self._thread.call(work)


def _own(config: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """What no two agents may share."""
    data_dir = config.get("data_dir")
    return {"node_name": name, **({"data_dir": f"{data_dir}/{name}"} if data_dir else {})}


def _servers(members: list[Member]) -> int:
    return sum(member.config["server"] for member in members)
