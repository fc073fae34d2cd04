"""Requests as both agents get them, and their replies.

Placeholders stand for what differs between agents: `<current>` is the row's ModifyIndex, `<self>` the agent's address,
and `<session1>` what the request with that name in `makes` returned.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]

ROOT, ABSENT, *_FIXED = (f"{n:08x}-0000-4000-8000-000000000000" for n in range(0xA0, 0xAC))
NODE_IDS, SECRETS, ACCESSORS, AGENT_IDS = _FIXED[:3], _FIXED[3:5], _FIXED[5:7], _FIXED[7:]
SNAPSHOT = "/v1/snapshot"
PEER = "p"
"""The name of the peering, at both of its ends."""
PEER_CLUSTER = "000000b0-0000-4000-8000-000000000000"
"""The ID in the peer's trust domain."""
JUST_BEFORE = "<a snapshot taken just before>"


@dataclass(frozen=True)
class Request:
    """An HTTP request; with the method `A` or `SRV` a DNS question; with `ENVOY` the xDS resources of a proxy."""

    method: str
    path: str
    body: Any = None
    token: str = ""
    makes: str = ""
    """The placeholder for the ID or archive in the answer."""
    route: str = ""
    """Of a read: its path without names."""
    stored: bool = False
    """Of a read: whether it shows rows as they are stored."""

    def __str__(self) -> str:
        words = [self.method, self.path, "" if self.body is None else json.dumps(self.body)]
        words += [self.token and f"(token {self.token})", self.makes and f"-> {self.makes}"]
        return " ".join(filter(None, words))

    @property
    def is_local(self) -> bool:
        """Whether it concerns the agent's own services, which follow the servers' state with a delay."""
        return self.method == "ENVOY" or self.path.startswith("/v1/agent/")

    @property
    def is_imported(self) -> bool:
        """Whether it is asked at the cluster peer, whose rows also follow with a delay."""
        return self.path.endswith((f"peer={PEER}", f".{PEER}.peer"))


@dataclass(frozen=True)
class Reply:
    """`index` is X-Consul-Index."""

    status: int
    body: Any
    index: int = 0


def with_option(path: str, option: str) -> str:
    """The path with one more parameter."""
    return f"{path}{'&' if '?' in path else '?'}{option}"
