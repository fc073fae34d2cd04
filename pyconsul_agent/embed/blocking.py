"""`sync.Agent` and `sync.Cluster`: blocking wrappers of the asyncio classes."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import cached_property, wraps
from types import TracebackType
from typing import Any, Concatenate, Generic, Self, TypeVar

from pyconsul_agent.api import services
from pyconsul_agent.api.caller import BlockingCaller
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.endpoints import kv
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.api.endpoints.health import Status
from pyconsul_agent.api.services import LONG_TTL
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.embed import agent, cluster
from pyconsul_agent.embed.properties import Address
from pyconsul_agent.embed.trace import RecordedRequest
from pyconsul_agent.env.embedded.loop_thread import run_blocking
lazy from pyconsul_agent.api.blocking import Consul
lazy from pyconsul_agent.embed.blocking_client import EmbeddedConsul

TwinT = TypeVar("TwinT")


class _BlockingWrapper(Generic[TwinT]):  # noqa: UP046 - `get_type_hints` cannot see a class's type parameter
    """Base class for synchronous wrappers that delegate to an asyncio object."""

    def __init__(self, wrapped: TwinT) -> None:
        self.awaited = wrapped
        """The underlying object, for use from asyncio code."""

    def __repr__(self) -> str:
        return repr(self.awaited).replace("<", "<sync.", 1)


def _blocking[W, **P, T](
    method: Callable[Concatenate[W, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_BlockingWrapper[W], P], T]:
    @wraps(method)
    def call(self: _BlockingWrapper[W], /, *arguments: P.args, **kwargs: P.kwargs) -> T:
        coroutine: Coroutine[Any, Any, T] = getattr(self.awaited, method.__name__)(*arguments, **kwargs)
        return run_blocking(coroutine)

    return call


class _Forwarded[T]:
    """A descriptor that reads the attribute of the same name from the wrapped asyncio object."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: _BlockingWrapper[Any] | None, owner: type) -> T:
        value: Any = self if instance is None else getattr(instance.awaited, self._name)
        typed_value: T = value
        return typed_value


class Service(_BlockingWrapper[services.Service]):
    """A service instance registered by a test. This is the synchronous version of `pyconsul_agent.Service`."""

    status = _blocking(services.Service.status)
    set_status = _blocking(services.Service.set_status)
    until = _blocking(services.Service.until)
    deregister = _blocking(services.Service.deregister)

    name = _Forwarded[str]()
    id = _Forwarded[str]()
    node = _Forwarded[str]()


class Agent(_BlockingWrapper[agent.Agent]):
    """A Consul agent that runs inside this process.

    This is the synchronous version of `pyconsul_agent.Agent`.

    Example::

        with sync.Agent() as agent:
            web = agent.service("web", port=80, ttl="30s")
            agent.advance("31s")
            assert web.status() == "critical"
    """

    def __init__(self, *, seed: int | None = None, **config: Any) -> None:
        """Create an agent without starting it.

        Keyword arguments are the same keys as in a configuration file, and are not loaded until the agent starts.
        `seed` seeds the agent's random choices.
        """
        self._wrap(agent.Agent(seed=seed, **config))

    @classmethod
    def of(cls, twin: agent.Agent) -> Self:
        """Wrap an existing asyncio agent for use from synchronous code."""
        self = cls.__new__(cls)
        self._wrap(twin)
        return self

    def _wrap(self, async_agent: agent.Agent) -> None:
        super().__init__(async_agent)
        self._caller = BlockingCaller(self)
        self._caller.skipped_time = async_agent._caller.skipped_time
        self.kv = kv.BlockingKV(self._caller)
        self.kv.awaited = async_agent.kv

    @cached_property
    def client(self) -> Consul:
        """A `sync.Consul` client that calls this agent in-process, using the agent's `token`.

        For example: `agent.client.catalog.nodes()`.
        """
        return EmbeddedConsul(self.awaited, self._caller)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        run_blocking(self.awaited.__aexit__(kind, error, trace))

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
        """Send a raw request to the agent's HTTP API. See `pyconsul_agent.Agent.send`."""
        return run_blocking(self.awaited.send(method, target, body, timeout=timeout, token=token))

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
        ttl: Duration = LONG_TTL,
        check: Check | Mapping[str, Any] | None = None,
    ) -> Service:
        """Register an instance of a service. See `pyconsul_agent.Agent.service`."""
        return Service(
            self._service(
                name, port=port, address=address, id=id, tags=tags, meta=meta, status=status, ttl=ttl, check=check
            )
        )


class Cluster(_BlockingWrapper[cluster.Cluster]):
    """A cluster of agents that run inside this process.

    This is the synchronous version of `pyconsul_agent.Cluster`.

    Example::

        with sync.Cluster(servers=3) as cluster:
            old_leader = cluster.leader
            old_leader.kill()
            assert cluster.until_leader() is not old_leader
    """

    def __init__(self, servers: int = 3, clients: int = 0, *, seed: int | None = None, **config: Any) -> None:
        """Create a cluster without starting it. Keyword arguments are configuration keys that apply to every agent."""
        super().__init__(cluster.Cluster(servers, clients, seed=seed, **config))
        self.agents: list[Agent] = []
        """All agents in the cluster, with servers before clients."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        run_blocking(self.awaited.__aexit__(kind, error, trace))

    stop = _blocking(cluster.Cluster.stop)
    advance = _blocking(cluster.Cluster.advance)
    heal = _blocking(cluster.Cluster.heal)
    seed = _Forwarded[int]()

    def partition(self, *agents: Agent) -> None:
        """Disconnect the given agents from the rest of the cluster. See `pyconsul_agent.Cluster.partition`."""
        run_blocking(self.awaited.partition(*map(self._async_agent, agents)))

    def slow_link(self, one: Agent, other: Agent, delay: Duration, *, loss: float = 0.0) -> None:
        """Slow down the link between two agents. See `pyconsul_agent.Cluster.slow_link`."""
        run_blocking(self.awaited.slow_link(self._async_agent(one), self._async_agent(other), delay, loss=loss))

    def start(self) -> None:
        """Start all agents and wait until they are in the catalog. If startup fails, clean up and raise ConsulError."""
        run_blocking(self.awaited.start())
        self.agents = [Agent.of(async_agent) for async_agent in self.awaited.agents]

    def until_leader(self) -> Agent:
        """Wait until the cluster has a leader, and return it. See `pyconsul_agent.Cluster.until_leader`."""
        return self._blocking_agent(run_blocking(self.awaited.until_leader()))

    @property
    def leader(self) -> Agent:
        """The current leader. Raises ConsulError if there is none; use `until_leader` to wait for one."""
        return self._blocking_agent(self.awaited.leader)

    @property
    def servers(self) -> list[Agent]:
        """The server agents in numerical order, including any that are stopped."""
        return [self._blocking_agent(async_agent) for async_agent in self.awaited.servers]

    @property
    def clients(self) -> list[Agent]:
        """The client agents in numerical order, including any that are stopped."""
        return [self._blocking_agent(async_agent) for async_agent in self.awaited.clients]

    def _async_agent(self, blocking_agent: Agent) -> agent.Agent:
        if blocking_agent not in self.agents:
            raise ValueError(f"the agent is not one of cluster.agents: {blocking_agent!r}")
        return blocking_agent.awaited

    def _blocking_agent(self, async_agent: agent.Agent) -> Agent:
        return self.agents[self.awaited.agents.index(async_agent)]
