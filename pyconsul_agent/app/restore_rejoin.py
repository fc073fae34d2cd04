"""Regathers a cluster after a restore: the restored server calls the machines, and a surviving one joins it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from pyconsul_agent.app.earlier_cluster import greetings
from pyconsul_agent.app.restore import NEXT_FILE, Awaited
from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.config.enrolled import RESTORE_FILE
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.tasks import all_of
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConsulError, DecodeError, NetError, RPCError, StartAgain, reason_of
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.enrollment.exchange import Exchange
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore, write_identity
from pyconsul_agent.runtime.enrollment.renewal import Seeds, generation_of
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.server.enrollment.restoring import authorities_in
from pyconsul_agent.structs.enrollment import Grant
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse

CALL_S, CALL_S_MAX = 1.0, 60.0
CALLS_AT_ONCE = 32
LOOK_REUSED_S = 1.0
NAMED_AFTER_S = 120.0


class RestoreRejoin:
    """`fatal` ends the agent; with `StartAgain` it begins anew."""

    def __init__(
        self,
        identity_store: IdentityStore,
        exchange: Exchange,
        seeds: Seeds,
        lan: GossipPool,
        env: Env,
        log: Log,
        *,
        data_dir: str,
        fatal: Callable[[ConsulError], None],
    ) -> None:
        self._identity_store = identity_store
        self._exchange = exchange
        self._seeds = seeds
        self._lan = lan
        self._env = env
        self._log = log
        self._data_dir = data_dir
        self._fatal = fatal
        self._looking = asyncio.Lock()
        self._rival, self._reused_until = "", 0.0
        self._has_followers = False

    def take(self, grant: Grant) -> None:
        """Use a grant of another server. One of a restored cluster cannot be used beside this server's raft state."""
        own = self._identity_store
        if grant.trust.restored <= own.trust.restored:
            own.take(grant)
            return
        identity = replace(own.identity, grant=grant, founding=False)
        try:
            write_identity(self._env.files, f"{self._data_dir}/{NEXT_FILE}", identity)
        except OSError as error:
            self._log.error("cannot join the restored cluster, trying again", error=reason_of(error))
        else:
            self._fatal(StartAgain("the cluster was restored from a backup, and this server joins it"))

    async def admit(self) -> None:
        """Before a machine of the earlier cluster is given a grant. Raises RPCError while that one has a leader."""
        if rival := await self._earlier_leader():
            raise RPCError(f"this server was restored, but the earlier cluster still has a leader at {rival}")
        self._has_followers = True

    async def call(self) -> None:
        """The restored server's work: make itself known by gossip, until all have returned or the time is over."""
        env, path = self._env, f"{self._data_dir}/{RESTORE_FILE}"
        try:
            awaited = stored = decode(Awaited, parse(await env.blocking(lambda: env.files.read(path))))
        except FileNotFoundError:  # nobody is awaited any more
            return
        except (OSError, ValueError, DecodeError) as error:
            self._log.warn("cannot read which machines to call: give them -retry-join", file=path, error=str(error))
            return
        named_at, rounds = env.clock.monotonic() + NAMED_AFTER_S, 0
        while awaited.names and self._identity_store.now < awaited.until:
            if rival := await self._earlier_leader():
                self._contested(rival, has_followers=awaited.has_followers or self._has_followers)
            else:
                for at in range(0, len(awaited.hosts), CALLS_AT_ONCE):
                    await all_of([self._contact(host) for host in awaited.hosts[at : at + CALLS_AT_ONCE]])
            await sleep(backoff_s(rounds, CALL_S, CALL_S_MAX))
            awaited, rounds = self._still(awaited), rounds + 1
            if awaited != stored:
                with suppress(OSError):  # the next round tries again
                    await self._store(path, awaited)
                    stored = awaited
            if awaited.names and named_at < env.clock.monotonic():
                named_at = float("inf")
                self._log.warn(
                    "machines have not returned since the restore: give them -retry-join with this server's address; "
                    "if they are lost, or the CA was replaced after the backup, run `cluster remove` and enroll anew",
                    nodes=" ".join(awaited.names),
                )
        with suppress(OSError):
            await env.blocking(lambda: env.files.remove(path))

    async def _store(self, path: str, awaited: Awaited) -> None:
        await self._env.blocking(lambda: self._env.files.write_atomic(path, gojson.encode(awaited)))

    def _still(self, awaited: Awaited) -> Awaited:
        restored = self._identity_store.trust.restored
        back = {each.name.lower() for each in self._lan.members() if generation_of(each) >= restored}
        left = {name: host for name, host in zip(awaited.names, awaited.hosts, strict=False) if name not in back}
        has_followers = awaited.has_followers or self._has_followers or len(back) > 1
        return replace(awaited, names=tuple(left), hosts=tuple(left.values()), has_followers=has_followers)

    def _contested(self, rival: str, *, has_followers: bool) -> None:
        cause = f"the cluster that this server has restored still has a leader, at {rival}"
        if has_followers:
            cure = "stop its servers and start them one at a time, so that they join this one, or stop this one"
            self._log.error(f"{cause}, and some machines have left it: {cure}")
        else:
            self._fatal(ConsulError(f"{cause}: enroll this machine there, with an empty data directory"))

    async def _contact(self, host: str) -> None:
        with suppress(NetError):  # it is off, or has a later gossip key
            await self._lan.contact(host, is_news=True)

    async def _earlier_leader(self) -> str:
        """A server from before the restore that has a leader; empty if none is seen."""
        own, now = self._identity_store, self._env.clock.monotonic
        async with self._looking:
            if now() >= self._reused_until:
                trust = own.trust
                found = await greetings(
                    self._exchange, self._seeds, authorities_in(trust.succession), own.identity.servers
                )
                rivals = (
                    server
                    for server, each in found.items()
                    if each.has_leader and each.begins == trust.begins and each.restored < trust.restored
                )
                self._rival, self._reused_until = next(rivals, ""), now() + LOOK_REUSED_S
            return self._rival
