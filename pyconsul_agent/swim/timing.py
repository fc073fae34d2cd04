"""Formulas that scale the failure detector with the pool size. Times are integer nanoseconds, to match Go exactly."""

from __future__ import annotations

import math
from functools import lru_cache

from pyconsul_agent.swim.config import PUSH_PULL_SCALE_THRESHOLD

NANOSECONDS = 1_000_000_000
MILLISECOND = 1_000_000
CACHED_POOL_SIZES_MAX = 256
"""The number of pool sizes for which `extra_pings` is cached."""
LOOKED_AT_INTERVALS, OVERLOOKED_CHANCE_MAX = 3, 1e-6
"""The detection target: a number of intervals, and the maximum probability that a dead member goes unpinged so long."""


def retransmit_limit(mult: int, node_count: int) -> int:
    """Return how many times each broadcast is sent."""
    return mult * math.ceil(math.log10(node_count + 1))


def suspicion_timeout_ns(mult: int, node_count: int, interval_ns: int) -> int:
    """Return the minimum time that a node stays suspect."""
    scale = max(1.0, math.log10(max(1, node_count)))
    return mult * int(scale * 1000) * interval_ns // 1000


def suspicion_span_ns(confirmations: int, confirmations_needed: int, least_ns: int, most_ns: int) -> int:
    """Return the total duration of a suspicion that has `confirmations` out of `confirmations_needed`."""
    if confirmations_needed < 1:
        return least_ns
    fraction = math.log(confirmations + 1.0) / math.log(confirmations_needed + 1.0)
    max_s, min_s = most_ns / NANOSECONDS, least_ns / NANOSECONDS
    return max(least_ns, math.floor(1000.0 * (max_s - fraction * (max_s - min_s))) * MILLISECOND)


def push_pull_interval_ns(interval_ns: int, node_count: int) -> int:
    """Return the push/pull interval, which is longer in large pools."""
    if node_count <= PUSH_PULL_SCALE_THRESHOLD:
        return interval_ns
    steps = math.ceil(math.log2(node_count) - math.log2(PUSH_PULL_SCALE_THRESHOLD)) + 1
    return steps * interval_ns


def unprobed_probability(node_count: int, extra: int) -> float:
    """Return the probability that no node pings a given member within `LOOKED_AT_INTERVALS`.

    Each other node probes in its own order, and pings `extra` random members with each probe.
    """
    peer_count = node_count - 1
    in_turn = max(0.0, 1.0 - LOOKED_AT_INTERVALS / peer_count)
    by_chance = max(0.0, 1.0 - extra / peer_count) ** LOOKED_AT_INTERVALS
    return float((in_turn * by_chance) ** (peer_count - 1))


@lru_cache(maxsize=CACHED_POOL_SIZES_MAX)
def extra_pings(node_count: int, limit: int) -> int:
    """Return the fewest extra pings per probe that make overlooking a dead member sufficiently unlikely.

    This is 0 if the probes alone suffice. It levels off as the pool grows, since more members are then sending pings.
    """
    if node_count < 3 or limit < 1:
        return 0
    return next(
        (extra for extra in range(limit) if unprobed_probability(node_count, extra) < OVERLOOKED_CHANCE_MAX), limit
    )
