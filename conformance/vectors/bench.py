"""The HTTP handlers, the endpoints and a store in one process, and a recorded Raft log to apply to them."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from conformance.vectors.check_fsm import log as recorded_log
from pyconsul_agent.acl.resolved import UnrestrictedResolver
from pyconsul_agent.aio.defect_record import DefectRecord
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.interfaces.http import catalog, config, connect, coordinate, health, intention, kv, operator, query
from pyconsul_agent.interfaces.http import session as sessions
from pyconsul_agent.interfaces.http import txn as transactions
from pyconsul_agent.interfaces.http.acl_off import ACLsOff
from pyconsul_agent.interfaces.http.connect_ca import CAEndpoints
from pyconsul_agent.interfaces.http.params import Defaults
from pyconsul_agent.interfaces.http.server.message import Request
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Rules, Target
from pyconsul_agent.interfaces.http.server.routes import RouteTable
from pyconsul_agent.server.ca.duty import CADuty
from pyconsul_agent.server.endpoints import catalog as rpc_catalog
from pyconsul_agent.server.endpoints import config_entry as rpc_config
from pyconsul_agent.server.endpoints import connect as rpc_connect
from pyconsul_agent.server.endpoints import health as rpc_health
from pyconsul_agent.server.endpoints import intention as rpc_intention
from pyconsul_agent.server.endpoints.coordinate import Coordinates
from pyconsul_agent.server.endpoints.federation import FederationStates
from pyconsul_agent.server.endpoints.kvs import KeyValues
from pyconsul_agent.server.endpoints.operator import AutopilotOperator
from pyconsul_agent.server.endpoints.prepared_query import PreparedQueries
from pyconsul_agent.server.endpoints.session import Sessions
from pyconsul_agent.server.endpoints.shared import DistanceSorter
from pyconsul_agent.server.endpoints.txn import Txn
from pyconsul_agent.server.leader.session_ttl import SessionTimers
from pyconsul_agent.server.protocols import unguarded_handler
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait
from pyconsul_agent.state.store import Store


class Silent:
    """A logger that discards everything except errors, which fail the comparison."""

    def __init__(self) -> None:
        self.defects = DefectRecord(lambda: 0)

    def event(self, name: str, /, **fields: object) -> None:
        """Discard the event."""

    trace = debug = info = warn = event

    def error(self, message: str, /, **pairs: object) -> None:
        """Fail the comparison because of an internal error."""
        raise AssertionError(f"{message}: {pairs}")

    def named(self, name: str) -> Silent:
        """Return this same logger."""
        return self


class LeaderStub:
    """A leadership stub that is always the leader."""

    is_leader = True
    leader_address = "127.0.0.1:8300"
    last_contact_s = 0.0
    lease_valid = True

    async def verify(self) -> None:
        """Confirm leadership unconditionally."""


class Proposals:
    """Records proposed writes instead of replicating them. `commit` provides their results."""

    is_leader = True

    def __init__(self) -> None:
        self.made: list[bytes] = []
        self.commit: Callable[[], Any] = lambda: None

    async def apply(self, kind: int, body: bytes) -> Any:
        """Record a proposal and return the result from the recording."""
        self.made.append(bytes([kind]) + body)
        return self.commit()

    async def barrier(self) -> None:
        """Return immediately, since no writes are pending."""


class Bench:
    """The stack from the HTTP handlers down to the store, in one process."""

    def __init__(
        self, datacenter: str, *, connect_enabled: bool, node: str = "s1", session_ttl_min_s: float = 10.0
    ) -> None:
        self.store = Store()
        self.machine = StateMachine(self.store, lambda: 0.0)
        self.proposals = Proposals()
        self.ids = itertools.count()
        self.next_id = ""
        self._session_ttl_min_s = session_ttl_min_s
        self._endpoints = {
            endpoint.method.name: endpoint
            for family in self._families(datacenter, connect_enabled)
            for endpoint in family.endpoints()
        }
        defaults = Defaults(datacenter=datacenter, node_name=node)
        caller: Any = self
        no_cache: Any = None
        families: tuple[Any, ...] = (
            kv.KV(caller, defaults, value_bytes_max=512 * 1024),
            sessions.Sessions(caller, defaults),
            catalog.Catalog(caller, defaults, no_cache),
            health.Health(caller, defaults, no_cache),
            transactions.Transactions(caller, defaults, value_bytes_max=512 * 1024, body_bytes_max=512 * 1024),
            coordinate.Coordinates(caller, defaults, enabled=True),
            operator.Operator(caller, defaults),
            query.PreparedQueries(caller, defaults, no_cache),
            config.ConfigEntries(caller, defaults),
            CAEndpoints(caller, defaults, no_cache, no_cache),
            connect.Connect(caller, defaults),
            intention.Intentions(caller, defaults),
            ACLsOff(),
        )
        table = RouteTable([route for family in families for route in family.routes()])
        log: Any = Silent()
        self._pipeline = Pipeline(table, Rules(), log)

    def _families(self, datacenter: str, connect_enabled: bool) -> tuple[Any, ...]:
        leadership: Any = LeaderStub()
        log: Any = Silent()
        store, proposer, ttl = self.store, self.proposals, self._session_ttl_min_s
        blocking = BlockingQueries(
            store, Consistency(leadership, lambda: True, LeaderWait(random.Random(1))), random.Random(1)
        )
        sorter = DistanceSorter(store, datacenter)
        remote: Any = None
        # The recorded CA is only read.
        core: Any = SimpleNamespace(store=store, raft=leadership, log=log, config=SimpleNamespace(is_primary=True))
        ca = CADuty(core, blocking, remote) if connect_enabled else None
        self.coordinates = Coordinates(store, proposer, blocking, list, log)
        return (
            rpc_catalog.Catalog(store, proposer, blocking, sorter, lambda: [datacenter]),
            rpc_health.Health(store, blocking, sorter),
            KeyValues(store, proposer, blocking, lambda: 0.0, ready=lambda: True),
            Sessions(store, proposer, blocking, SessionTimers(), now=lambda: 0.0, new_uuid=self.uuid, ttl_min_s=ttl),
            Txn(store, proposer, blocking, lambda: 0.0, ready=lambda: True),
            self.coordinates,
            AutopilotOperator(store, proposer, blocking, dict),
            PreparedQueries(
                store, proposer, blocking, sorter, datacenter=datacenter, random=random.Random(1), new_uuid=self.uuid,
                other_datacenters=list, remote=remote, tokens=UnrestrictedResolver(), log=log,
            ),
            rpc_config.ConfigEntries(
                store, proposer, blocking, verify_leadership=leadership.verify, connect_enabled=connect_enabled
            ),
            rpc_connect.DiscoveryChains(store, blocking, datacenter=datacenter, ca=lambda: ca),
            rpc_connect.ConnectCA(store, blocking, ca=lambda: ca),
            FederationStates(store, proposer, blocking),
            rpc_intention.Intentions(
                store, proposer, blocking,
                new_uuid=self.uuid, wall_ns=lambda: 0, connect_enabled=connect_enabled, default_allow=True,
            ),
        )  # fmt: skip

    def uuid(self) -> str:
        """Return the ID from the recording, or else a new unique ID."""
        return self.next_id or f"00000000-0000-0000-0000-{next(self.ids):012d}"

    async def call(self, method: Any, request: Any) -> Any:
        """Handle an RPC from the HTTP layer."""
        return await unguarded_handler(self._endpoints[method.name])(request)

    def body_limit(self, path: str) -> tuple[int, str]:
        """Return the body size limit for a path in bytes, and the setting that controls it."""
        target = self._pipeline.locate(path, "PUT")
        assert isinstance(target, Target) and target.route is not None and target.route.body_bytes_max is not None
        return target.route.body_bytes_max, target.route.body_setting

    def ask(self, method: str, path: str, body: bytes = b"", token: str = "") -> tuple[int, dict[str, str], bytes]:
        """Make an HTTP call and return its status, headers and body."""
        target = self._pipeline.locate(path, method)
        assert isinstance(target, Target), path
        headers = {"x-consul-token": token} if token else {}
        assert target.query is not None
        request = Request(method, target.path, target.query, headers, body, "127.0.0.1", len(body))
        response = asyncio.run(self._pipeline.answer(target, request))
        return response.status, response.headers, response.body


class RecordedLog:
    """The recorded log, applied up to the current call."""

    def __init__(self, folder: Path) -> None:
        self.bench = Bench("dc1", connect_enabled=True, node="s3", session_ttl_min_s=1.0)
        self._entries = {entry.index: entry for entry, _ in recorded_log(folder)}
        self._applied = 0

    def up_to(self, index: int) -> Any:
        """Apply the remaining entries up to `index`, and return the last result."""
        result = None
        while self._applied < index:
            self._applied += 1
            if self._applied in self._entries:
                result = self.bench.machine.apply(self._entries[self._applied])
        return result

    def data(self, after: int, up_to: int) -> bytes:
        """Return the command in a range of entries, reassembling it if it was chunked."""
        return b"".join(self._entries[index].data or b"" for index in range(after + 1, up_to + 1))
