"""Formulas that scale the failure detector with the pool size. Times are integer nanoseconds, to match Go exactly."""

from __future__ import annotations

import math
from functools import lru_cache

from pyconsul_agent.swim.config import PUSH_PULL_SCALE_THRESHOLD

NANOSECONDS_PER_SECOND = 1_000_000_000
MILLISECOND_NS = 1_000_000
CACHED_POOL_SIZES_MAX = 256
"""The number of pool sizes for which `extra_pings` is cached."""
DETECTION_INTERVALS = 3
UNPROBED_PROBABILITY_MAX = 1e-6
"""The detection target: a number of intervals, and the maximum probability that a dead member goes unpinged so long."""


def retransmit_limit(mult: int, node_count: int) -> int:
    """Return how many times each broadcast is sent."""
    return mult * math.ceil(math.log10(node_count + 1))


def suspicion_timeout_ns(mult: int, node_count: int, interval_ns: int) -> int:
    """Return the minimum time that a node stays suspect."""
    scale = max(1.0, math.log10(max(1, node_count)))
    return mult * int(scale * 1000) * interval_ns // 1000


def suspicion_span_ns(confirmations: int, confirmations_needed: int, min_ns: int, max_ns: int) -> int:
    """Return the total duration of a suspicion that has `confirmations` out of `confirmations_needed`."""
    if confirmations_needed < 1:
        return min_ns
    fraction = math.log(confirmations + 1.0) / math.log(confirmations_needed + 1.0)
    max_s = max_ns / NANOSECONDS_PER_SECOND
    min_s = min_ns / NANOSECONDS_PER_SECOND
    return max(min_ns, math.floor(1000.0 * (max_s - fraction * (max_s - min_s))) * MILLISECOND_NS)


def push_pull_interval_ns(interval_ns: int, node_count: int) -> int:
    """Return the push/pull interval, which is longer in large pools."""
    if node_count <= PUSH_PULL_SCALE_THRESHOLD:
        return interval_ns
    steps = math.ceil(math.log2(node_count) - math.log2(PUSH_PULL_SCALE_THRESHOLD)) + 1
    return steps * interval_ns


def unprobed_probability(node_count: int, extra_ping_count: int) -> float:
    """Return the probability that no node pings a given member within `DETECTION_INTERVALS`.

    Each other node probes in its own order, and pings `extra_ping_count` random members with each probe.
    """
    peer_count = node_count - 1
    round_robin_miss_chance = max(0.0, 1.0 - DETECTION_INTERVALS / peer_count)
    random_miss_chance = max(0.0, 1.0 - extra_ping_count / peer_count) ** DETECTION_INTERVALS
    return float((round_robin_miss_chance * random_miss_chance) ** (peer_count - 1))


@lru_cache(maxsize=CACHED_POOL_SIZES_MAX)
def extra_pings(node_count: int, limit: int) -> int:
    """Return the fewest extra pings per probe that make overlooking a dead member sufficiently unlikely.

    This is 0 if the probes alone suffice. It levels off as the pool grows, since more members are then sending pings.
    """
    if node_count < 3 or limit < 1:
        return 0
    return next(
        (
            extra_ping_count
            for extra_ping_count in range(limit)
            if unprobed_probability(node_count, extra_ping_count) < UNPROBED_PROBABILITY_MAX
        ),
        limit,
    )


def next_round_at(due_at: float, interval_s: float, now: float) -> float:
    """Return when a periodic task runs next, if it has skipped the rounds since `due_at` for lack of work."""
    if due_at >= now:
        return due_at
    return now + (due_at - now) % interval_s
