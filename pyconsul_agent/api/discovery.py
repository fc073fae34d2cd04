"""Client-side load balancing for every HTTP library: service names as hosts, the choice of instances, retries.

No I/O.
"""

from __future__ import annotations

import functools
import itertools
import random
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from pyconsul_agent import patterns
from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.env import boot_clock
from pyconsul_agent.hostport import endpoint

NAME = patterns.pattern(r"(?:(?P<tag>.+)\.)?(?P<service>[^.]+)\.service(?:\.(?P<dc>[^.]+))?\.consul\.?", re.IGNORECASE)
PEERED = patterns.pattern(
    r"(?:(?P<tag>.+)\.)?(?P<service>[^.]+)\.service\.(?P<peer>[^.]+)\.peer\.consul\.?", re.IGNORECASE
)
PLACED = patterns.pattern(
    r"(?!.*\.(?:service|connect|ingress|node|query|addr|virtual)\.)"  # then the last word would be a datacenter
    r"(?:(?P<tag>.+)\.)?(?P<service>[^.]+)\.(?:(?P<place>local|nearest)|tagged(?:\.(?P<dc>[^.]+))?)\.consul\.?",
    re.IGNORECASE,
)
NAMES_MAX = 1024
NONE_PASSING = "no instance is passing"
IDEMPOTENT = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""RFC 9110, 9.2.2."""
SENDS_MAX = 3
"""A request that kills its server must not reach every instance."""
AVOIDED_S = 10.0
"""How long an instance that took no connection comes last."""
TIMEOUTS_MAX = 3
"""After this many timeouts in a row an instance counts as hanging."""
HANGING_S, HANGING_S_MAX = 30.0, 300.0
"""How long a hanging instance comes last. The time doubles whenever it times out again afterwards."""
ABANDONED_S = 0.2
"""A request that is cancelled after waiting this long counts as a timeout: that is how `asyncio.timeout` ends it."""

Destination = tuple[str, int]
"""Address and port. A service without a port has 0, and takes that of the URL."""


class Address(NamedTuple):
    """A network address. Its string form is `host:port`."""

    host: str
    port: int

    def __str__(self) -> str:
        if self.host.startswith("unix://"):
            return self.host
        return endpoint(self.host, self.port)


class ServiceName(NamedTuple):
    """What a host name asks for. `place` is "local", "nearest" or empty."""

    service: str
    tags: tuple[str, ...]
    datacenter: str
    place: str
    peer: str = ""


@functools.lru_cache(NAMES_MAX)
def service_name(host: str) -> ServiceName | None:
    """Parse `[tag.]name.service[.datacenter|.NAME.peer].consul`, or a name by place. Return None for other hosts."""
    if asked := PEERED.fullmatch(host):
        return ServiceName(asked["service"], (asked["tag"],) if asked["tag"] else (), "", "", asked["peer"])
    if asked := NAME.fullmatch(host):
        return ServiceName(asked["service"], (asked["tag"],) if asked["tag"] else (), asked["dc"] or "", "")
    if asked := PLACED.fullmatch(host):
        tags = () if not asked["tag"] else (asked["tag"],) if asked["place"] else tuple(asked["tag"].split("."))
        return ServiceName(asked["service"], tags, asked["dc"] or "", (asked["place"] or "").lower())
    return None


def is_service(host: str) -> bool:
    """Whether it is the name of a service."""
    return service_name(host) is not None


def is_nearest(host: str) -> bool:
    """Whether the order of its instances counts."""
    name = service_name(host)
    return name is not None and name.place == "nearest"


class Destinations:
    """The passing instances of a service with their weights. Iterating gives the order for one request."""

    def __init__(self, weighted: Iterable[tuple[Destination, int]], *, is_ordered: bool = False) -> None:
        """With `is_ordered` the given order counts instead of the weights."""
        self._weights = {destination: max(weight, 1) for destination, weight in weighted}
        self._all, self._sums = list(self._weights), list(itertools.accumulate(self._weights.values()))
        self._is_ordered = is_ordered
        self._avoided: dict[Destination, float] = {}
        """Until when an instance comes last. It is never left out, so a request always has somewhere to go."""
        self._timeouts: dict[Destination, int] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Destination]:
        last = []
        for destination in self._all if self._is_ordered else self._drawn():
            if destination in self._avoided and boot_clock.now() < self._avoided[destination]:
                last.append(destination)
            else:
                yield destination
        yield from last

    def _drawn(self) -> Iterator[Destination]:
        """At random by weight, each once. Most requests need only the first, which costs no sorting."""
        if self._all:
            (first,) = random.choices(self._all, cum_weights=self._sums)  # noqa: S311
            yield first
            others = (each for each in self._all if each != first)
            yield from sorted(others, key=lambda each: random.expovariate(self._weights[each]))

    def pick(self, preferred: Destination | None) -> Destination:
        """Return the preferred instance, unless it is gone or avoided; else the first of a new order."""
        if preferred in self._weights and boot_clock.now() >= self._avoided.get(preferred, 0):
            return preferred
        return next(iter(self))

    def avoid(self, destination: Destination) -> None:
        """Let one that took no connection come last for a while."""
        if destination in self._weights:
            self._avoided[destination] = max(boot_clock.now() + AVOIDED_S, self._avoided.get(destination, 0))

    def note_timeout(self, destination: Destination) -> None:
        """Count a request that got no response in time, and avoid an instance that hangs."""
        now, count = boot_clock.now(), self._timeouts.get(destination, 0) + 1
        if count > TIMEOUTS_MAX and now < self._avoided.get(destination, 0):
            return  # it was sent before the instance was avoided, or as a last resort
        self._timeouts[destination] = count
        if count >= TIMEOUTS_MAX:
            self._avoided[destination] = now + backoff_s(count - TIMEOUTS_MAX, HANGING_S, HANGING_S_MAX)

    def note_response(self, destination: Destination) -> None:
        """Forget the timeouts of an instance that has responded."""
        if self._timeouts.pop(destination, 0):
            self._avoided.pop(destination, None)

    def inherit(self, earlier: Destinations) -> None:
        """Keep what is known of the instances that are still there.

        The records are shared, not copied: requests that are on their way will report to the earlier object.
        """
        self._avoided, self._timeouts = earlier._avoided, earlier._timeouts
        for record in (self._avoided, self._timeouts):
            for gone in record.copy().keys() - self._weights.keys():
                record.pop(gone, None)

    def weighted(self) -> list[tuple[Destination, int]]:
        """Return the instances with their weights, as the constructor takes them."""
        return list(self._weights.items())


def name_instance(error: BaseException, host: str, destination: Destination) -> None:
    """Add the instance to the message of an HTTP library's error, which knows only the name of the service."""
    instance = f"instance {endpoint(*destination)} of {host}"
    if len(error.args) <= 1 and all(isinstance(each, str) for each in error.args):
        error.args = (f"{str(error) or 'no response'} ({instance})",)
    else:
        error.add_note(instance)


class Attempts:
    """The way of one request through the instances of a service, of which there is at least one."""

    def __init__(self, found: Destinations, method: str, *, is_replayable: bool) -> None:
        """`is_replayable` says that the body can be sent twice."""
        self._found, self._others = found, iter(found)
        self.destination = next(self._others)
        self._is_idempotent = method.upper() in IDEMPOTENT
        self._sends_left = SENDS_MAX if is_replayable else 1

    def note_timeout(self) -> None:
        """Count a timeout against the present instance."""
        self._found.note_timeout(self.destination)

    def note_response(self) -> None:
        """Note that the present instance has responded."""
        self._found.note_response(self.destination)

    def advance(self, *, was_connected: bool, is_wanted: bool = False) -> bool:
        """Move `destination` on after a failure. False if no instance is left, or a retry is not safe.

        `is_wanted` says that the application has asked its library for this retry. Then any method is repeated, at the
        same instance if no other is left, but within the same limit of sends.
        """
        if not was_connected:
            self._found.avoid(self.destination)
        self._sends_left -= was_connected
        if was_connected and not (self._sends_left and (self._is_idempotent or is_wanted)):
            return False
        following = next(self._others, None)
        self.destination = following or self.destination
        return following is not None or (was_connected and is_wanted)
