"""The agent's statistics for `consul info`, and its live log stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping

from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.app.host_stats import runtime_stats
from pyconsul_agent.telemetry.logging import LogStream, parse_level
from pyconsul_agent.version import CONSUL_REVISION


def stats(
    state: LocalState,
    node_stats: Mapping[str, Mapping[str, str]],
    *,
    version: str,
    join_error: str = "",
    name_taken_by: str | None = None,
) -> Mapping[str, Mapping[str, str]]:
    """Return the sections of `consul info`, including the cluster's (`node_stats`). Only failed joins appear."""
    monitor_count = sum(entry.check.type not in ("ttl", "") for entry in state.checks.values())
    ttl_count = sum(entry.check.type == "ttl" for entry in state.checks.values())
    return {
        "agent": {
            "check_monitors": str(monitor_count),
            "check_ttls": str(ttl_count),
            "checks": str(len(state.live_checks())),
            "services": str(len(state.live_services())),
            **({"join_error": join_error} if join_error else {}),
            **({"name_taken_by": name_taken_by} if name_taken_by else {}),
        },
        "build": {"prerelease": "", "revision": CONSUL_REVISION, "version": version, "version_metadata": ""},
        "runtime": runtime_stats(len(asyncio.all_tasks())),
        **node_stats,
    }


async def log_lines(logs: LogStream, level: str, *, json_lines: bool) -> AsyncIterator[bytes]:
    """Stream log lines of `level`, which must be valid, and above until the reader disconnects."""
    wake_event = asyncio.Event()
    number = parse_level(level)
    assert number is not None
    subscription = logs.monitor(format="json" if json_lines else "modern", level=number, wake=wake_event.set)
    try:
        while True:
            lines = subscription.take()
            if lines:
                yield "".join(f"{line}\n" for line in lines).encode("utf-8", "replace")
            else:
                await wake_event.wait()
                wake_event.clear()
    finally:
        logs.unmonitor(subscription)
