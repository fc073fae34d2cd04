"""Checks that blocking queries and cached reads eventually see every change that a plain read shows."""

from __future__ import annotations

import re
import select
from dataclasses import replace
from http.client import HTTPConnection
from typing import Any

from conformance.differences.agents import Agent, receive
from conformance.differences.caller import Caller, in_order
from conformance.differences.messages import Reply, Request, with_option
from tests.support.waiting import until

REFRESHED = re.compile(r"/v1/(health/(service|connect|ingress)/|catalog/(service|connect)|discovery-chain|.*/match\?)")
"""Reads that an agent keeps up to date in the background under `?cached`."""


def lean(value: Any) -> Any:
    """Return the value without its empty fields, which Consul's streams represent differently."""
    if isinstance(value, dict):
        return {key: rest for key in value if (rest := lean(value[key]))}
    return in_order([lean(each) for each in value]) if isinstance(value, list) else value


def _agree(one: Reply, other: Reply) -> bool:
    return bool(one.body == other.body or lean(one.body) == lean(other.body))


class Watchers:
    """Keeps a blocking query open on one agent for each read."""

    def __init__(self, agent: Agent, caller: Caller) -> None:
        self._agent, self._caller = agent, caller
        self._parked: dict[Request, tuple[HTTPConnection, Reply]] = {}
        self._expected: dict[Request, Any] = {}

    def close(self) -> None:
        """Close all blocking queries."""
        self._expected.clear()
        while self._parked:
            self._parked.popitem()[1][0].close()

    def index(self, read: Request) -> int:
        """Return the index that the query is blocking on."""
        return self._parked[read][1].index if read in self._parked else 0

    def follows(self, read: Request, now: Reply, timeout_s: float) -> bool:
        """Return whether the blocking query catches up with `now`. If it does not, restart it from there."""
        while read in self._parked:
            connection, seen = self._parked[read]
            knows = _agree(seen, now)
            may_wake = now.index > seen.index or "/health/" in read.path  # Consul streams these
            if not select.select([connection.sock], [], [], timeout_s if may_wake and not knows else 0)[0]:
                if not knows and timeout_s:
                    connection.close()
                    self._park(read, now, connection)
                return knows
            if (seen := self._caller.normalized(receive(connection), read)).index:
                self._park(read, seen, connection)
            else:
                self._parked.pop(read)[0].close()
        if now.index:
            self._park(read, now, self._agent.connect())
        return True

    def cache_follows(self, read: Request, now: Reply, timeout_s: float) -> bool:
        """Return whether the `?cached` read catches up with `now` after a change."""
        cached = replace(read, path=with_option(read.path, "cached"))
        is_new, self._expected[read] = self._expected.get(read) != now.body, now.body
        return not is_new or until(lambda: _agree(self._caller.read(cached), now), timeout_s, every_s=0.02)

    def _park(self, read: Request, seen: Reply, connection: HTTPConnection) -> None:
        headers = {"X-Consul-Token": read.token} if read.token else {}
        self._parked[read] = connection, seen
        connection.request("GET", with_option(read.path, f"index={seen.index}&wait=10m"), None, headers)
