"""`sync.Agent` and `sync.Cluster`: blocking wrappers of the asyncio classes."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import cached_property, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from pyconsul_agent.api import kv, services
from pyconsul_agent.api.caller import BlockingCaller
from pyconsul_agent.api.checks import Check
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.health import Status
from pyconsul_agent.api.services import LASTING
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.embed import agent, cluster
from pyconsul_agent.embed.properties import Address
from pyconsul_agent.embed.trace import RecordedRequest
from pyconsul_agent.env.loop_thread import at_once

if TYPE_CHECKING:
    from pyconsul_agent.api.blocking import Consul

P = ParamSpec("P")
T = TypeVar("T")
TwinT = TypeVar("TwinT")


class _Of(Generic[TwinT]):
    """Does everything by its twin with asyncio."""

    def __init__(self, awaited: TwinT) -> None:
        self.awaited = awaited
        """The same for code with asyncio."""

    def __repr__(self) -> str:
        return repr(self.awaited).replace("<", "<sync.", 1)


def _blocking(
    method: Callable[Concatenate[TwinT, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Of[TwinT], P], T]:
    @wraps(method)
    def call(self: _Of[TwinT], /, *arguments: P.args, **named: P.kwargs) -> T:
        work: Coroutine[Any, Any, T] = getattr(self.awaited, method.__name__)(*arguments, **named)
        return at_once(work)

    return call


class _Forwarded(Generic[T]):
    """An attribute of the twin."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, of: _Of[Any] | None, owner: type) -> T:
        told: Any = self if of is None else getattr(of.awaited, self._name)
        found: T = told
        return found


class Service(_Of[services.Service]):
    """See `pyconsul_agent.api.services.Service`."""

    status = _blocking(services.Service.status)
    set_status = _blocking(services.Service.set_status)
    until = _blocking(services.Service.until)
    deregister = _blocking(services.Service.deregister)

    name = _Forwarded[str]()
    id = _Forwarded[str]()
    node = _Forwarded[str]()


class Agent(_Of[agent.Agent]):
    """A Consul agent in this process: `with Agent() as consul`. See `pyconsul_agent.Agent`."""

    def __init__(self, *, seed: int | None = None, **config: Any) -> None:
        """Takes configuration as keyword arguments, with the keys of a configuration file.

        Nothing is read or started yet.
        """
        self._stand_for(agent.Agent(seed=seed, **config))

    @classmethod
    def of(cls, twin: agent.Agent) -> Self:
        """Return the same agent for synchronous code."""
        self = cls.__new__(cls)
        self._stand_for(twin)
        return self

    def _stand_for(self, twin: agent.Agent) -> None:
        super().__init__(twin)
        self._caller = BlockingCaller(self)
        self.kv = kv.BlockingKV(self._caller)
        self.kv.awaited = twin.kv

    @cached_property
    def client(self) -> Consul:
        """A `sync.Consul` with its own token, which reaches it without a socket: `agent.client.catalog.nodes()`."""
        from pyconsul_agent.embed.blocking_client import EmbeddedConsul

        return EmbeddedConsul(self.awaited, self._caller)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        at_once(self.awaited.__aexit__(kind, error, trace))

    name = _Forwarded[str]()
    url = _Forwarded[str]()
    http = _Forwarded[Address]()
    dns = _Forwarded[Address]()
    token = _Forwarded[str]()
    env = _Forwarded[dict[str, str]]()
    log = _Forwarded[list[str]]()
    requests = _Forwarded[list[RecordedRequest]]()
    seed = _Forwarded[int]()
    faults = _Forwarded[list[str]]()
    is_running = _Forwarded[bool]()
    is_leader = _Forwarded[bool]()

    start = _blocking(agent.Agent.start)
    stop = _blocking(agent.Agent.stop)
    kill = _blocking(agent.Agent.kill)
    leave = _blocking(agent.Agent.leave)
    restart = _blocking(agent.Agent.restart)
    advance = _blocking(agent.Agent.advance)
    hang = _blocking(agent.Agent.hang)
    slow_down = _blocking(agent.Agent.slow_down)
    fill_disk = _blocking(agent.Agent.fill_disk)
    heal = _blocking(agent.Agent.heal)
    _service = _blocking(agent.Agent.service)

    def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Send any request to its HTTP API. See `pyconsul_agent.Agent.send`."""
        return at_once(self.awaited.send(method, target, body, timeout=timeout, token=token))

    def service(
        self,
        name: str,
        *,
        port: int = 0,
        address: str = "",
        id: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        status: Status = "passing",
        ttl: Duration = LASTING,
        check: Check | Mapping[str, Any] | None = None,
    ) -> Service:
        """Register an instance of a service. See `pyconsul_agent.Agent.service`."""
        return Service(
            self._service(
                name, port=port, address=address, id=id, tags=tags, meta=meta, status=status, ttl=ttl, check=check
            )
        )


class Cluster(_Of[cluster.Cluster]):
    """Several agents in this process: `with Cluster(servers=3) as cluster`. See `pyconsul_agent.Cluster`."""

    def __init__(self, servers: int = 3, clients: int = 0, *, seed: int | None = None, **config: Any) -> None:
        """Takes configuration for all agents as keyword arguments. Nothing is read or started yet."""
        super().__init__(cluster.Cluster(servers, clients, seed=seed, **config))
        self.agents: list[Agent] = []
        """Servers first."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        at_once(self.awaited.__aexit__(kind, error, trace))

    stop = _blocking(cluster.Cluster.stop)
    advance = _blocking(cluster.Cluster.advance)
    heal = _blocking(cluster.Cluster.heal)
    seed = _Forwarded[int]()

    def partition(self, *agents: Agent) -> None:
        """Cut these off from the other agents. See `pyconsul_agent.Cluster.partition`."""
        at_once(self.awaited.partition(*map(self._twin, agents)))

    def slow_link(self, one: Agent, other: Agent, delay: Duration, *, loss: float = 0.0) -> None:
        """Slow down the link between two agents. See `pyconsul_agent.Cluster.slow_link`."""
        at_once(self.awaited.slow_link(self._twin(one), self._twin(other), delay, loss=loss))

    def start(self) -> None:
        """Start all, and return when each is in the leader's catalog. Raises ConsulError, with nothing left behind."""
        at_once(self.awaited.start())
        self.agents = [Agent.of(twin) for twin in self.awaited.agents]

    def until_leader(self) -> Agent:
        """Return the leader, once there is one. See `pyconsul_agent.Cluster.until_leader`."""
        return self._same(at_once(self.awaited.until_leader()))

    @property
    def leader(self) -> Agent:
        """The current leader. Raises ConsulError while there is none: see `until_leader`."""
        return self._same(self.awaited.leader)

    @property
    def servers(self) -> list[Agent]:
        """Sorted by name, whether or not they are running."""
        return [self._same(twin) for twin in self.awaited.servers]

    @property
    def clients(self) -> list[Agent]:
        """Sorted by name, whether or not they are running."""
        return [self._same(twin) for twin in self.awaited.clients]

    def _twin(self, one: Agent) -> agent.Agent:
        if one not in self.agents:
            raise ValueError(f"not one of cluster.agents: {one!r}")
        return one.awaited

    def _same(self, twin: agent.Agent) -> Agent:
        return self.agents[self.awaited.agents.index(twin)]
