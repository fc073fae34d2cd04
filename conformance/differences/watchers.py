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
from tests.support.waiting import holds_within

REFRESHED_PATHS = re.compile(
    r"/v1/(health/(service|connect|ingress)/|catalog/(service|connect)|discovery-chain|.*/match\?)"
)
"""Reads that an agent keeps up to date in the background under `?cached`."""


def lean(value: Any) -> Any:
    """Return the value without its empty fields, which Consul's streams represent differently."""
    if isinstance(value, dict):
        return {key: rest for key in value if (rest := lean(value[key]))}
    return in_order([lean(element) for element in value]) if isinstance(value, list) else value


def _agree(reply: Reply, other: Reply) -> bool:
    return bool(reply.body == other.body or lean(reply.body) == lean(other.body))


class Watchers:
    """Keeps a blocking query open on one agent for each read."""

    def __init__(self, agent: Agent, caller: Caller) -> None:
        self._agent, self._caller = agent, caller
        self._parked_queries: dict[Request, tuple[HTTPConnection, Reply]] = {}
        self._expected: dict[Request, Any] = {}

    def close(self) -> None:
        """Close all blocking queries."""
        self._expected.clear()
        while self._parked_queries:
            self._parked_queries.popitem()[1][0].close()

    def index(self, read: Request) -> int:
        """Return the index that the query is blocking on."""
        return self._parked_queries[read][1].index if read in self._parked_queries else 0

    def follows(self, read: Request, now: Reply, timeout_s: float) -> bool:
        """Return whether the blocking query catches up with `now`. If it does not, restart it from there."""
        while read in self._parked_queries:
            connection, last_reply = self._parked_queries[read]
            is_current = _agree(last_reply, now)
            may_wake = now.index > last_reply.index or "/health/" in read.path  # Consul streams these
            if not select.select([connection.sock], [], [], timeout_s if may_wake and not is_current else 0)[0]:
                if not is_current and timeout_s:
                    connection.close()
                    self._park(read, now, connection)
                return is_current
            if (last_reply := self._caller.normalized(receive(connection), read)).index:
                self._park(read, last_reply, connection)
            else:
                self._parked_queries.pop(read)[0].close()
        if now.index:
            self._park(read, now, self._agent.connect())
        return True

    def cache_follows(self, read: Request, now: Reply, timeout_s: float) -> bool:
        """Return whether the `?cached` read catches up with `now` after a change."""
        cached_read = replace(read, path=with_option(read.path, "cached"))
        is_new, self._expected[read] = self._expected.get(read) != now.body, now.body
        return not is_new or holds_within(lambda: _agree(self._caller.read(cached_read), now), timeout_s, every_s=0.02)

    def _park(self, read: Request, last_reply: Reply, connection: HTTPConnection) -> None:
        headers = {"X-Consul-Token": read.token} if read.token else {}
        self._parked_queries[read] = connection, last_reply
        connection.request("GET", with_option(read.path, f"index={last_reply.index}&wait=10m"), None, headers)
