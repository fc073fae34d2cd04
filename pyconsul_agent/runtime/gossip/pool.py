"""One gossip pool: Swim and Serf on a UDP and a TCP socket from `env`, their task group, and the API for callers.

It makes no protocol decisions; the driver moves bytes and effects between the sockets and the cores. After `stop`, none
of the pool's tasks, timers or sockets remain.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine, Iterator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import batched
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Env, Listener
from pyconsul_agent.errors import ConsulError, IDTaken, NetError, NetTimeout
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.gossip.address import JoinTarget, errors_text, parse_join_address
from pyconsul_agent.runtime.gossip.cipher import GossipEncryption
from pyconsul_agent.runtime.gossip.driver import GossipDriver
from pyconsul_agent.runtime.gossip.events import PoolEvent, Subscription
from pyconsul_agent.runtime.gossip.futures import PoolFutures
from pyconsul_agent.runtime.gossip.options import GossipOptions
from pyconsul_agent.runtime.gossip.rejoin import rejoin
from pyconsul_agent.runtime.gossip.reports import Reports
from pyconsul_agent.runtime.gossip.snapshot_file import SnapshotFile
from pyconsul_agent.serf import keys
from pyconsul_agent.serf.core import Serf
from pyconsul_agent.serf.effects import QueryReceived, Reconnect
from pyconsul_agent.serf.keys import KeyOutcome
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.member import Member, MemberEvent, MemberEventKind, MemberStatus
from pyconsul_agent.swim.core import Swim
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.telemetry.instruments import Instruments
from pyconsul_agent.telemetry.net_meters import GossipMeter
from pyconsul_agent.wire.gossip import Address
from pyconsul_agent.wire.gossip_crypto import OVERHEAD_BY_VERSION
from pyconsul_agent.wire.serf import KeyRequest, encode

JOIN_PARALLEL_MAX = 16
JOIN_GRACE_S = 10.0
LOOKUP_TIMEOUTS_S = (1.0, 9.0)
"""The two waits for name lookups. Addresses resolved during the first are joined before the second begins."""

__all__ = ["GossipOptions", "GossipPool", "PoolEvent", "Subscription"]


class GossipPool:
    """A running member of a pool."""

    def __init__(self, env: Env, log: Log, options: GossipOptions, meter: GossipMeter | None = None) -> None:
        self._env = env
        self._meter = meter = meter or Instruments().gossip
        self._log = log
        self._options = options
        self._stopping = asyncio.Event()
        self._encryption = GossipEncryption(
            options.keyring,
            env.token_bytes,
            verify_incoming=options.verify_incoming,
            verify_outgoing=options.verify_outgoing,
        )
        self._snapshot_file = SnapshotFile(
            env.files, env.blocking, log, options.snapshot_path, measure_write=meter.record_snapshot_write
        )
        self._futures = PoolFutures()
        self.has_started = False
        """Whether the pool has started, so that its members can be read."""
        self.reports = Reports(options.name, env.clock, log, member=self.member, send=self._send_report)
        self._driver: GossipDriver = GossipDriver(
            env,
            log,
            options,
            encryption=self._encryption,
            snapshot_file=self._snapshot_file,
            futures=self._futures,
            meter=meter,
            spawn=self._spawn,
            reconnect=lambda order: self._spawn(self._reconnect(order)),
            quit=self._stopping.set,
            on_report=self.reports.receive,
        )
        self._tasks = TaskOwner(log)
        self._finishing_tasks = TaskOwner(log)
        """The tasks that are not cancelled, but return when the pool stops."""
        self._is_running = False
        self._listener: Listener | None = None
        self._has_left = False
        self._has_joined = False

    # --- life -----------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Bind the sockets, become a member, and start rejoining the members in the snapshot.

        Raises NetError (ports), ValueError (tags too long) or OSError (snapshot file).
        """
        options = self._options
        snapshot = await self._snapshot_file.load(rejoin_after_leave=options.serf.rejoin_after_leave)
        self._driver.serf = Serf(
            options.serf,
            name=options.name,
            tags=options.tags,
            rng=self._env.random,
            veto=options.veto,
            snapshot=snapshot,
            snapshot_bytes=self._snapshot_file.bytes_at_start,
        )
        self._driver.serf.set_keyring(options.keyring)
        await self._bind()
        overhead = OVERHEAD_BY_VERSION[1] if self._encryption.is_on else 0
        self._driver.swim = Swim(
            replace(options.swim, packet_overhead=overhead),
            name=options.name,
            advertise=options.advertise or self.local_address,
            delegate=self._driver.serf,
            rng=self._env.random,
        )
        self._is_running = True
        name = f"gossip {options.serf.pool} {options.name}"
        self._finishing_tasks.keep_running(self._halt_when_stopping, "gossip", name=name)
        self._finishing_tasks.keep_running(self._snapshot_file.run, "gossip snapshot")
        await sleep(0)  # embedded agents that started earlier join first, which keeps their election repeatable
        now = self._now()
        self._driver.serf.start(now)
        self.has_started = True
        self._driver.swim.start(now)
        self._driver.perform(now)
        if snapshot is not None:
            self._tasks.keep_running(partial(self._rejoin, snapshot.alive), "gossip rejoin")

    async def _bind(self) -> None:
        """Bind TCP and UDP to the same port number."""
        host, port = self._options.bind_host, self._options.bind_port
        self._listener = await self._env.net.listen(self._driver.streams.protocol, host, port)
        try:
            self._driver.datagrams = await self._env.net.datagrams(self._driver.packet, host, self._listener.local[1])
        except NetError:
            await self._listener.close()
            raise

    async def _halt_when_stopping(self) -> None:
        await self._stopping.wait()
        self._snapshot_file.finish()
        await self._tasks.close()
        self._driver.halt()

    async def stop(self) -> None:
        """Stop without leaving (call `leave` first for that). Safe to call twice."""
        if not self._is_running:
            return
        if not self._has_left:
            self._log.warn("Shutdown without a Leave")
        self._driver.serf.flush_snapshot()
        self._driver.perform(self._now())
        self._stopping.set()
        self._driver.halt()
        if self._listener is not None:
            await self._listener.close()
        self._is_running = False
        await self._finishing_tasks.finish()
        self._driver.streams.close()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if not self._is_running or self._stopping.is_set():
            coroutine.close()
            return
        self._tasks.start(coroutine, "gossip stream")

    def _now(self) -> float:
        return self._env.clock.monotonic()

    # --- membership -----------------------------------------------------------------------------------------------

    async def join(self, addresses: Sequence[str]) -> int:
        """Push/pull with every address (`[name/]host[:port]`; a host may have several), and return how many responded.

        If none did, raises NetError with all the reasons in Consul's wording, or IDTaken if another live node has this
        node's ID. A node with that ID that does not respond is this node under its former name.
        """
        errors: list[str] = []
        count = 0
        lookups = {
            asyncio.get_running_loop().create_task(self._resolve_address(address)): address for address in addresses
        }
        self._driver.serf.begin_join()
        try:
            for timeout_s in LOOKUP_TIMEOUTS_S:
                if lookups:
                    await asyncio.wait(lookups, timeout=timeout_s)
                targets: list[tuple[str, Address]] = []
                for task in [task for task in lookups if task.done()]:
                    address = lookups.pop(task)
                    try:
                        targets += task.result()
                    except NetError as error:
                        errors.append(f"Failed to resolve {address}: {error}")
                count += await self._join(targets, errors)
            errors += [f"Failed to resolve {address}: i/o timeout" for address in lookups.values()]
        finally:
            for task in lookups:
                task.cancel()
            now = self._now()
            self._driver.serf.finish_join(count, now)
            self._driver.perform(now)
        if not count and errors:
            duplicate = self._driver.serf.duplicate_member
            is_duplicate_alive = duplicate is not None and await self._driver.name_responds_at(*duplicate)
            raise (IDTaken if is_duplicate_alive else NetError)(errors_text(errors))
        owner = self._driver.serf.name_taken_by
        if owner is not None and not await self._driver.name_responds_at(self._options.name, owner):
            self._driver.serf.mark_name_free()
        self._has_joined |= count > 0
        return count

    @property
    def is_joined(self) -> bool:
        """Whether a join has succeeded since the start, and no leave has begun."""
        return self._has_joined and not self._has_left

    async def _resolve_address(self, address: str) -> list[tuple[str, Address]]:
        return await self._resolve_target(parse_join_address(address, self.local_address[1]))

    async def _resolve_target(self, target: JoinTarget) -> list[tuple[str, Address]]:
        return [(target.name, (ip, target.port)) for ip in await self._env.resolver.resolve(target.host)]

    async def _join(self, targets: Sequence[tuple[str, Address]], errors: list[str]) -> int:
        """Join the targets and return how many responded. The reasons for failures are appended to `errors`."""
        count = 0
        for batch in batched(targets, JOIN_PARALLEL_MAX, strict=False):
            for (_, address), reason in zip(batch, await self._push_pull(batch), strict=True):
                if reason is None:
                    count += 1
                else:
                    errors.append(f"Failed to join {endpoint(*address)}: {reason}")
        return count

    async def _push_pull(self, targets: Sequence[tuple[str, Address]]) -> list[str | None]:
        """Run a joining push/pull with each target. Return None or the error for each, in order."""
        now = self._now()
        futures = []
        for number in self._driver.swim.join(targets, now):
            future = self._futures.joins[number] = asyncio.get_running_loop().create_future()
            futures.append(future)
        self._driver.perform(now)
        timeout_s = self._options.swim.stream_timeout_s + JOIN_GRACE_S
        _, late_futures = await asyncio.wait(futures, timeout=timeout_s)
        for future in late_futures:
            future.cancel()
        return ["i/o timeout" if future in late_futures else future.result() for future in futures]

    async def _rejoin(self, alive_members: Mapping[str, str]) -> None:
        """Rejoin the pool through the members in the snapshot."""
        serf_config = self._options.serf
        await rejoin(
            alive_members,
            lambda name, address: self.contact(address, name),
            lambda: len(self._driver.serf.members()) > 1,
            self._env.random,
            self._log,
            pool=serf_config.pool,
            own_name=self._options.name,
            interval_s=serf_config.reconnect_interval_s,
        )

    async def contact(self, address: str, name: str = "", *, is_news: bool = False) -> bool:
        """Exchange members with the agent at an address, and return whether it responded. Raises NetError.

        This node's own address is skipped, since it may once have been the other agent's. With `is_news`, the addresses
        of all live members are skipped too.
        """
        local_member = self.local_member()
        known_endpoints = {(local_member.address, local_member.port)}
        if is_news:
            known_endpoints |= {
                (member.address, member.port) for member in self.members() if member.status is MemberStatus.ALIVE
            }
        targets = await self._resolve_target(parse_join_address(address, self.local_address[1]))
        new_targets = [(name, target) for _, target in targets if target not in known_endpoints]
        return bool(new_targets) and None in await self._push_pull(new_targets)

    async def _reconnect(self, order: Reconnect) -> None:
        address = endpoint(*order.to)
        self._log.info("attempting reconnect", node=order.name, address=address)
        (error,) = await self._push_pull([(order.name, order.to)])
        if error is not None:
            self._log.debug("reconnect failed", node=order.name, address=address, error=error)

    async def leave(self) -> None:
        """Leave gracefully: broadcast the intent, then memberlist's leave, then wait. The pool keeps responding."""
        if await self.begin_leave():
            await self.finish_leave()

    async def begin_leave(self) -> bool:
        """Broadcast the leave as often as the protocol requires. Return False if that was already done."""
        if self._has_left:
            return False
        self._has_left = True
        serf_config = self._options.serf
        if await self._wait_intent_sent(self._driver.serf.begin_leave(self._now())):
            self._log.warn("timeout while waiting for graceful leave")
        ticket = self._driver.swim.leave(self._now(), serf_config.broadcast_timeout_s)
        if await self._wait_for_broadcast(self._futures.broadcasts, ticket):
            self._log.warn("timeout waiting for leave broadcast")
        return True

    async def finish_leave(self) -> None:
        """Wait for the leave to propagate to all members. Call this after `begin_leave`."""
        await sleep(self._options.serf.leave_propagate_delay_s)
        self._driver.serf.finish_leave()
        self._driver.perform(self._now())

    async def force_leave(self, name: str, *, prune: bool = False) -> None:
        """Mark a failed member as left, or with `prune` erase it. Raises NetTimeout if the broadcast times out."""
        if await self._wait_intent_sent(self._driver.serf.force_leave(name, self._now(), prune=prune)):
            raise NetTimeout("timed out broadcasting node removal")

    async def set_tags(self, tags: Mapping[str, str]) -> None:
        """Announce new tags. Raises ValueError when they are too long, NetTimeout when they could not be spread."""
        self._driver.serf.set_tags(tags)
        ticket = self._driver.swim.update_meta(self._now(), self._options.serf.broadcast_timeout_s)
        if await self._wait_for_broadcast(self._futures.broadcasts, ticket):
            raise NetTimeout("timeout waiting for update broadcast")

    def user_event(self, name: str, payload: bytes, *, coalesce: bool = False) -> None:
        """Broadcast a user event. Raises ValueError when it is too long."""
        self._driver.serf.user_event(name, payload, coalesce=coalesce)
        self._driver.perform(self._now())

    def respond(self, query: QueryReceived, payload: bytes) -> bool:
        """Respond to a query. Return False if it has expired. Raises ValueError if the payload is too long."""
        now = self._now()
        was_answered = self._driver.serf.respond(query.ltime, query.id, payload, now)
        self._driver.perform(now)
        return was_answered

    def _send_report(self, address: Address, data: bytes) -> None:
        self._driver.swim.send_user_message(address, data)
        self._driver.perform(self._now())

    def set_keyring(self, keyring: Keyring) -> None:
        """Replace the keys. Encryption cannot be enabled on a running pool that has none."""
        if not self._encryption.is_on:
            raise ConsulError("encryption is not enabled")
        self._encryption.set_keyring(keyring)
        self._driver.serf.set_keyring(keyring)

    async def key_operation(self, operation: str, key: bytes = b"", *, relay_factor: int = 0) -> KeyOutcome:
        """Run `install-key`, `use-key`, `remove-key` or `list-keys` on every member.

        Returns when all have responded or the query times out. The outcome includes the members' errors. Raises
        ValueError if the query cannot be sent.
        """
        assert keys.KEY_QUERY_PREFIX + operation in keys.KEY_QUERIES, operation
        outcome = KeyOutcome(self._driver.swim.alive_count())
        payload = encode(KeyRequest(key=key))
        async with aclosing(
            self.ask(keys.KEY_QUERY_PREFIX + operation, payload, relay_factor=relay_factor)
        ) as responses:
            async for node, response in responses:
                outcome.count(node, response)
                if outcome.is_complete:
                    break
        return outcome

    async def ask(self, name: str, payload: bytes, *, relay_factor: int = 0) -> AsyncGenerator[tuple[str, bytes]]:
        """Query every member, and yield (node, payload) for each response until the query times out.

        Raises ValueError on the first iteration if the query cannot be sent.
        """
        now = self._now()
        timeout_s = self._driver.serf.query_timeout_s(self._driver.swim.alive_count())
        number = self._driver.serf.ask(name, payload, now, timeout_s=timeout_s, relay_factor=relay_factor)
        response_queue = self._futures.answers[number] = asyncio.Queue()
        self._driver.perform(now)
        try:
            while (response := await response_queue.get()) is not None:
                yield response
        finally:
            del self._futures.answers[number]
            self._driver.serf.end_query(number)

    async def _wait_intent_sent(self, ticket: int) -> bool:
        return await self._wait_for_broadcast(self._futures.intents, ticket)

    async def _wait_for_broadcast(self, futures_by_ticket: dict[int, asyncio.Future[bool]], ticket: int) -> bool:
        """Perform the pending effects and wait for the ticket's broadcast. Return True if it timed out."""
        futures_by_ticket[ticket] = asyncio.get_running_loop().create_future()
        self._driver.perform(self._now())
        try:
            return await futures_by_ticket[ticket]
        finally:
            del futures_by_ticket[ticket]

    # --- views ----------------------------------------------------------------------------------------------------

    @property
    def local_address(self) -> Address:
        """The address that the pool is bound to."""
        assert self._listener is not None
        return self._listener.local

    @property
    def is_encrypted(self) -> bool:
        """Whether the pool has keys, from the configuration or from its file."""
        return self._encryption.is_on

    @property
    def keyring(self) -> Keyring | None:
        """The keys in use."""
        return self._encryption.keyring

    def wrong_keys(self, min_duration_s: float) -> dict[str, str]:
        """Return the hosts that have been using a wrong gossip key for at least `min_duration_s`, with their errors."""
        return self._driver.streams.wrong_keys(min_duration_s)

    def forget_wrong_key(self, host: str) -> None:
        """Drop a host from `wrong_keys`, until it tries again."""
        self._driver.streams.forget_wrong_key(host)

    def members(self) -> list[Member]:
        """Return all known members sorted by name, including this node and failed and left ones."""
        return self._driver.serf.members()

    def member(self, name: str) -> Member | None:
        return self._driver.serf.member(name)

    def local_member(self) -> Member:
        """Return this node's own member record."""
        member = self._driver.serf.member(self._options.name)
        assert member is not None
        return member

    @property
    def name_taken_by(self) -> str | None:
        """The `address:port` of another live node with this node's name, if the last join found one."""
        owner = self._driver.serf.name_taken_by
        return None if owner is None else endpoint(*owner)

    @property
    def is_id_contested(self) -> bool:
        """Whether another live member may have this node's ID."""
        return self._driver.duplicate_watch.is_contested

    async def wait_until_id_is_uncontested(self) -> None:
        """Wait until no other live member may own this node's ID.

        Another task must be running `wait_for_duplicate_id`.
        """
        await self._driver.duplicate_watch.wait_uncontested()

    async def wait_for_duplicate_id(self) -> str:
        """Wait until another live member is proven to own this node's ID, and return its name and address."""
        duplicate = await self._driver.duplicate_watch.wait()
        return f"'{duplicate.name}' at {endpoint(*duplicate.endpoint)}"

    def coordinate(self) -> VivaldiCoordinate:
        """Return this node's network coordinate."""
        return self._driver.serf.coordinate

    def cached_coordinate(self, name: str) -> VivaldiCoordinate | None:
        """Return the coordinate that a member last reported."""
        return self._driver.serf.cached_coordinate(name)

    def stats(self) -> dict[str, str]:
        """Return the `serf_lan` or `serf_wan` section of `consul info`."""
        values = {name: str(value) for name, value in self._driver.serf.stats().items()}
        values["encrypted"] = "true" if self.is_encrypted else "false"
        values["health_score"] = str(self._driver.swim.health_score)
        return dict(sorted(values.items()))

    def read_gauges(self) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Return the gauges, or none if the pool is not running. Called once per metrics interval."""
        return self._meter.sample_stats(self.stats()) if self._is_running else iter(())

    def subscribe(self, *, with_members: bool = False) -> Subscription:
        """Subscribe to all future member events, user events and queries.

        With `with_members`, a join of each known member comes first.
        """
        subscription = Subscription(self._driver.subscriptions.remove)
        self._driver.subscriptions.append(subscription)
        if with_members:
            for member in self.members():
                subscription.put(MemberEvent(MemberEventKind.JOIN, member))
        return subscription
