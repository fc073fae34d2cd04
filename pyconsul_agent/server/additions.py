"""The interfaces through which a server uses enrollment, backups and monitoring, which it does not import."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.leader.server_health import ServerState
from pyconsul_agent.server.peering.switch import PeeringSwitch
from pyconsul_agent.server.protocols import Endpoint, RemoteCaller, ServerEnrollment
from pyconsul_agent.structs.observations import QuotaStatus

EnrollmentFactory = Callable[[Core, RemoteCaller, Callable[[], bool]], ServerEnrollment]
"""A factory for a server's enrollment. Its last argument returns whether this server is the leader and is ready."""

SaveBackup = Callable[[Core], Awaitable[str]]
"""Saves the state of a server that is not enrolled, and returns the file's path. Raises OSError and ConsulError."""


class MonitoredParts(Record, kw_only=True):
    """The parts of a server that monitoring examines."""

    core: Core
    enrollment: ServerEnrollment | None
    peering: PeeringSwitch
    is_leading: Callable[[], bool]
    """Returns whether this server is the leader and has caught up."""
    introduce: Callable[[str], Awaitable[None]]
    """Adds a live member to the catalog."""
    server_states: Callable[[], Mapping[str, ServerState]]
    """Returns autopilot's latest evaluation."""
    find_divergence: Callable[[], tuple[str, ...]]
    quota_status: Callable[[], QuotaStatus | None]
    ca_error: Callable[[], str | None]


class ServerMonitoring(Protocol):
    """The interface through which a server uses monitoring."""

    def endpoints(self) -> list[Endpoint]:
        """Return the RPC endpoints for monitoring."""

    async def gauges(self) -> list[tuple[str, float, Mapping[str, str]]]:
        """Return the name, value and labels of each gauge."""

    def restoring(self, snapshot_index: int) -> AbstractAsyncContextManager[None]:
        """Return a context that wraps the restore of a snapshot on the leader."""

    async def run(self) -> None:
        """Monitor the cluster until cancelled."""
