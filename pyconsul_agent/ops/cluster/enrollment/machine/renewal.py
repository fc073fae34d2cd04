"""Renews a running machine's credentials: requests them from servers, stores them, and announces their generation."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import lru_cache, partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Address, Env, Resolver
from pyconsul_agent.errors import ConsulError, Disconnected, NetError, NetTimeout, NoLeader, Removed, format_os_error
from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import WAIT_S, EnrollmentClient, Unfit
from pyconsul_agent.ops.cluster.enrollment.machine.final_stop import WasRetired
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.enrollment.machine.peers import accepts_server
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.gossip.address import parse_join_address
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.serf.consul import parse_server
from pyconsul_agent.structs.enrollment import (
    AUTHORITY_TAG,
    AUTHORITY_TAG_CHARACTERS,
    GENERATION_TAG,
    RESTORE_GENERATION_GAP,
    Grant,
    GrantReply,
    Trust,
    is_after_restore,
)
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.telemetry.log_limits import ThrottledLog

PAUSE_S, PAUSE_S_MAX = 1.0, 15.0
POLL_INTERVAL_S = 5.0
SERVERS_KEPT_MAX = 16
SUCCESSIONS_CACHED_MAX = 4


def member_generation(member: Member | None) -> int:
    """Return the trust record generation that a member reports as stored, or 0 if it reports none."""
    text = "" if member is None else member.tags.get(GENERATION_TAG, "")
    return int(text) if text.isdecimal() else 0


def generation_in(trust: Trust, member: Member | None) -> int:
    """Return the generation that a member reports, or 0 if it reports a CA that is not in this server's `trust`.

    Generations alone are ambiguous after this order of events: a backup is saved; a machine follows a restore or a
    recovery; the backup is restored. Both clusters have then skipped to similar generations and share a gossip key, so
    the machine looks alive and current here, although it trusts only the other cluster's CA.
    """
    authority = "" if member is None else member.tags.get(AUTHORITY_TAG, "")
    return 0 if authority and authority not in _authority_tags(trust.succession) else member_generation(member)


@lru_cache(maxsize=SUCCESSIONS_CACHED_MAX)
def _authority_tags(succession: tuple[str, ...]) -> frozenset[str]:
    return frozenset(digest[:AUTHORITY_TAG_CHARACTERS] for digest in certificates.ca_fingerprints(succession))


def _summarize_errors(failures: Mapping[str, ConsulError]) -> str:
    """Describe each distinct error once. Network errors come last, because they say least and findings are cut off."""
    servers: dict[str, list[str]] = {}
    for server in sorted(failures, key=lambda name: (isinstance(failures[name], NetError), name)):
        servers.setdefault(str(failures[server]), []).append(server)
    return "; ".join(f"{', '.join(names)}: {error}" for error, names in servers.items()) or "no server is known"


class Seeds:
    """The servers named in the configuration. `resolve_cloud_joins` resolves auto-join strings, or raises NetError."""

    def __init__(
        self,
        joins: Sequence[str],
        port: int,
        resolver: Resolver,
        resolve_cloud_joins: Callable[[Sequence[str]], Awaitable[Sequence[str]]],
    ) -> None:
        self._joins = joins
        self._port = port
        self._resolver = resolver
        self._resolve_cloud_joins = resolve_cloud_joins

    async def addresses(self, on_failure: Callable[[str, ConsulError], None]) -> AsyncGenerator[Address]:
        """Yield the servers' addresses with this machine's server port, since a join address has the gossip port."""
        try:
            join_addresses = await self._resolve_cloud_joins(self._joins)
        except NetError as error:
            on_failure("retry_join", error)
            return
        for text in dict.fromkeys(join_addresses):
            try:
                hosts = await self._resolver.resolve(parse_join_address(text, self._port).host)
            except NetError as error:
                on_failure(text, error)
                continue
            for host in hosts:
                yield host, self._port


class Renewal:
    """Renews the credentials.

    `on_grant` receives each grant, and `on_removed` the error if this machine was removed.
    """

    def __init__(
        self,
        identity_store: IdentityStore,
        enrollment_client: EnrollmentClient,
        seeds: Seeds,
        lan: GossipPool,
        env: Env,
        log: Log,
        on_grant: Callable[[Grant], None],
        on_removed: Callable[[ConsulError], None],
    ) -> None:
        self._identity_store = identity_store
        self._enrollment_client = enrollment_client
        self._seeds = seeds
        self._lan = lan
        self._random = env.random
        self._now = env.clock.monotonic
        self._log = log
        self._throttled_log = ThrottledLog(env.clock.monotonic)
        self._on_removed = on_removed
        self._on_grant = on_grant
        self._errors_by_server: dict[str, ConsulError] = {}
        """Each server's error in the latest round of requests."""
        self.error: str | None = None
        """Why a client's last attempt failed on every server, or None after a success."""

    async def follow(self) -> None:
        """Keep a client's credentials current until cancelled.

        This fetches new credentials whenever the cluster's trust record changes, and renews the certificate before it
        expires. The loop restarts when the client joins a restored cluster, because a request may still be blocked on
        a server that no longer exists.
        """
        while True:
            await run_until_first_done(self._follow_servers(), self._wait_for_takeover())
            self.error = None

    async def _wait_for_takeover(self) -> None:
        store = self._identity_store
        # A client's trust record has no `restored` field, so detect a restore by the jump in generations.
        old_generation = store.trust.generation
        await store.changed.until(lambda: is_after_restore(store.trust.generation, old_generation))

    async def _follow_servers(self) -> None:
        failures = 0
        is_fresh = False
        while True:
            # If the clock is ahead, every certificate looks due. Wait after each renewal, instead of renewing in a
            # loop.
            can_wait = is_fresh or self._identity_store.renewal_in_s > 0
            wait_s = min(
                WAIT_S, self._identity_store.renewal_in_s or self._identity_store.identity.grant.lifetime_s / 4
            )
            if failures:
                wait_s = min(wait_s, PAUSE_S)  # the error is reported until a response arrives
            reply = await (self._wait_for_grant(wait_s) if can_wait else self.ask())
            is_fresh = reply is not None and reply.grant is not None
            failures = failures + 1 if reply is None else 0
            self.error = _summarize_errors(self._errors_by_server) if failures else None
            # One round can fail in a rolling restart, because the request waits at each server until that one stops.
            if failures > 1:
                self._throttled_log.emit(self._log.warn, "cannot renew the enrollment", error=self.error)
            if failures:
                await sleep(backoff_s(failures - 1, PAUSE_S, PAUSE_S_MAX) * self._random.uniform(0.5, 1.0))

    async def _wait_for_grant(self, wait_s: float) -> GrantReply | None:
        """Wait for new credentials from a server, but start over if gossip reports a newer trust record first.

        The server that holds the request may have died or been removed. The others would then finish a rotation while
        this client kept waiting, and it would be cut off.
        """
        replies: list[GrantReply | None] = []
        servers = [member.name for member in self._lan.members() if parse_server(member)]

        async def asked() -> None:
            replies.append(await self.ask(wait_s))

        async def wait_until_behind() -> None:
            while True:
                newest_generation = max((member_generation(self._lan.member(name)) for name in servers), default=0)
                if newest_generation > self._identity_store.trust.generation:
                    break
                await next_tick()
            await sleep(PAUSE_S)  # the pending request usually brings that generation

        await run_until_first_done(asked(), wait_until_behind())
        return replies[0] if replies else await self.ask()

    async def ask(self, wait_s: float = 0.0) -> GrantReply | None:
        """Ask each server in turn, and return the first usable reply, or None.

        With `wait_s`, wait for a newer generation.

        Servers whose clock disagrees are asked last, because a slow clock signs certificates that have already expired.
        """
        clock_errors: list[str] = []

        def record_clock_error(cause: str) -> None:
            clock_errors.append(cause)
            raise Unfit(cause)

        reply = await self._request_grant(wait_s, record_clock_error)
        if reply is None and clock_errors:
            return await self._request_grant(wait_s, partial(self._throttled_log.emit, self._log.error))
        return reply

    async def poll_all_servers(self) -> None:
        """Ask each server until one has a newer trust record.

        The first to respond may itself be outdated or removed.
        """
        await self._request_grant(0.0, partial(self._throttled_log.emit, self._log.error), only_newer=True)

    async def _request_grant(
        self, wait_s: float, on_clock_skew: Callable[[str], object], *, only_newer: bool = False
    ) -> GrantReply | None:
        identity_store = self._identity_store
        self._errors_by_server = {}
        async with aclosing(self._server_addresses()) as addresses:
            async for host, port in addresses:
                trust = identity_store.trust
                record_failure = partial(self._record_failure, endpoint(host, port))
                request = replace(identity_store.request(), wait_ms=int(wait_s * 1000))
                try:
                    reply = await self._enrollment_client.ask(
                        host,
                        port,
                        request,
                        authorities=[certificates.ca_fingerprint(authority) for authority in trust.authorities],
                        wrong_clock=on_clock_skew,
                        accepts=partial(accepts_server, trust),
                    )
                except ConsulError as error:
                    record_failure(error)
                    continue
                if reply.is_removed:
                    self._on_removed(Removed(reply.refusal))
                    return None
                if reply.is_retired:
                    self._on_removed(WasRetired(reply.refusal))
                    return None
                if reply.refusal:
                    record_failure(ConsulError(reply.refusal))
                    continue
                if reply.grant is not None:
                    if only_newer and reply.grant.trust.generation <= trust.generation:
                        continue
                    self._on_grant(reply.grant)
                return reply
        return None

    async def persist_changes(self) -> None:
        """Store each change and the servers' addresses, and announce the stored generation, until cancelled."""
        identity_store = self._identity_store
        while True:
            if live_servers := tuple(sorted(endpoint(*server) for server in self._live_servers())):
                stored_servers = (server for server in identity_store.identity.servers if server not in live_servers)
                identity_store.set_identity(
                    replace(identity_store.identity, servers=(*live_servers, *stored_servers)[:SERVERS_KEPT_MAX])
                )
            try:
                await identity_store.store()
            except OSError as error:
                self._throttled_log.emit(
                    self._log.error, "cannot store the enrollment, trying again", error=format_os_error(error)
                )
                await sleep(POLL_INTERVAL_S)
                continue
            # Announce only what is on disk. The leader advances a rotation once all machines report the generation. If
            # this machine announced first and then crashed, it would restart with keys that the cluster has since
            # dropped.
            await self._publish_tags(identity_store.stored.grant.trust)
            await identity_store.changed.until(
                lambda: identity_store.identity is not identity_store.stored, self._now() + POLL_INTERVAL_S
            )

    async def _publish_tags(self, trust: Trust) -> None:
        tags = self._lan.local_member().tags
        new_tags = {GENERATION_TAG: str(trust.generation)}
        if trust.generation >= RESTORE_GENERATION_GAP:
            new_tags[AUTHORITY_TAG] = certificates.ca_fingerprint(trust.authorities[0])[:AUTHORITY_TAG_CHARACTERS]
        if not new_tags.items() <= tags.items():
            try:
                await self._lan.set_tags({**tags, **new_tags})
            except NetTimeout as error:  # the tag is set, and gossip keeps spreading it
                self._log.debug("the generation tag has not been gossiped yet", error=str(error))

    def _live_servers(self) -> list[Address]:
        server_infos = (parse_server(member) for member in self._lan.members() if member.status is MemberStatus.ALIVE)
        own_name = self._identity_store.identity.name
        return [(info.address, info.port) for info in server_infos if info is not None and info.name != own_name]

    async def _server_addresses(self) -> AsyncGenerator[Address]:
        """Yield live servers, then those seen earlier, and last the configured ones, which may need a cloud lookup."""
        live_servers = self._live_servers()
        self._random.shuffle(live_servers)
        stored_servers = (parse_join_address(text, 0) for text in self._identity_store.identity.servers)
        known_addresses = dict.fromkeys([*live_servers, *((server.host, server.port) for server in stored_servers)])
        for address in known_addresses:
            yield address
        async with aclosing(self._seeds.addresses(self._record_failure)) as seed_addresses:
            async for address in seed_addresses:
                if address not in known_addresses:
                    yield address

    def _record_failure(self, server: str, error: ConsulError) -> None:
        """Record a server's error. An unavailable server may be restarting, so that alone is no warning."""
        self._errors_by_server[server] = error
        message = "cannot renew the enrollment with a server"
        if isinstance(error, NetError | Disconnected | NoLeader):
            self._log.debug(message, server=server, error=str(error))
        else:
            self._throttled_log.emit(self._log.warn, message, server=server, error=str(error))
