"""Checks that a blocking query returns only on a newer index or at its deadline, and never later (I13).

A query may be restarted after a leader or server change, so it can be late by up to the RPC hold timeout. As in Consul,
a server that installs a snapshot wakes all of its blocking queries immediately.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.sim.history import History, Violation

JITTER_FRACTION = 16
LATENESS_ALLOWED_S = 20.0


def check(history: History, restored: Sequence[float] = ()) -> None:
    """Raise Violation if a query returned early or late. `restored` lists the times when snapshots were installed."""
    for operation in history.operations:
        if operation.f != "get" or operation.outcome != "ok" or not operation.detail.startswith("wait "):
            continue
        wait = float(operation.detail.removeprefix("wait "))
        elapsed_s = operation.end - operation.begin
        ended_by_restore = any(operation.begin <= restored_at <= operation.end for restored_at in restored)
        if operation.header == operation.guard and elapsed_s < wait - 1e-6 and not ended_by_restore:
            raise Violation(f"I13 blocking query woken without a change: {operation}")
        if elapsed_s > wait * (1 + 1 / JITTER_FRACTION) + LATENESS_ALLOWED_S:
            raise Violation(f"I13 blocking query returned later than its deadline: {operation}")
