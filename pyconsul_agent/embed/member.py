"""One embedded agent across restarts, which keeps its address and ports, its name and its disk."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from datetime import timedelta
from typing import Any, TypeVar

from pyconsul_agent.config.merge import merge
from pyconsul_agent.config.options import Options
from pyconsul_agent.embed.faults import Faults, Machine
from pyconsul_agent.embed.instance import Instance
from pyconsul_agent.embed.trace import Trace
from pyconsul_agent.env.descriptors import TO_ACCEPT, has_room
from pyconsul_agent.env.gc_pause import without_collections
from pyconsul_agent.env.loop_thread import TurnableLoop
from pyconsul_agent.env.loopback import Place, free_place
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import ConsulError

T = TypeVar("T")

READY_S = 60.0
"""Of the agents' clock, which is turned while they start unless others keep real time."""
PORTS = {"dns": 8600, "http": 8500, "server": 8300, "serf_lan": 8301, "serf_wan": 8302}
"""Consul's own, taken where they are free."""
OUTSIDE = {"retry_join", "start_join", "retry_join_wan", "start_join_wan"}
"""Keys of an agent that lives with others who keep real time: its clock cannot be turned."""
NAME = "server-1"
ROOM = TO_ACCEPT + 0.05
"""The share of all descriptors that must be free for one more agent."""


def check_descriptors(name: str) -> None:
    """Raises ConsulError when so few are left that an agent would refuse its clients."""
    if not has_room(ROOM):
        raise ConsulError(f"{name} cannot start: too many open files; stop other agents or raise `ulimit -n`")


class Member:
    """What is called here runs on the agents' loop, apart from reading attributes."""

    def __init__(self, config: Mapping[str, Any], faults: Faults, *, expect: int = 0) -> None:
        """`expect` is the number of servers if this is a server of a `Cluster`, and otherwise 0."""
        self.config = {"node_name": NAME, **plain(config)}
        self.faults = faults
        self.machine = Machine(self.name, faults)
        self.trace = Trace()
        self._options: Options | None = None
        self.place: Place | None = None
        self.mates: list[str] = []
        """Gossip addresses of the cluster, its own among them."""
        self.log: deque[str] = deque()
        self.instance: Instance | None = None
        self._ending: Instance | None = None
        self._expect = expect
        self._guard: asyncio.Task[None] | None = None
        self._why = "has not been started"

    @property
    def name(self) -> str:
        """Of the node."""
        return str(self.config["node_name"])

    def settle(self) -> str:
        """Find its place, if it has none yet; its gossip address. Raises ConfigError or OSError."""
        self.place = self.place or free_place(PORTS, os.environ)
        given = self.config.get("ports")
        ports = {**self.place.ports, **(given if isinstance(given, dict) else {})}
        return f"{self.place.address}:{ports['serf_lan']}"

    @property
    def options(self) -> Options:
        """Of its present or last life. Raises ConsulError before the first."""
        return self._options or self.running().options

    async def leading_term(self) -> int:
        """The term in which it believes to lead, else 0."""
        return 0 if self.instance is None else self.instance.leading_term

    async def inject(self, fault: str, change: Callable[[], None]) -> None:
        """Begin or end a fault, and keep that in the history."""
        self.faults.history.append(fault)
        change()

    def running(self) -> Instance:
        """Its present life. Raises ConsulError that says how it ended."""
        if self.instance is None:
            raise ConsulError(f"{self.name} {self._why}")
        return self.instance

    async def launch(self) -> None:
        """Start it where it was, with what was durable. It may not know a leader yet. Raises ConsulError or OSError."""
        check_descriptors(self.name)
        self.settle()
        assert self.place is not None, "settled"
        config = merge([self._surroundings(self.place), self.config])
        with without_collections():
            instance = Instance(config, _loop(), self.machine, self.trace, expect=self._expect)
        self.log = instance.log
        await instance.start()
        self.instance, self._options = instance, instance.options
        self.config["node_id"] = instance.node_id
        self._guard = asyncio.get_running_loop().create_task(self._until_it_ends(instance), name="embedded agent")

    def _surroundings(self, place: Place) -> Mapping[str, Any]:
        """Configuration that what the user gives may replace."""
        where = {"bind_addr": place.address, "client_addr": place.address, "ports": place.ports}
        return {**where, "retry_join": self.mates} if self.mates else where

    async def ready(self, token: str) -> None:
        """Return when a leader has it in its catalog. Raises ConsulError when none comes."""
        instance = self.running()
        try:
            await self.quickly(instance.registered(token))
        except TimeoutError:
            raise ConsulError(f"{self.name} has found no leader within {READY_S:g} s") from None
        if instance.failure:
            raise ConsulError(instance.failure)
        self.running()

    async def advance(self, time_s: float) -> None:
        """Let so much time pass at once for all on this loop. Raises ConsulError."""
        if OUTSIDE & self.config.keys():
            raise ConsulError(f"the clock of {self.name} cannot be changed: it has joined agents outside this process")
        await _loop().turn(time_s)

    async def end(self, why: str) -> None:
        """Stop it without a word to others. Idempotent. `why` is what later calls are told."""
        guard, self._guard = self._guard, None
        instance, self.instance = self.instance, None
        if instance is not None:
            self._why = why
            assert guard is not None, "set together"
            guard.cancel()
            self._ending = instance
        if self._ending is not None:  # also of an earlier call that was cancelled
            await self._ending.stop()
            self._ending = None
        self.machine.clients.reset()

    async def leave(self) -> None:
        """Leave the cluster in order, and end."""
        await self.quickly(self.running().leave())
        await self.end("has left")

    async def quickly(self, work: Coroutine[Any, Any, T]) -> T:
        """No timer is waited for, unless others keep real time. Raises TimeoutError."""
        if OUTSIDE & self.config.keys():
            async with timeout(READY_S):
                return await work
        return await _loop().hasten(work, READY_S)

    async def _until_it_ends(self, instance: Instance) -> None:
        """Somebody may tell it to leave, or its disk may fail."""
        await instance.finished()
        self._why = (
            f"stopped unexpectedly: {instance.failure}" if instance.failure else "was asked to leave, and has stopped"
        )
        await instance.stop()
        self.instance = self._guard = None


def _loop() -> TurnableLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, TurnableLoop), "a thread of our own"
    return loop


def plain(value: Any) -> Any:
    """A copy of a configuration as JSON would give it: paths and durations as text, tuples as lists."""
    if isinstance(value, Mapping):
        return {key: plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [plain(inner) for inner in value]
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}s"
    return os.fspath(value) if isinstance(value, os.PathLike) else value
