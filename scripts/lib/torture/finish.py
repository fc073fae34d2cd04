"""Final checks, each with a deadline: a leader, working writes, identical and complete states, and full membership."""

from __future__ import annotations

import asyncio
import base64
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from scripts.lib.torture.ask import NoAnswer
from scripts.lib.torture.clients import TTL_S
from scripts.lib.torture.server import Server

LEADER_S, WRITE_S, EQUAL_S, MEMBERS_S = 60.0, 60.0, 60.0, 120.0
SESSIONS_S = 2 * TTL_S + 40.0
"""The time allowed for sessions to expire. That takes up to twice the TTL, and a new leader restarts the timer."""

Last = Mapping[str, tuple[str | None, int]]
"""Maps each key to the (value, ModifyIndex) that a consistent read returned after all writes had stopped."""
View = dict[str, Any]


async def within(description: str, seconds: float, look: Callable[[], Awaitable[str]]) -> list[str]:
    """Poll `look` until it reports no problem. Return the problem if it persists for `seconds`."""
    until = time.monotonic() + seconds
    while True:
        try:
            problem = await look()
        except NoAnswer as error:
            problem = str(error)
        if not problem:
            return []
        if time.monotonic() > until:
            return [f"{description} within {seconds:.0f} s: {problem}"]
        await asyncio.sleep(0.25)


async def check(servers: Sequence[Server], last: Last) -> list[str]:
    """Run all final checks and return the violations. Faults must be healed and clients stopped."""
    violations = [f"{server.name} is not running" for server in servers if not server.runs]
    violations += await within("agreement on one leader", LEADER_S, lambda: _leader(servers))
    for server in servers:
        violations += await within(f"a write through {server.name}", WRITE_S, lambda server=server: _write(server))
    violations += await within("expiry of all sessions", SESSIONS_S, lambda: _sessions(servers))
    violations += await within("equal states", EQUAL_S, lambda: _equal(servers, last))
    violations += await within("full membership", MEMBERS_S, lambda: _members(servers))
    return violations


async def _leader(servers: Sequence[Server]) -> str:
    leaders = [await server.get("/v1/status/leader") for server in servers]
    return "" if len(set(map(str, leaders))) == 1 and leaders[0] else f"{leaders}"


async def _write(server: Server) -> str:
    answer = await server.ask("PUT", f"/v1/kv/end/{server.name}", b"end", timeout_s=10)
    return "" if answer.body.strip() == b"true" else f"{answer.status} {answer.body[:200]!r}"


async def _sessions(servers: Sequence[Server]) -> str:
    left = await servers[0].get("/v1/session/list?consistent")
    return f"{left}"[:1000] if left else ""


async def view(server: Server) -> View:
    """Read one server's local state. Raises NoAnswer."""
    responses: View = {}
    for path in ("/v1/kv/?recurse&stale", "/v1/session/list?stale", "/v1/catalog/nodes?stale"):
        answer = await server.ask("GET", path, timeout_s=20)
        if answer.status != 200:
            raise NoAnswer(f"{server.name} {path}: {answer.status}", sent=True)
        responses[path.partition("?")[0]] = (answer.index, answer.json())
    return responses


async def _equal(servers: Sequence[Server], last: Last) -> str:
    views = [await view(server) for server in servers]
    for server, other in zip(servers[1:], views[1:], strict=True):
        for path, expected in views[0].items():
            if other[path] != expected:
                return (
                    f"{path} differs between {servers[0].name} and {server.name}: {difference(expected, other[path])}"
                )
    return missing(views[0]["/v1/kv/"][1], last)


def difference(one: Any, other: Any) -> str:
    """Describe the difference between two (index, rows) pairs."""
    rows, other_rows = one[1], other[1]
    first, second = [row for row in rows if row not in other_rows], [row for row in other_rows if row not in rows]
    return f"index {one[0]} and {other[0]}, only in the first {first[:3]}, only in the second {second[:3]}"


def missing(rows: Sequence[Mapping[str, Any]], last: Last) -> str:
    """Describe the acknowledged writes that are missing from a state (invariant I10), or return ""."""
    stored = {row["Key"]: (base64.b64decode(row["Value"] or "").decode(), row["ModifyIndex"]) for row in rows}
    lost_writes = [
        f"{key} is {stored.get(key)}, was {(value, index)}"
        for key, (value, index) in last.items()
        if stored.get(key) != (None if value is None else (value, index))
    ]
    return f"I10 acknowledged writes lost: {len(lost_writes)}: {lost_writes[:5]}" if lost_writes else ""


async def _members(servers: Sequence[Server]) -> str:
    names = {server.name for server in servers}
    for server in servers:
        members: Any = await server.get("/v1/agent/members")
        alive = {member["Name"] for member in members if member["Status"] == 1}
        if alive != names:
            return f"{server.name} sees {[(member['Name'], member['Status']) for member in members]}"
        raft: Any = await server.get("/v1/operator/raft/configuration")
        voters = {peer["Node"] for peer in raft["Servers"] if peer["Voter"]}
        if voters != names or len(raft["Servers"]) != len(names):
            return f"{server.name} has raft members {raft['Servers']}"
        health: Any = await server.get("/v1/health/state/critical")
        if health:
            return f"{server.name} has critical checks {health}"[:1000]
    return ""
