"""Requests through a client agent stay within a budget of Python calls, summed over all agents.

To see where the calls go, run this file with `-s`. A commit that raises a budget must give the reason.
"""

from collections import Counter

import pytest

from tests.support.call_counts import ACLS, Workload
from tests.support.example_cluster import example

BUDGETS = {
    "put": 246,
    "lock": 370,
    "check-and-set": 340,
    "transaction": 625,
    "renewal": 121,
    "key": 108,
    "consistent key": 151,
    "health": 152,
    "catalog": 170,
    "tree": 142,
    "uncached health": 525,
    "uncached tree": 372,
    "cached health": 26,
    "dns": 200,
    "uncached dns": 305,
    "check update": 800,
    "registration": 1050,
}
SLACK_MAX = 1.2
"""A budget that is this much above the count would let a regression through, and must be lowered."""


@pytest.fixture(scope="module")
def measured():
    calls = {}

    async def scenario(site):
        workload = await Workload().start(site)
        for kind in BUDGETS:
            calls[kind] = await workload.measure(kind)

    example(scenario, acl=ACLS, log_level="warn")
    return calls


@pytest.mark.heavy
def test_requests_stay_within_function_call_budgets(measured):
    totals = {kind: sum(calls.values()) for kind, calls in measured.items()}
    for kind, calls in measured.items():
        by_function = Counter()
        for (_, code), count in calls.items():
            by_function[code.co_qualname] += count
        print(f"{kind}: {totals[kind]:.1f}", *(f"{name} {count:.1f}" for name, count in by_function.most_common(40)))
    assert {kind: total for kind, total in totals.items() if total > BUDGETS[kind]} == {}
    assert {kind: total for kind, total in totals.items() if total * SLACK_MAX < BUDGETS[kind]} == {}
    assert min(totals, key=totals.get) == "cached health"
