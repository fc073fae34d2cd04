"""Manages service leaf certificates in memory, one per datacenter, token, service and set of DNS names.

The private key is generated locally, and only a CSR is sent to the servers. As in Consul, a leaf is renewed as long as
it is being requested: at 60 to 90% of its lifetime, and when the root changes.

A leader whose clock is ahead signs leaves that are not valid yet, which every peer rejects. Such a leaf does not
replace a better one, and is requested again until the clocks agree.
"""

from __future__ import annotations

import asyncio
import random

from pyconsul_agent.agent.cache.reads import CA_ROOTS, Cache, CacheResult
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.pacing import Pacer
from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError, Refused, RPCError, SigningRateLimited
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.record import MutableRecord, field, replace
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, duration, seconds
from pyconsul_agent.structs.connect_ca import NOT_INITIALIZED_ERROR, CASignRequest, IndexedCARoots, IssuedCert
from pyconsul_agent.structs.methods import CONNECT_CA_SIGN
from pyconsul_agent.structs.requests import WAIT_MAX, DCSpecificRequest
from pyconsul_agent.telemetry.log_limits import OnceLog
from pyconsul_agent.wire.spiffe import MESH_GATEWAY, Identity
lazy from pyconsul_agent.tls import issuing

LEAVES_MAX = 4096
"""The maximum number of cached leaf certificates. Beyond it, the least recently used one is evicted."""
RENEW_FRACTION_MIN, RENEW_FRACTION_MAX = 0.6, 0.9
RENEWAL_SPREAD_S = 30.0
"""The period over which renewals are spread after a rotation or a failure."""
RETRY_DELAY_S = 1.0
KEEP_MARGIN_S = 180.0
"""The remaining lifetime, by the CA's clock, that an old leaf needs to be preferred over a not-yet-valid leaf."""
RATE_ATTEMPTS_MAX = 10
ROOTS_WAIT_MIN_S = 0.001
ROOTS_WAIT_S = 30.0
"""The longest single wait, and thus the longest time before a clock jump or an evicted entry is noticed."""

_Key = tuple[str, str, str, tuple[str, ...]]


class _Entry(MutableRecord):
    """A cached leaf certificate and its renewal state.

    `renew_at` is a Unix timestamp. `roots_index` is the index of the CA roots that the leaf was last checked against.
    """

    dns_names: tuple[str, ...] = ()
    leaf: IssuedCert | None = None
    signed_by: str = ""
    root_id: str = ""
    roots_index: int = 0
    renew_at: float = 0.0
    due_at: float = 0.0
    """The point in the leaf's lifetime at which to renew it.

    Unlike `renew_at`, it does not depend on the local clock.
    """
    fetched_at: float = 0.0
    outdated: bool = False
    """Whether the active CA root has changed since the last renewal attempt."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    renewals: Notifier = field(default_factory=Notifier)


class LeafCertificates:
    """Obtains and renews leaf certificates. It has no task of its own: callers do the work."""

    def __init__(self, caller: RPCCaller, cache: Cache, clock: Clock, random: random.Random, log: Log) -> None:
        self._caller = caller
        self._cache = cache
        self._clock = clock
        self._random = random
        self._failure_log = OnceLog(clock.monotonic, log.warn, "Cannot renew a leaf certificate")
        self._pacer = Pacer()
        self._entries = BoundedCache[_Key, _Entry](LEAVES_MAX)

    async def get(
        self, service: str, request: DCSpecificRequest, dns_names: tuple[str, ...] = ()
    ) -> CacheResult[IssuedCert]:
        """Return a leaf certificate and key for `service`, or for a mesh gateway if it is empty. Raises ConsulError.

        If the request has the leaf's own index, this waits for the next leaf.
        """
        deadline = self._clock.monotonic() + seconds(request.max_query_time or WAIT_MAX)
        roots_request = DCSpecificRequest(datacenter=request.datacenter)
        key = (request.datacenter, request.token, service, dns_names)
        cached_leaf = self._ensure_entry(key).leaf
        while True:
            entry = self._ensure_entry(key)
            async with entry.lock:
                roots = (await self._cache.get(CA_ROOTS, roots_request)).value
                leaf = await self._current_leaf(entry, service, request, roots)
                seen_version = entry.renewals.version
            left_s = deadline - self._clock.monotonic()
            if leaf.modify_index != request.min_query_index or left_s <= 0:
                # As in Consul, only a blocking query that did not have to wait counts as a hit.
                hit = leaf is cached_leaf and request.min_query_index not in (0, leaf.modify_index)
                return CacheResult(leaf, hit, age_s=self._clock.monotonic() - entry.fetched_at)
            wait_s = max(ROOTS_WAIT_MIN_S, min(left_s, ROOTS_WAIT_S, entry.renew_at - self._now()))
            blocking_request = replace(roots_request, min_query_index=roots.index, max_query_time=duration(wait_s))
            # Another caller may renew it first.
            await run_until_first_done(self._wait_for_roots(blocking_request), entry.renewals.after(seen_version))

    def _ensure_entry(self, key: _Key) -> _Entry:
        return self._entries.get_and_touch(key) or self._entries.put(key, _Entry(key[3]))

    async def _wait_for_roots(self, roots_request: DCSpecificRequest) -> None:
        try:
            await self._cache.get(CA_ROOTS, roots_request)
        except ConsulError:  # the cache has logged the error, and the leaf stays valid without servers
            await sleep(min(RETRY_DELAY_S, seconds(roots_request.max_query_time)))

    async def _current_leaf(
        self, entry: _Entry, service: str, request: DCSpecificRequest, roots: IndexedCARoots
    ) -> IssuedCert:
        """Return the entry's leaf, renewing it if due. If the servers cannot sign, fall back to a still valid one."""
        active_root = next((root for root in roots.roots or () if root.active), None)
        if active_root is None:
            raise RPCError(NOT_INITIALIZED_ERROR)
        if entry.roots_index != roots.index and entry.signed_by != active_root.signing_key_id:
            entry.outdated = True
            # Every peer rejects a leaf whose root is gone.
            is_trusted = any(root.id == entry.root_id for root in roots.roots or ())
            spread_s = RENEWAL_SPREAD_S if is_trusted else RETRY_DELAY_S
            entry.renew_at = min(entry.renew_at, self._now() + self._random.uniform(0, spread_s))
        entry.roots_index = roots.index
        entry.renew_at = min(entry.renew_at, self._renewal_deadline(entry))  # the clock may have been set back
        old_leaf = entry.leaf
        if old_leaf is not None and self._now() < entry.renew_at and (request.min_query_index or not entry.outdated):
            return old_leaf
        entry.outdated = False
        entry.root_id = active_root.id
        try:
            identity = Identity(roots.trust_domain, request.datacenter, service, role="" if service else MESH_GATEWAY)
            return await self._renew(entry, identity, request.token)
        except ConsulError as error:
            if old_leaf is None or isinstance(error, Refused) or old_leaf.valid_before.unix_seconds <= self._now():
                entry.leaf = None
                raise
            self._failure_log.emit((service, str(error)), service=service, error=str(error))
            entry.renew_at = min(
                self._now() + self._random.uniform(RETRY_DELAY_S, RENEWAL_SPREAD_S), old_leaf.valid_before.unix_seconds
            )
            return old_leaf

    async def _renew(self, entry: _Entry, identity: Identity, token: str) -> IssuedCert:
        await self._pacer.wait_turn()
        key = issuing.make_key()
        try:
            csr = issuing.signing_request(key, identity.uri, issuing.host_names(entry.dns_names))
        except ValueError as error:
            raise RPCError(f"invalid host name for a certificate: {error}") from None
        request = CASignRequest(datacenter=identity.datacenter, token=token, csr=csr)
        leaf = await self._request_signature(request, attempts=RATE_ATTEMPTS_MAX if entry.leaf is None else 1)
        try:
            authority_key_id = issuing.authority_key_id(leaf.cert_pem).hex(":")
        except ValueError as error:
            raise RPCError(f"invalid response from the CA: {error}") from None
        if (
            entry.leaf is not None
            and authority_key_id == entry.signed_by
            and self._should_keep_old_leaf(entry.leaf, leaf)
        ):
            entry.renew_at = self._now() + RENEWAL_SPREAD_S
            return entry.leaf
        valid_after = leaf.valid_after.unix_seconds
        end = leaf.valid_before.unix_seconds
        entry.due_at = valid_after + (end - valid_after) * self._random.uniform(RENEW_FRACTION_MIN, RENEW_FRACTION_MAX)
        entry.signed_by = authority_key_id
        entry.fetched_at = self._clock.monotonic()
        entry.leaf = replace(leaf, private_key_pem=issuing.key_pem(key))
        entry.renew_at = self._renewal_deadline(entry)
        entry.renewals.notify()
        return entry.leaf

    def _renewal_deadline(self, entry: _Entry) -> float:
        """Return the latest time to renew the leaf.

        It is always in the future, so that a wrong clock cannot cause a tight renewal loop.
        """
        now = self._now()
        if entry.leaf is not None and entry.leaf.valid_after.unix_seconds > now:
            return now + RENEWAL_SPREAD_S
        return max(entry.due_at, now + RENEWAL_SPREAD_S)

    def _should_keep_old_leaf(self, old_leaf: IssuedCert, new_leaf: IssuedCert) -> bool:
        """Return whether to keep the old leaf certificate.

        It is kept if the new one is not valid yet, and the old one is usable by both the local clock and the CA's
        clock.
        """
        now = self._now()
        valid_after = new_leaf.valid_after.unix_seconds
        is_not_yet_valid = valid_after > now and valid_after >= old_leaf.valid_after.unix_seconds
        return is_not_yet_valid and old_leaf.valid_before.unix_seconds > valid_after + KEEP_MARGIN_S

    async def _request_signature(self, request: CASignRequest, attempts: int) -> IssuedCert:
        for _ in range(attempts - 1):
            try:
                return await self._caller.call(CONNECT_CA_SIGN, request)
            except RPCError as error:
                if not isinstance(error, SigningRateLimited):
                    raise
            await sleep(self._random.uniform(0, 2 * RETRY_DELAY_S))
        return await self._caller.call(CONNECT_CA_SIGN, request)

    def _now(self) -> float:
        return self._clock.wall_ns() / NANOSECONDS_PER_SECOND
