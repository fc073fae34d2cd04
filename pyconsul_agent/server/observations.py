"""A server's own inputs to the diagnostic findings: the other servers, its journal, and the state."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from pyconsul_agent.env.pacing import paced
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.leader.server_health import ServerState
from pyconsul_agent.server.protocols import ServerEnrollment
from pyconsul_agent.state.external_checks import UNATTENDED, Runners, external_checks
from pyconsul_agent.state.store import Store, check_key
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.observations import JudgedServer, Lifetime, ServerObservations
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.wire.external_checks import NOT_RUN, PROBLEMS, is_external

CA_WARNED_S = 28 * 86_400.0
CA_WARNED_SHARE = 0.25
"""Of a short life; an intermediate is renewed when half of it is over."""
SCAN_INTERVAL_S = 10.0
"""Between two looks at what grows with the state."""


class ServerObserver:
    """`server_states` is autopilot's last judgment."""

    def __init__(
        self,
        core: Core,
        server_states: Callable[[], Mapping[str, ServerState]],
        divergence: Callable[[], tuple[str, ...]],
        enrolling: ServerEnrollment | None = None,
    ) -> None:
        self._enrolling = enrolling
        self._core = core
        self._server_states = server_states
        self._divergence = divergence
        self._scan_due = 0.0
        self._scanned_index = -1
        self._unattended: Mapping[str, str] = {}
        self._diverging: tuple[str, ...] = ()
        self._lifetimes: tuple[Lifetime, ...] = ()

    async def observe(self) -> ServerObservations:
        """As of now; what the state tells, as of the last scan."""
        core = self._core
        await self._scan()
        leads = core.raft.is_leader
        return ServerObservations(
            leads=leads,
            judged=tuple(
                JudgedServer(each.name or each.address, each.has_vote, each.silence, each.lag)
                for each in (self._server_states().values() if leads else ())
            ),
            expected_servers=core.config.expect,
            divergence=self._diverging,
            journal_fails=bool(core.history.trouble),
            lacks_connect_ca=leads and core.config.connect_enabled and not len(core.store.tables.ca_roots),
            lifetimes=self._lifetimes,
            unattended=self._unattended,
        )

    async def _scan(self) -> None:
        core = self._core
        now, index = core.env.clock.monotonic(), core.raft.applied_index
        if now < self._scan_due or not core.raft.settled:
            return
        self._scan_due = now + SCAN_INTERVAL_S
        self._diverging = self._divergence()
        if index != self._scanned_index:
            issued = self._enrolling.lifetimes() if self._enrolling else ()
            self._lifetimes = (*_connect_lifetimes(core.store), *issued)
            self._unattended = await paced(unattended(core.store))
            self._scanned_index = index


def _connect_lifetimes(store: Store) -> Iterator[Lifetime]:
    """Of the active root, and of the intermediate that signs for it."""
    root = next((root for root in store.tables.ca_roots.scan() if root.active), None)
    if root is None or root.not_after.is_zero:
        return
    spans: dict[str, tuple[float, float]] = {"root": (root.not_before.unix_seconds, root.not_after.unix_seconds)}
    if root.intermediate_certs:
        from pyconsul_agent.server.ca.certificates import intermediate_validity, key_id

        # A root that signs by itself has only its cross-signed copies there, which are meant to end.
        if key_id(root.root_cert) != root.signing_key_id and any(span := intermediate_validity(root)):
            spans["intermediate"] = span
    for name, (begins, ends) in spans.items():
        warned_s = min(CA_WARNED_S, CA_WARNED_SHARE * (ends - begins))
        yield Lifetime("connect-ca", f"The {name} certificate of Connect's CA", begins, ends, warned_s)


def unattended(store: Store) -> Steps[dict[str, str]]:
    """The nodes without an agent whose checks nobody runs, and why.

    A runner takes some time to report a new check, so its silence counts only once the leader has failed the check.
    """
    tables = store.tables
    has_esm = tables.services.first("name", b"consul-esm") is not None
    found: dict[str, str] = {}
    for row in (yield from external_checks(store, Runners(store))):
        node, check = tables.nodes.get(fold(row.node)), tables.checks.get(check_key(row.node, row.check_id))
        if row.state != UNATTENDED or node is None or check is None or (has_esm and is_external(node)):
            continue
        if not row.agent or row.reason in PROBLEMS.values() or check.output.startswith(NOT_RUN):
            found.setdefault(row.node, row.reason)
    return found
