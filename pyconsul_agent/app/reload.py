"""Reloads the configuration of a running agent: validates all of it first, then applies it atomically.

SIGHUP, `PUT /v1/agent/reload` and the legacy RPC all lead here. Nothing is awaited between validating the new options
and applying them, so no other task sees a partial update. All files are read before that, on a thread of their own,
because they may be on a share that hangs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from pyconsul_agent.agent.services.registry import Registry
from pyconsul_agent.agent.services.reload import Definitions, reload_definitions, validate_definitions
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.app.settings import request_rates
from pyconsul_agent.client.node import ClientNode
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.origins import add_error_locations
from pyconsul_agent.env.daemon.systemd_notify import SystemdNotifier
from pyconsul_agent.errors import ConfigError
lazy from pyconsul_agent.app.factories import Node
lazy from pyconsul_agent.config.keys import keys_needing_restart

Reread = Callable[[], Options]
ApplyOptions = Callable[[], None]
"""Applies new options, or rejects them with ConfigError."""

READ_TIMEOUT_S = 60.0


def warn_of_restart(startup_options: Options, new_options: Options, log: Log) -> tuple[str, ...]:
    """Log the changed options that a reload cannot apply, and return their keys."""
    if keys := keys_needing_restart(startup_options, new_options):
        log.warn("These changes need a restart", keys=", ".join(keys))
    return tuple(keys)


def apply_node_limits(node: Node, new_options: Options) -> None:
    """Apply the reloadable RPC and Raft limits."""
    if isinstance(node, ClientNode):
        node.set_call_limit(new_options.limits.rpc_rate, new_options.limits.rpc_max_burst)
        node.set_call_timeout(new_options.limits.rpc_client_timeout)
    else:
        node.set_request_rates(request_rates(new_options))
        node.set_state_limit(new_options.limits.state_max_bytes)
        node.set_limits(
            trailing_logs=new_options.raft_trailing_logs,
            snapshot_threshold=new_options.raft_snapshot_threshold,
            snapshot_interval_s=new_options.raft_snapshot_interval,
            connections_per_client=new_options.limits.rpc_max_conns_per_client,
        )


class Reloader:
    """Runs reloads one at a time. `prepare_options` reads the files that new options name, or raises ConfigError."""

    def __init__(
        self,
        reread: Reread | None,
        blocking: Callable[[Reread], Awaitable[Options]],
        registry: Registry,
        log: Log,
        prepare_options: Callable[[Options], Awaitable[ApplyOptions]],
        systemd_notifier: SystemdNotifier,
    ) -> None:
        self._reread = reread
        self._blocking = blocking
        self._registry = registry
        self._log = log
        self._prepare_options = prepare_options
        self._systemd_notifier = systemd_notifier
        self._lock = asyncio.Lock()
        self._reload_requested = asyncio.Event()
        self.error: str | None = None
        """The error from the last reload, or None if it succeeded."""

    def request(self) -> None:
        """Schedule a reload. Requests that arrive before it starts are merged."""
        self._reload_requested.set()

    def on_disk(self) -> object:
        """Return the contents of the configuration and secret files, or None if there are none. This blocks."""
        if self._reread is None:
            return None
        try:
            return self._reread().origins
        except ConfigError as error:
            return str(error)

    async def run(self) -> None:
        """Reload on request, until cancelled. Errors are ignored here because `reload` logs them."""
        while True:
            await self._reload_requested.wait()
            self._reload_requested.clear()
            try:
                await self.reload()
            except ConfigError:
                continue

    async def reload(self) -> None:
        """Reload the configuration now. A ConfigError is logged and raised, and leaves everything unchanged."""
        async with self._lock:
            self._systemd_notifier.reloading()
            try:
                await self._reload()
            except (ConfigError, OSError, ValueError) as error:
                self._log.error("Reload config failed", error=str(error))
                if self._reread is not None:
                    self.error = str(error)
                if isinstance(error, ConfigError):
                    raise
                raise ConfigError(str(error)) from None
            else:
                self.error = None
            finally:
                self._systemd_notifier.ready()

    async def _reload(self) -> None:
        if self._reread is None:
            raise ConfigError("this agent has no configuration to reload")
        try:
            async with timeout(READ_TIMEOUT_S):
                new_options = await self._blocking(self._reread)
                with add_error_locations(new_options.origins):
                    apply_options = await self._prepare_options(new_options)
        except TimeoutError:
            raise ConfigError("timed out reading the configuration or TLS files: check their disk or share") from None
        with add_error_locations(new_options.origins):
            definitions = validate_definitions(self._registry, Definitions(new_options.services, new_options.checks))
            for text in new_options.warnings:
                self._log.warn(text)
            apply_options()
        reload_definitions(self._registry, definitions)
        await self._registry.flush()  # or a crash would bring back what the files have replaced
