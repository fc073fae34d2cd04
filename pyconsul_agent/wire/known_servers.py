"""The format of `<data-dir>/serf/servers.json`, which lists the servers an agent has seen, including any that left.

    {"left": false, "servers": [{"id": "<node id>", "name": "server2", "address": "10.0.0.12:8301"}]}

Serf's own snapshot forgets members that left. If all servers left one by one, the last would have no peers to rejoin.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record, asdict

FILE_BYTES_MAX = 64 * 1024


class KnownServer(Record):
    """A server that the agent has seen. `address` is its LAN gossip address, `ip:port`."""

    id: str
    name: str
    address: str


class KnownServers(Record):
    """The file's contents. `left` means that the agent left deliberately and must not rejoin automatically."""

    servers: tuple[KnownServer, ...] = ()
    left: bool = False


def encode(servers: Iterable[KnownServer], *, left: bool) -> bytes:
    """Encode the contents of the file."""
    return json.dumps({"left": left, "servers": [asdict(server) for server in servers]}, indent=1).encode()


def decode(data: bytes) -> KnownServers:
    """Decode the contents of the file. Raises DecodeError if they are malformed."""
    try:
        document = json.loads(data)
        rows = [[row["id"], row["name"], row["address"]] for row in document["servers"]]
        has_left = document["left"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise DecodeError(f"invalid list of known servers: {type(error).__name__}: {error}") from error
    if not isinstance(has_left, bool) or not all(isinstance(value, str) and value for row in rows for value in row):
        raise DecodeError("invalid list of known servers: a value has the wrong type")
    return KnownServers(tuple(KnownServer(*row) for row in rows), has_left)
