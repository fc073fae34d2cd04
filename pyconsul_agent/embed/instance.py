"""Starts and stops one agent on the current event loop, configured from a mapping and logging to memory.

Without a data directory, the agent never touches the disk. Its durable state is kept by its `Machine`, where the next
instance finds it after a restart.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from pyconsul_agent.agent.watches import WatchResponse
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.app.compose import Agent
from pyconsul_agent.app.preflight import check_platform
from pyconsul_agent.config.build import check
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.merge import merge
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.secret_files import SecretReader
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.embed.faults import Machine
from pyconsul_agent.embed.trace import Trace
from pyconsul_agent.env.base import Blocking, Env, NoHost, Worker
from pyconsul_agent.env.embedded.external_work import track_external_work
from pyconsul_agent.env.embedded.loop_thread import FastForwardClock, FastForwardLoop
from pyconsul_agent.env.real import RealFiles, real_env
from pyconsul_agent.errors import ConfigError, ConsulError, NetError, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage
from pyconsul_agent.runtime.raft.storage import RaftStorage, SqliteRaftStorage
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.methods import HEALTH_NODE_CHECKS
from pyconsul_agent.structs.requests import NodeSpecificRequest
from pyconsul_agent.telemetry.logging import LogStream, parse_level
lazy from pyconsul_agent.config.keys import with_key_suggestions

LOG_LINES_MAX = 2000
RETRY_DELAY_S = 0.01
WAIT_S = 1.0
ATTEMPT_TIMEOUT_S = 3.0
"""How long to wait for a server before retrying, in case the request went to a server that is cut off."""
GOSSIP_TIMING = {"gossip_interval": "1s", "probe_interval": "1s", "probe_timeout": "500ms"}
DEFAULTS: Mapping[str, Any] = {
    "server": True,
    "log_level": "INFO",
    "disable_update_check": True,
    "performance": {"raft_multiplier": 1, "leave_drain_time": "100ms"},
    "autopilot": {"cleanup_dead_servers": False},
    "limits": {"http_max_conns_per_client": 10_000},
    "ports": {"grpc": -1},
    "gossip_lan": GOSSIP_TIMING,
    "gossip_wan": GOSSIP_TIMING,
}
"""The settings in which an embedded agent differs from a standalone agent, including one started with `-dev`.

The connection limit is higher because all clients share one address. Gossip timers fire less often so that the clock
advances faster. Dead servers are not removed, because tests usually bring them back.
"""

JOIN_KEYS = {"retry_join", "start_join", "bootstrap_expect"}
"""Configuration keys that indicate that a server should not bootstrap its own cluster."""


class InlineBlocking:
    """An `env.base.Blocking` that runs jobs inline, since no job takes long when there is no disk."""

    def __init__(self, threads: Blocking) -> None:
        self._threads = threads

    async def __call__[T](self, function: Callable[[], T]) -> T:
        return function()

    def worker(self, name: str, *, queue_max: int = 64, may_abandon: bool = False) -> Worker:
        return self

    async def close(self) -> None:
        """Stop the threads that resolve host names."""
        await self._threads.close()


class _LockTrackingFiles(RealFiles):
    """File access that tracks locks so that they can be released if agent construction fails.

    A standalone agent relies on process exit for this.
    """

    def __init__(self) -> None:
        super().__init__()
        self.locks = ExitStack()

    def lock(self, path: str) -> Callable[[], None]:
        lock_stack = self.locks.enter_context(ExitStack())
        lock_stack.callback(super().lock(path))
        return lock_stack.close


def build_options(config: Mapping[str, Any], env: Env) -> Options:
    """Build agent options from configuration keys. Raises ConfigError."""
    try:
        values, warnings = check(SecretReader(env.files).resolve("config", config))
    except ConfigError as error:
        raise ConfigError(with_key_suggestions(str(error))) from None
    sources = Sources(flags=merge([DEFAULTS, values]), dev_mode=not values.get("data_dir"), warnings=warnings)
    return configure(sources, files=env.files, interfaces=env.interfaces.addresses(), hostname=env.hostname)


class Instance:
    """One run of an embedded agent, from start to stop."""

    def __init__(
        self, config: Mapping[str, Any], loop: FastForwardLoop, machine: Machine, trace: Trace, *, expect: int = 0
    ) -> None:
        """Create the agent, or clean up and raise ConsulError. `expect` is its `Cluster`'s server count, or 0."""
        files = _LockTrackingFiles()
        env = track_external_work(
            replace(machine.env(real_env()), clock=FastForwardClock(loop), host=NoHost(), files=files), loop
        )
        self._env = env if config.get("data_dir") else replace(env, blocking=InlineBlocking(env.blocking))
        if not config.get("data_dir") and config.get("bootstrap_expect") == 1:  # common in single-server configurations
            config = {key: value for key, value in config.items() if key != "bootstrap_expect"}
        self.options = build_options(config, self._env)
        check_platform(self.options)
        self.options = replace(  # the peers are in this process, so compression would only waste CPU
            self.options,
            gossip_lan=replace(self.options.gossip_lan, compression=False),
            gossip_wan=replace(self.options.gossip_wan, compression=False),
        )
        if expect > 1:  # set directly, because the configuration rejects this key with `-dev`
            self.options = replace(self.options, bootstrap_expect=expect, bootstrap=False, dev_mode=False)
        elif self.options.server and (expect or not JOIN_KEYS & config.keys()):
            self.options = replace(self.options, bootstrap=True)
        elif self.options.server and (self.options.retry_join or self.options.start_join):
            # In dev mode the server would first bootstrap its own cluster, whose log the other servers would reject.
            self.options = replace(self.options, dev_mode=False)
        self._machine = machine
        self.log: deque[str] = deque(maxlen=LOG_LINES_MAX)
        level = parse_level(self.options.log_level)
        assert level is not None, "the log level was already validated"
        self._logs = LogStream(
            write=self.log.append,
            wall_ns=self._env.clock.wall_ns,
            format="modern",
            level=level,
            role="server" if self.options.server else "client",
        )
        self._stop_task: asyncio.Task[None] | None = None
        self._pending_requests: set[asyncio.Future[WatchResponse]] = set()
        with files.locks:
            self._agent = Agent(
                self.options, self._env, self._logs, lambda options: machine.storage(self._make_storage(options))
            )
            files.locks.pop_all()
        self._agent.record_requests(trace.record)

    def _make_storage(self, options: Options) -> RaftStorage:
        blocking = self._env.blocking
        if not options.data_dir:
            return MemoryRaftStorage(self._machine.disk, blocking=blocking.worker("raft"))
        return SqliteRaftStorage(
            os.path.join(options.data_dir, "raft"),
            blocking=blocking.worker("raft log"),
            snapshot_blocking=blocking.worker("raft snapshots"),
            wall_ns=self._env.clock.wall_ns,
            log=self._logs.logger("agent.server.raft"),
        )

    async def start(self) -> None:
        """Start the agent without waiting for a leader. If startup fails, clean up and raise ConsulError."""
        try:
            await self._agent.start()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop the agent without leaving the cluster, as a crash would.

        This is idempotent, and continues even if the caller is cancelled.
        """
        self._stop_task = self._stop_task or asyncio.get_running_loop().create_task(self._stop(), name="stop")
        await asyncio.shield(self._stop_task)

    async def _stop(self) -> None:
        for request_task in self._pending_requests:
            request_task.cancel()
        try:
            await self._agent.stop(silently=True)
        finally:
            await self._env.blocking.close()

    async def leave(self) -> None:
        """Leave the cluster gracefully."""
        await self._agent.leave()

    async def finished(self) -> None:
        """Wait until the agent fails or is asked to leave through its API. The caller must then call `stop`."""
        await self._agent.finished.wait()

    async def ask(self, method: str, target: str, body: bytes, token: str) -> WatchResponse:
        """Send a request to the HTTP API in-process. Raises ConsulError if the agent stops before responding."""
        request_task = asyncio.ensure_future(self._agent.ask(method, target, body=body, token=token))
        self._pending_requests.add(request_task)
        try:
            await asyncio.wait({request_task})
        finally:
            self._pending_requests.discard(request_task)
            request_task.cancel()
        if request_task.cancelled():
            reason = f": {self.failure}" if self.failure else ""
            raise ConsulError(f"{self.options.node_name} stopped before it responded to {method} {target}{reason}")
        return request_task.result()

    @property
    def node_id(self) -> str:
        """The agent's node ID, which must be reused when it is restarted."""
        return self._agent.node_id

    @property
    def leading_term(self) -> int:
        """The current Raft term if this server considers itself the leader, or 0 otherwise."""
        stats = self._agent.delegate.stats()
        return int(stats["raft"]["term"]) if stats["consul"].get("leader") == "true" else 0

    @property
    def applied_index(self) -> int:
        """The last Raft index that this server has applied, or 0 for a client agent."""
        return int(self._agent.delegate.stats()["raft"]["applied_index"]) if self.options.server else 0

    @property
    def failure(self) -> str | None:
        """The reason the agent failed, or None if it has not failed."""
        return self._agent.failure

    async def registered(self, token: str) -> None:
        """Wait until the leader's catalog lists this agent as alive, or until the agent stops.

        If ACLs may hide the catalog from `token`, any response from a leader is enough.
        """
        acl = self.options.acl
        may_be_hidden = acl.enabled and acl.default_policy == "deny" and token == acl.tokens.default
        index = 0
        while not (self.failure or self._stop_task):
            request = NodeSpecificRequest(
                datacenter=self.options.datacenter,
                node=self.options.node_name,
                min_query_index=index,
                max_query_time=duration(WAIT_S),
                token=token,
            )
            try:
                async with timeout(ATTEMPT_TIMEOUT_S):
                    reply = await self._agent.delegate.call(HEALTH_NODE_CHECKS, request)
            except RPCError, NetError, TimeoutError:
                await sleep(RETRY_DELAY_S)
                continue
            if may_be_hidden or any(
                row.check_id == "serfHealth" and row.status == "passing" for row in reply.health_checks or ()
            ):
                return
            index = reply.index
