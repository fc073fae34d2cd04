"""Routes accepted connections: inbound to the local service, outbound to an instance of an upstream."""

from __future__ import annotations

import asyncio
import math
import random
import socket
from dataclasses import dataclass

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import quote_name
from pyconsul_agent.api.connect.contexts import ServiceContext
from pyconsul_agent.api.connect.relay import TLSSession
from pyconsul_agent.api.connect.sockets import Address, describe, dial, format_address
from pyconsul_agent.api.connect.watched import PARSE_ERRORS
from pyconsul_agent.api.endpoints.health import parse_instances
from pyconsul_agent.api.errors import APIError, is_passing
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transport import NOT_FOUND
from pyconsul_agent.errors import ConsulError, NetError
from pyconsul_agent.wire.spiffe import Identity

ATTEMPTS_MAX = 3
INSTANCES_KEPT_S = 1.0


@dataclass(frozen=True, slots=True)
class LocalService:
    """The application behind a public listener."""

    address: Address
    connect_timeout_s: float = 1.0
    handshake_timeout_s: float = 10.0


@dataclass(frozen=True, slots=True)
class Upstream:
    """The destination of outbound connections: a service or a prepared query."""

    name: str
    datacenter: str = ""
    is_query: bool = False
    connect_timeout_s: float = 10.0


class Inbound:
    """A route to the local application, which is dialed only after the client has been authorized."""

    def __init__(self, context: ServiceContext, local: LocalService) -> None:
        self._context = context
        self._local_service = local

    async def connect(self, accepted: socket.socket) -> tuple[socket.socket, TLSSession]:
        """Authorize the client, dial the application and return both ends of the relay.

        Raises OSError or ConsulError.
        """
        session = TLSSession(accepted, self._context, None)
        async with timeout(self._local_service.handshake_timeout_s):
            await session.handshake()
        try:
            async with timeout(self._local_service.connect_timeout_s):
                return await dial(self._local_service.address), session
        except TimeoutError:
            raise NetError(f"dial {format_address(self._local_service.address)}: i/o timeout") from None


class Outbound:
    """A route to an upstream that tries its passing instances in random order."""

    def __init__(self, context: ServiceContext, upstream: Upstream, caller: Caller, own_identity: Identity) -> None:
        self._context = context
        self._upstream = upstream
        self._caller = caller
        self._expected_identity = Identity(
            own_identity.trust_domain, upstream.datacenter or own_identity.datacenter, upstream.name
        )
        name = quote_name(upstream.name)
        self._path = f"/v1/query/{name}/execute" if upstream.is_query else f"/v1/health/connect/{name}"
        self._known_instances: list[tuple[Address, Identity]] = []
        self._refreshed_at = -math.inf
        self._is_outdated = False
        # Serialize lookups so that a burst does not exceed the agent's per-client connection limit.
        self._refresh_lock = asyncio.Lock()

    async def connect(self, accepted: socket.socket) -> tuple[socket.socket, TLSSession]:
        """Dial an upstream instance and return both ends of the relay. Raises OSError or ConsulError."""
        now = asyncio.get_running_loop().time
        upstream = self._upstream
        started_at = now()
        async with timeout(upstream.connect_timeout_s), self._refresh_lock:
            if self._refreshed_at <= started_at - (INSTANCES_KEPT_S if self._known_instances else 0):
                await self._refresh_instances()
        # compat: Consul tries one instance only.
        candidates = random.sample(self._known_instances, min(len(self._known_instances), ATTEMPTS_MAX))
        reason = "no healthy instances found"
        while candidates:
            attempt_timeout_s = (started_at + upstream.connect_timeout_s - now()) / len(candidates)
            address, expected_identity = candidates.pop()
            try:
                async with timeout(attempt_timeout_s):
                    return accepted, await self._connect_tls(address, expected_identity)
            except (OSError, NetError) as error:
                reason = str(error) if isinstance(error, NetError) else f"{format_address(address)}: {describe(error)}"
                if candidates:
                    LOG.warning("trying another instance of %s: %s", upstream.name, reason)
        self._refreshed_at = -math.inf
        raise NetError(f"failed to dial {upstream.name}: {reason}")

    async def _refresh_instances(self) -> None:
        """Refresh the upstream's instances.

        If the servers do not respond within half of the connect timeout, keep the last known instances and leave the
        other half for dialing.
        """
        now = asyncio.get_running_loop().time
        upstream = self._upstream
        started_at = now()
        try:
            async with timeout(upstream.connect_timeout_s / 2 if self._known_instances else None):
                self._known_instances = await self._instances()
                self._refreshed_at = started_at
                self._is_outdated = False
        except (APIError, TimeoutError) as error:
            if isinstance(error, APIError) and not is_passing(error):
                self._known_instances = []
            if not self._known_instances:
                raise
            if not self._is_outdated:
                LOG.warning("using the last known instances of %s: %s", upstream.name, describe(error))
            self._refreshed_at = now()
            self._is_outdated = True

    async def _connect_tls(self, address: Address, expected_identity: Identity) -> TLSSession:
        sock = await dial(address)
        try:
            session = TLSSession(sock, self._context, expected_identity)
            await session.handshake()
        except BaseException:
            sock.close()
            raise
        return session

    async def _instances(self) -> list[tuple[Address, Identity]]:
        expected_identity = self._expected_identity
        is_query = self._upstream.is_query
        query = {"dc": expected_identity.datacenter, "stale": "", "connect" if is_query else "passing": "true"}
        reply = await self._caller.get(self._path, query)
        if reply.status == NOT_FOUND:
            raise APIError(f"GET {self._path}: not found", reply.status)
        rows = reply.json()
        try:
            if is_query:
                expected_identity = expected_identity._replace(datacenter=rows["Datacenter"], name=rows["Service"])
                rows = rows["Nodes"]
            return [
                ((instance.address, instance.port), expected_identity)
                for instance in parse_instances(rows)
                if instance.port
            ]
        except PARSE_ERRORS as error:
            raise ConsulError(f"GET {self._path}: unusable response: {error}") from None
