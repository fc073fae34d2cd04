"""Client-side load balancing for all HTTP libraries: service host names, instance selection and retries.

This module does no I/O.
"""

from __future__ import annotations

import functools
import itertools
import random
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from pyconsul_agent.env import boot_clock
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.hostport import endpoint

NAME_PATTERN = patterns.pattern(
    r"(?:(?P<tag>.+)\.)?(?P<service>[^.]+)\.service(?:\.(?P<dc>[^.]+))?\.consul\.?", re.IGNORECASE
)
PEER_NAME_PATTERN = patterns.pattern(
    r"(?:(?P<tag>.+)\.)?(?P<service>[^.]+)\.service\.(?P<peer>[^.]+)\.peer\.consul\.?", re.IGNORECASE
)
LOCALITY_HOST_PATTERN = patterns.pattern(
    r"(?!.*\.(?:service|connect|ingress|node|query|addr|virtual)\.)"  # then the last word would be a datacenter
    r"(?:(?P<tag>.+)\.)?(?P<service>[^.]+)\.(?:(?P<place>local|nearest)|tagged(?:\.(?P<dc>[^.]+))?)\.consul\.?",
    re.IGNORECASE,
)
NAMES_MAX = 1024
NONE_PASSING = "no instance is passing"
IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""The idempotent HTTP methods (RFC 9110, section 9.2.2)."""
SENDS_MAX = 3
"""The maximum number of times a request is sent, so that a request that crashes servers cannot reach every instance."""
AVOID_AFTER_FAILURE_S = 10.0
"""How long an instance is deprioritized after a failed connection attempt."""
TIMEOUTS_MAX = 3
"""The number of consecutive timeouts after which an instance is considered hung."""
HANGING_S, HANGING_S_MAX = 30.0, 300.0
"""How long a hung instance is deprioritized, initially and at most. The time doubles with each further timeout."""
CANCEL_IS_TIMEOUT_AFTER_S = 0.2
"""A request that is cancelled after this long is treated as timed out, since `asyncio.timeout` uses cancellation."""

Destination = tuple[str, int]
"""An instance's address and port. The port is 0 if the service has none, in which case the URL's port is used."""


class Address(NamedTuple):
    """A network address. Its string form is `host:port`."""

    host: str
    port: int

    def __str__(self) -> str:
        if self.host.startswith("unix://"):
            return self.host
        return endpoint(self.host, self.port)


class ServiceName(NamedTuple):
    """A parsed service host name. `place` is "local", "nearest" or empty."""

    service: str
    tags: tuple[str, ...]
    datacenter: str
    place: str
    peer: str = ""


@functools.lru_cache(NAMES_MAX)
def service_name(host: str) -> ServiceName | None:
    """Parse a service host name, or return None for any other host.

    Accepts `[tag.]name.service[.datacenter|.NAME.peer].consul`, and the `local`, `nearest` and `tagged` forms.
    """
    if match := PEER_NAME_PATTERN.fullmatch(host):
        return ServiceName(match["service"], (match["tag"],) if match["tag"] else (), "", "", match["peer"])
    if match := NAME_PATTERN.fullmatch(host):
        return ServiceName(match["service"], (match["tag"],) if match["tag"] else (), match["dc"] or "", "")
    if match := LOCALITY_HOST_PATTERN.fullmatch(host):
        tags: tuple[str, ...] = ()
        if match["tag"] and match["place"]:
            tags = (match["tag"],)
        elif match["tag"]:
            tags = tuple(match["tag"].split("."))
        return ServiceName(match["service"], tags, match["dc"] or "", (match["place"] or "").lower())
    return None


def is_service(host: str) -> bool:
    """Return whether the host name refers to a Consul service."""
    return service_name(host) is not None


def is_nearest(host: str) -> bool:
    """Return whether the host name asks for the nearest instance, which makes the order of instances significant."""
    name = service_name(host)
    return name is not None and name.place == "nearest"


class Destinations:
    """A service's passing instances and their weights. Iterating yields them in the order a request should try them."""

    def __init__(self, weights: Iterable[tuple[Destination, int]], *, is_ordered: bool = False) -> None:
        """Store the instances. If `is_ordered` is set, they are tried in the given order and weights are ignored."""
        self._weights = {destination: max(weight, 1) for destination, weight in weights}
        self._all = list(self._weights)
        self._cumulative_weights = list(itertools.accumulate(self._weights.values()))
        self._is_ordered = is_ordered
        self._avoided_until: dict[Destination, float] = {}
        """The time until which each failed instance is tried last.

        Instances are never excluded, so a request always has a destination.
        """
        self._timeout_counts: dict[Destination, int] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Destination]:
        avoided_destinations = []
        destinations = self._all if self._is_ordered else self._weighted_order()
        for destination in destinations:
            if destination in self._avoided_until and boot_clock.now() < self._avoided_until[destination]:
                avoided_destinations.append(destination)
            else:
                yield destination
        yield from avoided_destinations

    def _weighted_order(self) -> Iterator[Destination]:
        """Yield each instance once, in weighted random order.

        Most requests need only the first instance, so it is chosen without sorting.
        """
        if self._all:
            (first_choice,) = random.choices(self._all, cum_weights=self._cumulative_weights)  # noqa: S311
            yield first_choice
            others = (destination for destination in self._all if destination != first_choice)
            yield from sorted(others, key=lambda destination: random.expovariate(self._weights[destination]))

    def pick(self, preferred: Destination | None) -> Destination:
        """Return the preferred instance, or choose another if it is gone or being avoided."""
        if preferred in self._weights and boot_clock.now() >= self._avoided_until.get(preferred, 0):
            return preferred
        return next(iter(self))

    def avoid(self, destination: Destination) -> None:
        """Temporarily deprioritize an instance after a failed connection attempt."""
        if destination in self._weights:
            self._avoided_until[destination] = max(
                boot_clock.now() + AVOID_AFTER_FAILURE_S, self._avoided_until.get(destination, 0)
            )

    def note_timeout(self, destination: Destination) -> None:
        """Record a timed-out request, and deprioritize the instance if it appears to be hung."""
        now = boot_clock.now()
        count = self._timeout_counts.get(destination, 0) + 1
        if count > TIMEOUTS_MAX and now < self._avoided_until.get(destination, 0):
            return  # it was sent before the instance was avoided, or as a last resort
        self._timeout_counts[destination] = count
        if count >= TIMEOUTS_MAX:
            self._avoided_until[destination] = now + backoff_s(count - TIMEOUTS_MAX, HANGING_S, HANGING_S_MAX)

    def note_response(self, destination: Destination) -> None:
        """Reset an instance's timeout count after it responds."""
        if self._timeout_counts.pop(destination, 0):
            self._avoided_until.pop(destination, None)

    def inherit(self, previous: Destinations) -> None:
        """Take over the failure records of the instances that still exist.

        The records are shared rather than copied, because in-flight requests still report to the earlier object.
        """
        self._avoided_until = previous._avoided_until
        self._timeout_counts = previous._timeout_counts
        for record in (self._avoided_until, self._timeout_counts):
            for removed_destination in record.copy().keys() - self._weights.keys():
                record.pop(removed_destination, None)

    def weighted_pairs(self) -> list[tuple[Destination, int]]:
        """Return the instances and their weights in the form that the constructor accepts."""
        return list(self._weights.items())


def name_instance(error: BaseException, host: str, destination: Destination) -> None:
    """Add the instance's address to an HTTP library's error message, which otherwise has only the service name."""
    instance = f"instance {endpoint(*destination)} of {host}"
    if len(error.args) <= 1 and all(isinstance(arg, str) for arg in error.args):
        error.args = (f"{str(error) or 'no response'} ({instance})",)
    else:
        error.add_note(instance)


class Attempts:
    """Tracks one request's attempts across the instances of a service. There must be at least one instance."""

    def __init__(self, destinations: Destinations, method: str, *, is_replayable: bool) -> None:
        """Choose the first instance. `is_replayable` indicates whether the request body can be sent again."""
        self._destinations = destinations
        self._untried_destinations = iter(destinations)
        self.destination = next(self._untried_destinations)
        self._is_idempotent = method.upper() in IDEMPOTENT_METHODS
        self._sends_left = SENDS_MAX if is_replayable else 1

    def note_timeout(self) -> None:
        """Record a timeout for the current instance."""
        self._destinations.note_timeout(self.destination)

    def note_response(self) -> None:
        """Record that the current instance has responded."""
        self._destinations.note_response(self.destination)

    def advance(self, *, was_connected: bool, is_wanted: bool = False) -> bool:
        """Switch to the next instance after a failure. Returns False if none is left or a retry would be unsafe.

        `is_wanted` means that the application configured its HTTP library to retry. In that case any method is retried,
        on the same instance if no other is left, but the limit on attempts still applies.
        """
        if not was_connected:
            self._destinations.avoid(self.destination)
        self._sends_left -= was_connected
        if was_connected and not (self._sends_left and (self._is_idempotent or is_wanted)):
            return False
        next_destination = next(self._untried_destinations, None)
        self.destination = next_destination or self.destination
        return next_destination is not None or (was_connected and is_wanted)
