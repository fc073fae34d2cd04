"""An embedded agent whose name, address, ports and disk persist across restarts."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import timedelta
from typing import Any

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.api.embedded_agents import STEP_S
from pyconsul_agent.config.merge import merge
from pyconsul_agent.config.options import Options
from pyconsul_agent.embed.faults import Faults, Machine
from pyconsul_agent.embed.trace import Trace
from pyconsul_agent.env.descriptors import FREE_FRACTION_TO_ACCEPT, has_room
from pyconsul_agent.env.embedded.loop_thread import FastForwardLoop
from pyconsul_agent.env.embedded.loopback import AgentAddress, pick_free_address
from pyconsul_agent.env.gc_pause import pause_gc
from pyconsul_agent.errors import ConsulError

with pause_gc():  # this loads most of the agent
    from pyconsul_agent.embed.instance import Instance

READY_TIMEOUT_S = 60.0
"""How long to wait for a leader, on the agents' clock.

That clock is fast-forwarded during startup unless the agent joins external agents.
"""
PORTS = {"dns": 8600, "http": 8500, "server": 8300, "serf_lan": 8301, "serf_wan": 8302}
"""Consul's default ports, which are used if they are free."""
JOIN_CONFIG_KEYS = {"retry_join", "start_join", "retry_join_wan", "start_join_wan"}
"""Configuration keys that join external agents. Those agents run in real time, so the clock cannot be advanced."""
NAME = "server-1"
FREE_DESCRIPTOR_FRACTION_MIN = FREE_FRACTION_TO_ACCEPT + 0.05
"""The fraction of file descriptors that must be free to start another agent."""


def check_descriptors(name: str) -> None:
    """Raise ConsulError if so few file descriptors are left that an agent would refuse connections."""
    if not has_room(FREE_DESCRIPTOR_FRACTION_MIN):
        raise ConsulError(f"{name} cannot start: too many open files; stop other agents or raise `ulimit -n`")


class Member:
    """Manages one agent across restarts. Methods must run on the agents' loop, but any thread may read attributes."""

    def __init__(self, config: Mapping[str, Any], faults: Faults, *, expected_servers: int = 0) -> None:
        """Store the configuration. `expected_servers` is 0, except for a server in a `Cluster`."""
        self.config = {"node_name": NAME, **to_json_types(config)}
        self.faults = faults
        self.machine = Machine(self.name, faults)
        self.trace = Trace()
        self._options: Options | None = None
        self.place: AgentAddress | None = None
        self.mates: list[str] = []
        """The gossip addresses of all agents in the cluster, including this one."""
        self.cluster: Sequence[Member] = (self,)
        """All agents that share the clock, including this one."""
        self.log: deque[str] = deque()
        self.instance: Instance | None = None
        self._stopping_instance: Instance | None = None
        self._expected_servers = expected_servers
        self._cleanup_task: asyncio.Task[None] | None = None
        self._stop_reason = "has not been started"

    @property
    def name(self) -> str:
        """The agent's node name."""
        return str(self.config["node_name"])

    def settle(self) -> str:
        """Choose an address and ports if needed, and return the gossip address. Raises ConfigError or OSError."""
        self.place = self.place or pick_free_address(PORTS, os.environ)
        configured_ports = self.config.get("ports")
        ports = {**self.place.ports, **(configured_ports if isinstance(configured_ports, dict) else {})}
        return f"{self.place.address}:{ports['serf_lan']}"

    @property
    def options(self) -> Options:
        """The options of the current or most recent run. Raises ConsulError if the agent has never been started."""
        return self._options or self.running().options

    async def leading_term(self) -> int:
        """Return the current Raft term if the agent considers itself the leader, or 0 otherwise."""
        return 0 if self.instance is None else self.instance.leading_term

    async def inject(self, fault: str, change: Callable[[], None]) -> None:
        """Apply or remove a fault, and record it in the fault history."""
        self.faults.history.append(fault)
        change()

    def running(self) -> Instance:
        """Return the running instance, or raise a ConsulError that explains why the agent is not running."""
        if self.instance is None:
            raise ConsulError(f"{self.name} {self._stop_reason}")
        return self.instance

    async def launch(self) -> None:
        """Start the agent with its previous address and durable state, without waiting for a leader.

        Raises ConsulError or OSError.
        """
        check_descriptors(self.name)
        self.settle()
        assert self.place is not None, "settled"
        config = merge([self._network_defaults(self.place), self.config])
        with pause_gc():
            instance = Instance(config, _loop(), self.machine, self.trace, expect=self._expected_servers)
        self.log = instance.log
        if not any(member.instance and member.options.server for member in self.cluster):
            self.faults.skipped_time.forget_indexes()
        await instance.start()
        self.instance, self._options = instance, instance.options
        self.config["node_id"] = instance.node_id
        self._cleanup_task = asyncio.get_running_loop().create_task(
            self._clean_up_on_exit(instance), name="embedded agent"
        )

    def _network_defaults(self, agent_address: AgentAddress) -> Mapping[str, Any]:
        """Return the default network settings, which the user's configuration can override."""
        address_config = {
            "bind_addr": agent_address.address,
            "client_addr": agent_address.address,
            "ports": agent_address.ports,
        }
        return {**address_config, "retry_join": self.mates} if self.mates else address_config

    async def ready(self, token: str) -> None:
        """Wait until the agent is in the leader's catalog. Raises ConsulError if no leader is found."""
        instance = self.running()
        try:
            await self.quickly(instance.registered(token))
        except TimeoutError:
            raise ConsulError(f"{self.name} found no leader within {READY_TIMEOUT_S:g} s") from None
        if instance.failure:
            raise ConsulError(instance.failure)
        self.running()

    async def advance(self, time_s: float) -> None:
        """Fast-forward the clock by `time_s` for all agents on this loop. Raises ConsulError."""
        if JOIN_CONFIG_KEYS & self.config.keys():
            raise ConsulError(f"the clock of {self.name} cannot be changed: it has joined agents outside this process")
        loop = _loop()
        end = loop.time() + time_s
        while (left_s := end - loop.time()) > 0:
            index = max((member.instance.applied_index for member in self.cluster if member.instance), default=0)
            skipped_before_s = loop.skipped_s
            await loop.fast_forward(min(left_s, STEP_S))
            self.faults.skipped_time.add(index, loop.skipped_s - skipped_before_s)

    async def end(self, reason: str) -> None:
        """Stop the agent without notifying its peers. This is idempotent. `reason` appears in later error messages."""
        cleanup_task, self._cleanup_task = self._cleanup_task, None
        instance, self.instance = self.instance, None
        if instance is not None:
            self._stop_reason = reason
            assert cleanup_task is not None, "set together"
            cleanup_task.cancel()
            self._stopping_instance = instance
        if self._stopping_instance is not None:  # may be left over from an earlier call that was cancelled
            await self._stopping_instance.stop()
            self._stopping_instance = None
        self.machine.clients.reset()

    async def leave(self) -> None:
        """Leave the cluster gracefully and stop."""
        await self.quickly(self.running().leave())
        await self.end("has left")

    async def quickly[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` with the clock fast-forwarded, unless external agents require real time. Raises TimeoutError."""
        if JOIN_CONFIG_KEYS & self.config.keys():
            async with timeout(READY_TIMEOUT_S):
                return await work
        return await _loop().fast_forward_during(work, READY_TIMEOUT_S)

    async def _clean_up_on_exit(self, instance: Instance) -> None:
        """Clean up when the agent stops on its own, for example after a leave request or a disk failure."""
        await instance.finished()
        if instance.failure:
            self._stop_reason = f"stopped unexpectedly: {instance.failure}"
        else:
            self._stop_reason = "was asked to leave, and has stopped"
        await instance.stop()
        self.instance = self._cleanup_task = None


def _loop() -> FastForwardLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, FastForwardLoop), "must run on the agents' own event loop"
    return loop


def to_json_types(value: Any) -> Any:
    """Copy a configuration using only JSON types: paths and durations become strings, and tuples become lists."""
    if isinstance(value, Mapping):
        return {key: to_json_types(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_types(item) for item in value]
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}s"
    return os.fspath(value) if isinstance(value, os.PathLike) else value
