"""A simulated cluster of complete agents, such as the example cluster with three servers and one client.

Each `Node` is a machine with a disk and one agent process, configured through `config.configure` like a real agent.
Every time an agent starts, probes are attached to observe its elections, applied entries and log output.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.app.compose import Agent
from pyconsul_agent.app.exit_codes import EXIT_RESTART
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.ops.monitoring.problems.monitor import ProblemMonitor
from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage, RaftDisk
from pyconsul_agent.server.node import ServerNode
from pyconsul_agent.sim.containers import ContainerNetwork
from pyconsul_agent.sim.env import SyncingWorker
from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.owner import CURRENT_OWNER, is_dead
from pyconsul_agent.sim.process import SimProcess
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.telemetry.logging import LogStream, parse_level
lazy from pyconsul_agent.app.first_start import enroll

HTTP_PORT = 8500
DATA_DIR = "/consul/data"
POLL_S = 0.1
LEAVE_TIMEOUT_S = 15.0


class ConditionNotMet(AssertionError):
    """An expected condition did not become true in time."""


class AgentObservers(MutableRecord):
    """Callbacks that observe the agents. They are called synchronously on the event loop and must not raise."""

    elected: list[Callable[[Node, int], None]] = field(default_factory=list)
    """Called with the server and the term when a server becomes leader."""
    applied: list[Callable[[Node, LogEntry, object], None]] = field(default_factory=list)
    """Called with the server, the entry and the state machine's result when a server applies an entry."""


class Node:
    """A machine and its agent."""

    def __init__(
        self, cluster: Cluster, name: str, ip: str, flags: Mapping[str, Any], host: SimHost | None = None
    ) -> None:
        """Create a node on a new machine, or on `host` if given."""
        self.cluster = cluster
        self.name = name
        self.ip = ip
        self.flags = dict(flags)
        self.agent: Agent | None = None
        """The agent of the current run, or None until it has been created."""
        self.init = False
        self.join_token: str | None = None
        """The values of the `-init` and `-join-token` flags for subsequent starts."""
        self.init_flags: dict[str, Any] = {}
        """Additional flags for `-init`, keyed by their field names in `Sources`."""
        self.left = False
        self.exit_codes: list[int] = []
        self.started = False
        """Whether the agent has started successfully in the current run."""
        self._stop = asyncio.Event()
        self._leave = asyncio.Event()
        self.host: SimHost = host or cluster.world.network.add_host(ip, name=name)
        self.environ: dict[str, str] = {}
        """The agent's environment variables. Changes take effect at the next start."""
        self.process: SimProcess = cluster.world.process(
            self.host, self._main, name=name, environ=self.environ, start=False
        )

    def __repr__(self) -> str:
        return self.name

    # --- the process ------------------------------------------------------------------------------------------------

    async def _main(self, env: Env) -> None:
        try:
            await self._run_agent(env)
            while self.exit_codes[-1] == EXIT_RESTART:
                await self._run_agent(env)
        finally:
            await env.blocking.close()

    async def _run_agent(self, env: Env) -> None:
        stop_event = self._stop
        leave = self._leave

        def read() -> Options:
            sources = self._config_sources()
            return configure(sources, files=env.files, interfaces=env.interfaces.addresses(), hostname=env.hostname)

        def storage(options: Options) -> MemoryRaftStorage:
            # The simulated Raft disk represents this directory, which a restore moves or removes.
            if options.enrolled is not None and not env.files.exists(f"{DATA_DIR}/raft"):
                self.host.disk.store.pop("raft", None)
                env.files.make_dirs(f"{DATA_DIR}/raft")
                env.files.sync_dir(DATA_DIR)
            return self._make_raft_storage(env)

        options = read()
        env.files.make_dirs(DATA_DIR)
        env.files.sync_dir("/")  # assume that the operator created the data directory long ago
        env.files.sync_dir("/consul")
        logs = self._logs(options, env)
        agent: Agent | None = None
        try:
            if options.enrolled is not None:
                await enroll(options, env, logs.logger(), storage)
            agent = self.agent = Agent(options, env, logs, storage, reread=read)
            self._attach_probes(agent)
            await agent.start()
            self.started = True
            await run_until_first_done(stop_event.wait(), leave.wait(), agent.finished.wait())
            if leave.is_set() and not stop_event.is_set():
                await self._leave_in_time(agent, stop_event)
            self.exit_codes.append(agent.exit_code)
        except (ConsulError, OSError) as error:
            logs.logger().error("Error starting agent", error=str(error))
            self.exit_codes.append(1)
        finally:
            if agent is not None:
                await agent.stop()

    def _config_sources(self) -> Sources:
        return Sources(flags=self.flags, init=self.init, join_token=self.join_token, **self.init_flags)

    async def _leave_in_time(self, agent: Agent, stop_event: asyncio.Event) -> None:
        """Leave the cluster as `app.process` does, giving up on a timeout, a second signal or an error."""

        async def leave() -> None:
            await agent.leave()
            self.left = True

        with contextlib.suppress(TimeoutError, ConsulError):
            async with timeout(LEAVE_TIMEOUT_S):
                await run_until_first_done(stop_event.wait(), leave())

    def _logs(self, options: Options, env: Env) -> LogStream:
        level = parse_level(options.log_level)
        assert level is not None
        return LogStream(
            write=lambda text: self.cluster.log(self, text),
            wall_ns=env.clock.wall_ns,
            format="modern",
            level=level,
            role="server" if options.server else "client",
        )

    def _make_raft_storage(self, env: Env) -> MemoryRaftStorage:
        disk = self.host.disk.store.setdefault("raft", RaftDisk())
        assert isinstance(disk, RaftDisk)
        worker = SyncingWorker(env.blocking.worker("raft"), self.host.disk)
        return MemoryRaftStorage(disk, blocking=worker, wall_ns=env.clock.wall_ns)

    def _attach_probes(self, agent: Agent) -> None:
        if not isinstance(agent.delegate, ServerNode):
            return
        probes = self.cluster.probes
        machine = agent.delegate.machine
        apply = machine.apply

        def watched(entry: LogEntry) -> object:
            result = apply(entry)
            for callback in probes.applied:
                callback(self, entry, result)
            return result

        machine.apply = watched  # type: ignore[method-assign]

        def leadership(is_leader: bool, term: int) -> None:
            if is_leader:
                for callback in probes.elected:
                    callback(self, term)

        self.raft.on_leadership(leadership)

    # --- inspection -------------------------------------------------------------------------------------------------

    @property
    def is_server(self) -> bool:
        """Whether the node is configured as a server."""
        return bool(self.flags.get("server"))

    @property
    def running(self) -> bool:
        """Whether the process is running and not paused, and its agent has started."""
        return self.process.running and not self.process.paused and self.started

    @property
    def is_active(self) -> bool:
        """Whether the agent is running and has not been asked to stop or leave."""
        return self.running and not (self._stop.is_set() or self._leave.is_set())

    @property
    def server(self) -> ServerNode[ProblemMonitor]:
        """The running agent's server component."""
        assert self.agent is not None and isinstance(self.agent.delegate, ServerNode)
        return self.agent.delegate

    @property
    def raft(self) -> RaftNode:
        """The running agent's Raft node."""
        return self.server._raft

    @property
    def is_leader(self) -> bool:
        """Whether the node is running and considers itself the leader."""
        return self.is_server and self.running and self.raft.is_leader

    def statuses(self) -> dict[str, str]:
        """Return this agent's view of the LAN members, as a mapping from name to status."""
        assert self.agent is not None
        return {member.name: str(member.status.name.lower()) for member in self.agent.delegate.lan_members()}

    # --- starting and stopping --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the agent with its existing disk, powering on the machine if necessary."""
        if self.cluster.containers is not None:
            self.cluster.containers.attach(self)
        self.cluster.world.power_on(self.host)
        self.left = self.started = False
        self.agent = None
        self._stop = asyncio.Event()
        self._leave = asyncio.Event()
        self.process.start()

    def kill(self, *, power_loss: bool = False) -> None:
        """Kill the agent as SIGKILL would or, with `power_loss`, cut the machine's power."""
        self.started = False
        if power_loss:
            self.cluster.world.power_off(self.host)
        else:
            self.process.kill()
        self._on_exit()

    async def stop(self, *, for_restart: bool = False) -> None:
        """Shut down the agent cleanly without leaving the cluster, and wait for it to exit. A restart is SIGUSR2."""
        if self.process.running:
            self.process.resume()
            if for_restart and self.agent is not None:
                await self.process.call(self.agent.prepare_restart)
            self._stop.set()
            await self.process.wait()
        self.started = False
        self._on_exit()

    async def leave(self) -> bool:
        """Leave the cluster and stop, as on SIGINT. Returns False if a fault or timeout interrupted the leave."""
        self._leave.set()
        await self.process.wait()
        self.started = False
        self._on_exit()
        return self.left

    def _on_exit(self) -> None:
        if self.cluster.containers is not None and not self.process.running:
            self.cluster.containers.detach(self)


class Cluster:
    """A set of simulated nodes, with operations that affect all of them."""

    def __init__(self, world: World, *, verbose: Callable[[str], None] | None = None) -> None:
        self.world = world
        self.nodes: dict[str, Node] = {}
        self.probes = AgentObservers()
        self.bug_log_lines: list[str] = []
        """Log lines that indicate a bug in the agent."""
        self.restored: list[float] = []
        """The times at which any server installed a snapshot."""
        self.containers: ContainerNetwork | None = None
        """The container network that assigns addresses at each start, or None if addresses are fixed."""
        self._verbose = verbose

    # --- setup ------------------------------------------------------------------------------------------------------

    def add(self, name: str, ip: str, **flags: Any) -> Node:
        """Add a node without starting it. `flags` are configuration keys."""
        flags = {
            "node_name": name,
            "data_dir": DATA_DIR,
            "bind_addr": ip,
            "client_addr": ip,
            "log_level": "DEBUG" if self._verbose else "INFO",
            "ports": {"dns": -1},
            **flags,
        }
        node = self.nodes[name] = Node(self, name, ip, flags)
        return node

    def add_example_nodes(self, *, servers: int = 3, join: str = "10.0.0.11", **flags: Any) -> None:
        """Add the example cluster's servers and one client. By default, they all join through server1."""
        join_settings = {"retry_join": [join], "retry_interval": "3s"}
        for number in range(1, servers + 1):
            name = f"server{number}"
            ip = f"10.0.0.{10 + number}"
            self.add(name, ip, server=True, bootstrap_expect=servers, **({} if number == 1 else join_settings), **flags)
        self.add("client1", "10.0.0.21", **join_settings, **flags)

    def start(self, *, interval_s: float = 1.0) -> None:
        """Start all nodes in order, `interval_s` seconds apart."""
        for number, node in enumerate(self.nodes.values()):
            self.world.loop.call_later(number * interval_s, node.start)

    # --- inspection -------------------------------------------------------------------------------------------------

    def log(self, node: Node, text: str) -> None:
        """Process a line of an agent's log, ignoring output from the cleanup code of dead processes."""
        if is_dead(CURRENT_OWNER.get()):
            return
        if "task failed" in text or "Connection failed" in text or "raft stopped" in text or "Traceback" in text:
            self.bug_log_lines.append(f"{node.name} at {self.world.loop.time():.3f}: {text.rstrip()}")
        if "raft snapshot installed" in text:
            self.restored.append(self.world.loop.time())
        if self._verbose is not None:
            self._verbose(f"{self.world.loop.time():10.4f} {node.name:8} {text.rstrip()}\n")

    @property
    def servers(self) -> list[Node]:
        """All server nodes, including any that are stopped."""
        return [node for node in self.nodes.values() if node.is_server]

    @property
    def leader(self) -> Node | None:
        """The running leader with the highest term, or None."""
        leaders = [node for node in self.servers if node.is_leader]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    async def until(self, description: str, predicate: Callable[[], object], within_s: float) -> None:
        """Wait until `predicate()` is true. Raises ConditionNotMet after `within_s` seconds."""
        loop = self.world.loop
        deadline = loop.time() + within_s
        while not predicate():
            if loop.time() >= deadline:
                raise ConditionNotMet(f"{description}: condition not met within {within_s:g} s\n{self.describe()}")
            await asyncio.sleep(POLL_S)

    async def ready(self, within_s: float = 60.0) -> Node:
        """Wait until a leader is ready to serve consistent reads, and return it. Raises ConditionNotMet."""

        def ready() -> bool:
            leader = self.leader
            return leader is not None and leader.server._leader.ready

        await self.until("a ready leader", ready, within_s)
        assert self.leader is not None
        return self.leader

    def describe(self) -> str:
        """Return a status summary with one line per node."""
        return "\n".join(self._describe_node(node) for node in self.nodes.values())

    def _describe_node(self, node: Node) -> str:
        state = "left" if node.left else "down" if not node.running else "up"
        if node.process.paused:
            state = "paused"
        if state != "up":
            return f"{node.name}: {state}"
        text = f"{node.name}: {state} members={node.statuses()}"
        if node.is_server:
            raft = node.raft
            voters = [server.address for server in raft.configuration()[0].servers or ()]
            text += (
                f" {'leader' if raft.is_leader else 'follower'} of {raft.leader_address or 'nobody'} term={raft.term}"
                f" last={raft.last_index} commit={raft.commit_index} applied={raft.applied_index}"
                f" ready={node.server._leader.ready} voters={voters}"
            )
        return text

    # --- cluster-wide actions ---------------------------------------------------------------------------------------

    def isolate(self, node: Node) -> None:
        """Disconnect a node from all other nodes in the cluster."""
        for other in self.nodes.values():
            if other is not node:
                self.world.network.cut(node.host, other.host)

    def readdress(self, ips_by_name: Mapping[str, str]) -> None:
        """Assign new addresses to stopped machines, as Docker does when containers start in a different order.

        The configured `retry_join` addresses are not updated.
        """
        assert not any(self.nodes[name].process.running for name in ips_by_name)
        self.world.network.move_hosts({self.nodes[name].host.name: [ip] for name, ip in ips_by_name.items()})
        for name, ip in ips_by_name.items():
            self.nodes[name].ip = ip
            self.nodes[name].flags.update(bind_addr=ip, client_addr=ip)

    def heal(self) -> None:
        """Undo all network faults, resume paused agents, and restart stopped agents that have not left the cluster."""
        self.world.network.heal()
        for node in self.nodes.values():
            if node.process.paused:
                node.process.resume()
            if not node.process.running and not node.left:
                node.start()

    async def stop(self) -> None:
        """Shut down every agent cleanly."""
        for node in reversed(self.nodes.values()):
            await node.stop()
