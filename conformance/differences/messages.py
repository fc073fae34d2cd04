"""The requests sent to both agents, and their replies.

Placeholders stand for values that differ between agents. `<current>` is the row's ModifyIndex, `<self>` is the agent's
address, and `<session1>` is the result of the request whose `makes` has that name.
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
RELOAD, RESTART = "RELOAD", "RESTART"
"""The methods of steps whose body replaces the agent's file of definitions. Without a body, the file stays."""
OVERRIDE = "OVERRIDE"
"""The method of a step that gives a local service other tags in the catalog, if the service allows that."""
SYNCED = "SYNCED"
"""The method of a read of what the agent has synced to the catalog. Indexes are ignored, as syncs may repeat."""
JUST_BEFORE = "<a snapshot taken just before>"


@dataclass(frozen=True)
class Request:
    """An HTTP request, a DNS query (method `A` or `SRV`), or a request for a proxy's xDS resources (`ENVOY`)."""

    method: str
    path: str
    body: Any = None
    token: str = ""
    makes: str = ""
    """The placeholder for the ID or archive in the response."""
    route: str = ""
    """For a read, the path with object names removed."""
    stored: bool = False
    """For a read, whether it returns rows as they are stored."""

    def __str__(self) -> str:
        words = [self.method, self.path, "" if self.body is None else json.dumps(self.body)]
        words += [self.token and f"(token {self.token})", self.makes and f"-> {self.makes}"]
        return " ".join(filter(None, words))

    @property
    def is_local(self) -> bool:
        """Whether the request concerns the agent's own services, which lag behind the servers' state."""
        return self.method in ("ENVOY", SYNCED) or self.path.startswith("/v1/agent/")

    @property
    def is_imported(self) -> bool:
        """Whether the request goes to the cluster peer, whose imported rows lag behind."""
        return self.path.endswith((f"peer={PEER}", f".{PEER}.peer"))


@dataclass(frozen=True)
class Reply:
    """An agent's reply. `index` is the X-Consul-Index header."""

    status: int
    body: Any
    index: int = 0


def with_option(path: str, option: str) -> str:
    """Return the path with a query parameter added."""
    return f"{path}{'&' if '?' in path else '?'}{option}"
