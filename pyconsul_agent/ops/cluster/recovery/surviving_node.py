"""Implements a takeover on surviving machines, which find a restored or recovered server and join or reject it.

`ops.cluster.recovery.rules` has the rules, and `restored_server` is the other side.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConsulError, NetError, Removed, StartAgain, format_os_error
from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient, ServerGreeting
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore, write_identity
from pyconsul_agent.ops.cluster.enrollment.machine.peers import accepts_server
from pyconsul_agent.ops.cluster.enrollment.machine.renewal import SERVERS_KEPT_MAX, member_generation
from pyconsul_agent.ops.cluster.enrollment.machine.server_prober import ServerProber, parse_address
from pyconsul_agent.ops.cluster.recovery import rules
from pyconsul_agent.ops.cluster.recovery.data_dir import NEXT_IDENTITY_FILE
from pyconsul_agent.ops.cluster.recovery.leader_record import LeaderRecord
from pyconsul_agent.ops.cluster.recovery.rules import Evidence, Verdict
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.serf.consul import parse_server
from pyconsul_agent.structs.enrollment import Grant, GrantReply, GrantRequest, Greeting, Trust, is_after_restore
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.telemetry.log_limits import ThrottledLog

SEARCH_INTERVAL_S = 5.0
"""The interval between searches. A newly seen server is contacted at the next tick."""
WAITING_REPORT_TTL_S = 45.0
"""How long this machine keeps reporting that it is waiting to join a restored server.

It is longer than a search among unreachable hosts.
"""
SEARCHES_PER_LOOKUP = 6
"""The number of searches per `retry_join` lookup. Lookups are less frequent because they may call a cloud API."""


class SurvivingNode:
    """Searches for a restored cluster and decides whether to join it.

    `fatal` stops the agent, or restarts it if passed `StartAgain`.
    """

    def __init__(
        self,
        options: Options,
        env: Env,
        log: Log,
        identity_store: IdentityStore,
        enrollment_client: EnrollmentClient,
        prober: ServerProber,
        lan: GossipPool,
        leader_record: LeaderRecord,
        *,
        lacks_log: Callable[[], bool],
        fatal: Callable[[ConsulError], None],
    ) -> None:
        self._options = options
        self._env = env
        self._log = log
        self._identity_store = identity_store
        self._enrollment_client = enrollment_client
        self._prober = prober
        self._lan = lan
        self._leader_record = leader_record
        self._lacks_log = lacks_log
        self._fatal = fatal
        self._throttled_log = ThrottledLog(env.clock.monotonic)
        self._awaited_server = ""
        self._awaited_until = 0.0

    @property
    def awaited_server(self) -> str:
        """The restored server that this machine would join if its own servers were known to be lost, or ""."""
        is_waiting = self._env.clock.monotonic() < self._awaited_until and not self._leader_record.has_leader
        return self._awaited_server if is_waiting else ""

    async def run(self) -> None:
        """Search for a restored cluster until cancelled. In a healthy cluster, there are no candidates to contact."""
        clock = self._env.clock.monotonic
        due_at = 0.0
        search_count = 0
        candidates: set[str] = set()
        while True:
            await next_tick()
            previous_candidates = candidates
            candidates = self._restore_candidates()
            is_recovering = self._identity_store.identity.is_recovering
            if clock() >= due_at or is_recovering or candidates - previous_candidates:
                with_seeds = not self._leader_record.has_leader and search_count % SEARCHES_PER_LOOKUP == 1
                await self._find_restored_cluster(candidates | self._missing_servers(), with_seeds)
                due_at = clock() + SEARCH_INTERVAL_S
                search_count += 1

    def _restore_candidates(self) -> set[str]:
        """Return the servers that may have been restored.

        These either connected with an unknown gossip key, or advertise a much later trust generation.
        """
        wrong_key_servers = {endpoint(host, self._options.ports.server) for host in self._lan.wrong_keys(0.0)}
        own_generation = self._identity_store.trust.generation
        return wrong_key_servers | {
            server
            for server, generation in self._live_generations().items()
            if is_after_restore(generation, own_generation)
        }

    def _live_generations(self) -> dict[str, int]:
        """Return the trust record generation of each other server that is alive in gossip."""
        generations = {}
        for member in self._lan.members():
            if member.status is MemberStatus.ALIVE and (info := parse_server(member)) is not None:
                generations[endpoint(info.address, info.port)] = member_generation(member)
        generations.pop(self._own_address(), None)
        return generations

    def _own_address(self) -> str:
        return endpoint(self._options.resolved.advertise, self._options.ports.server)

    def _missing_servers(self) -> set[str]:
        """Return the known servers that are not alive in gossip, if their absence could matter to this machine.

        On a server it matters even if there is a leader, because several removed servers that return together can elect
        one.
        """
        known_servers = set(self._identity_store.identity.servers) - {self._own_address()}
        live_generations = self._live_generations()
        if self._identity_store.identity.is_recovering:
            return known_servers
        is_missing_peers = self._options.server and len(live_generations) + 1 < len(self._identity_store.trust.servers)
        if is_missing_peers or not self._leader_record.has_leader:
            return known_servers - live_generations.keys()
        return set()

    def _trusted_cas(self) -> list[str]:
        """Return the CAs used to verify servers.

        During a recovery this includes the previous CAs, because the other survivors have also replaced them with their
        own.
        """
        trust = self._identity_store.trust
        if self._identity_store.identity.is_recovering:
            return certificates.ca_fingerprints(trust.succession)
        return [certificates.ca_fingerprint(authority) for authority in trust.authorities]

    async def _find_restored_cluster(self, servers: Collection[str], with_seeds: bool) -> None:
        if not servers and not with_seeds:
            return
        trust = self._identity_store.trust
        is_recovering = self._identity_store.identity.is_recovering
        # A recovered server that missed a rotation has no CA that this machine accepts, but its key is known.
        count = await self._prober.probe_servers(
            self._trusted_cas(), servers, pinned_fingerprints=trust.servers, with_seeds=with_seeds
        )
        for server, handshake in count.greetings.items():
            if self._identity_store.trust != trust or not accepts_server(trust, handshake.fingerprint):
                continue
            try:
                if is_recovering and handshake.greeting.takeover.recovery == trust.takeover.recovery:
                    await self._adopt_newer_trust(server, handshake)
                elif handshake.was_restored_after(trust):
                    await self._evaluate_offer(server, handshake)
                elif self._options.server and handshake.is_vouched and not is_recovering:
                    await self._stop_if_removed(server, handshake)
            except ConsulError as error:
                self._throttled_log.emit(self._log.warn, "cannot query a server", server=server, error=str(error))

    async def _adopt_newer_trust(self, server: str, server_greeting: ServerGreeting) -> None:
        """Adopt another survivor's trust record if it ranks higher.

        Each survivor has created its own CA, but Raft needs all of them to share one.
        """
        trust = self._identity_store.trust
        if _rank(server_greeting.greeting) <= _rank(trust):
            return
        reply = await self._send_request(
            server, server_greeting, replace(self._identity_store.request(), recovery=trust.takeover.recovery)
        )
        if reply.is_removed:
            self._fatal(Removed(reply.refusal))
        elif reply.grant is not None and _rank(reply.grant.trust) > _rank(self._identity_store.trust):
            self._identity_store.accept_grant(reply.grant)

    async def _stop_if_removed(self, server: str, server_greeting: ServerGreeting) -> None:
        if server_greeting.fingerprint != self._identity_store.fingerprint:
            reply = await self._send_request(server, server_greeting, self._identity_store.request())
            if reply.is_removed:
                self._fatal(Removed(reply.refusal))

    async def _evaluate_offer(self, server: str, offer: ServerGreeting) -> None:
        trust, evidence = self._identity_store.trust, await self._collect_evidence()
        if self._identity_store.trust != trust:
            return
        verdict = rules.decide_takeover(offer, evidence)
        self._awaited_server = ""
        if verdict is Verdict.WAIT:
            if offer.greeting.has_leader and not offer.greeting.takeover.confirmed:
                self._awaited_server = server
                self._awaited_until = self._env.clock.monotonic() + WAITING_REPORT_TTL_S
            message = (
                "not joining a restored cluster while the current cluster may have a quorum; if it does not, run "
                "`cluster recover` on the restored server"
            )
            self._throttled_log.emit(self._log.warn, message, server=server)
        elif verdict is Verdict.OBJECT:
            message = "not joining a restored cluster: the current cluster has had a leader since that restore"
            self._throttled_log.emit(self._log.warn, message, server=server)
            reply = await self._send_request(server, offer, replace(self._identity_store.request(), objects=True))
            if reply.is_removed and rules.is_removal_binding(offer, evidence):
                self._fatal(Removed(reply.refusal))
        else:
            reply = await self._send_request(server, offer, self._identity_store.request())
            if reply.is_removed:
                self._fatal(Removed(reply.refusal))
            elif reply.grant is None:
                raise ConsulError(reply.refusal)
            elif not self._leader_record.has_leader:
                await self._join_restored_cluster(server, reply.grant)

    async def _collect_evidence(self) -> Evidence:
        trust = self._identity_store.trust
        servers = {*self._identity_store.identity.servers, *self._live_generations()} - {self._own_address()}
        count = await self._prober.probe_servers(self._trusted_cas(), servers, pinned_fingerprints=trust.servers)
        running_servers = [
            handshake
            for handshake in count.greetings.values()
            if not handshake.was_restored_after(trust) and accepts_server(trust, handshake.fingerprint)
        ]
        return Evidence(
            now_ms=self._env.clock.wall_ns() // 10**6,
            spans=self._leader_record.spans,
            has_leader=self._leader_record.has_leader,
            is_server=self._options.server,
            servers=len(trust.servers),
            running=running_servers,
            gone=len(servers) - len(running_servers) - len(count.unreachable),
            unreachable=len(count.unreachable),
            lacks_log=self._lacks_log(),
        )

    async def _send_request(self, server: str, server_greeting: ServerGreeting, request: GrantRequest) -> GrantReply:
        """Send a request to the same server, in the same cluster, that sent this greeting."""
        return await self._enrollment_client.ask(
            *parse_address(server),
            request,
            authorities=[],
            pinned=[server_greeting.fingerprint],
            restored=server_greeting.greeting.restored,
            wrong_clock=partial(self._throttled_log.emit, self._log.error),
        )

    async def _join_restored_cluster(self, server: str, grant: Grant) -> None:
        """Switch to the restored cluster.

        A server restarts first: the new CA must never be used with its old Raft log.
        """
        store = self._identity_store
        servers = tuple(dict.fromkeys((server, *store.identity.servers)))[:SERVERS_KEPT_MAX]
        if not self._options.server:
            self._log.warn("joining the restored cluster", server=server)
            store.set_identity(replace(store.identity, servers=servers))
            store.accept_grant(grant)
            self._lan.forget_wrong_key(parse_address(server)[0])  # its connection attempts were not a misconfiguration
            with suppress(NetError):  # the restored server also contacts this machine through gossip
                await self._lan.contact(parse_address(server)[0])
            return
        identity = replace(store.identity, grant=grant, servers=servers, founding=False, is_recovering=False)
        try:
            write_identity(self._env.files, f"{self._options.data_dir}/{NEXT_IDENTITY_FILE}", identity)
        except OSError as error:
            self._log.error("cannot join the restored cluster, trying again", error=format_os_error(error))
        else:
            self._fatal(StartAgain("the cluster was restored or recovered, and this server is joining it"))


def _rank(trust: Trust | Greeting) -> tuple[int, str]:
    """Return the sort key for a survivor's trust record.

    The record that missed the fewest generations ranks highest.
    """
    return trust.restored, certificates.ca_fingerprints(trust.succession[-1:])[0]
