"""Cluster administration: Raft, autopilot, the gossip keyring, network coordinates and snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Unpack

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    ReadOptions,
    checked_index,
    command,
    escaped,
    reading,
    writing,
)
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import Document, document, documents, many, one

OPERATOR = "/v1/operator"


@dataclass(frozen=True, slots=True)
class RaftServer:
    """A server in the Raft configuration."""

    id: str
    node: str
    address: str
    leader: bool
    voter: bool


@dataclass(frozen=True, slots=True)
class Keyring:
    """The gossip keys of one pool, each with the number of members that have it."""

    datacenter: str
    wan: bool
    num_nodes: int
    keys: Mapping[str, int] = field(repr=False)


class Operator(Group[M]):
    """Operations for cluster administration. Available as `consul.operator`."""

    @operation
    def leader(self, **options: Unpack[ReadOptions]) -> Call[str | None]:
        """Return the leader's Raft address, or None if there is no leader."""
        return reading("/v1/status/leader", lambda address: one(str)(address) or None, options)

    @operation
    def peers(self, **options: Unpack[ReadOptions]) -> Call[list[str]]:
        """List the Raft addresses of the servers."""
        return reading("/v1/status/peers", many(str), options)

    @operation
    def servers(self, **options: Unpack[ReadOptions]) -> Call[list[RaftServer]]:
        """List the servers in the Raft configuration."""
        return reading(f"{OPERATOR}/raft/configuration", lambda found: many(RaftServer)(found["Servers"]), options)

    @operation
    def remove_server(self, *, id: str = "", address: str = "", **options: Unpack[Options]) -> Call[None]:
        """Remove a dead server from the Raft configuration, by either ID or address."""
        return command("DELETE", f"{OPERATOR}/raft/peer", options, query={"id": id, "address": address})

    @operation
    def transfer_leadership(self, id: str = "", **options: Unpack[Options]) -> Call[None]:
        """Transfer leadership to the server with this ID, or by default to any other voter."""
        return command("POST", f"{OPERATOR}/raft/transfer-leader", options, query={"id": id})

    @operation
    def autopilot(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return autopilot's configuration."""
        return reading(f"{OPERATOR}/autopilot/configuration", document, options)

    @operation
    def set_autopilot(
        self, configuration: Document, *, cas: int | None = None, **options: Unpack[Options]
    ) -> Call[bool]:
        """Replace autopilot's configuration, and return whether it was written.

        With `cas`, the write succeeds only if the configuration's `ModifyIndex` still equals `cas`.
        """
        path = f"{OPERATOR}/autopilot/configuration"
        return writing("PUT", path, one(bool), options, configuration, {"cas": checked_index(cas)})

    @operation
    def health(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return the servers' health: `Healthy`, `FailureTolerance`, `Servers`."""
        return reading(f"{OPERATOR}/autopilot/health", document, options, accepted=(HTTPStatus.TOO_MANY_REQUESTS,))

    @operation
    def state(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return autopilot's full view of the servers."""
        return reading(f"{OPERATOR}/autopilot/state", document, options)

    @operation
    def usage(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Count the nodes, services and instances, by datacenter."""
        return reading(f"{OPERATOR}/usage", lambda found: document(found["Usage"]), options)

    @operation
    def keyrings(self, **options: Unpack[ReadOptions]) -> Call[list[Keyring]]:
        """List the gossip keys of every pool."""
        return reading(f"{OPERATOR}/keyring", many(Keyring), options)

    @operation
    def install_key(self, key: str, **options: Unpack[Options]) -> Call[None]:
        """Install a gossip key on every member."""
        return command("POST", f"{OPERATOR}/keyring", options, {"Key": key})

    @operation
    def use_key(self, key: str, **options: Unpack[Options]) -> Call[None]:
        """Make an installed gossip key the primary key."""
        return command("PUT", f"{OPERATOR}/keyring", options, {"Key": key})

    @operation
    def remove_key(self, key: str, **options: Unpack[Options]) -> Call[None]:
        """Remove a gossip key from every member. The primary key cannot be removed."""
        return command("DELETE", f"{OPERATOR}/keyring", options, {"Key": key})

    @operation
    def coordinates(self, node: str | None = None, **options: Unpack[ReadOptions]) -> Call[list[Document]]:
        """List the network coordinates of all nodes, or only of the given node."""
        path = "/v1/coordinate/nodes" if node is None else f"/v1/coordinate/node/{escaped(node)}"
        return reading(path, documents, options, accepted=MISSING)

    @operation
    def wan_coordinates(self, **options: Unpack[ReadOptions]) -> Call[list[Document]]:
        """List the WAN coordinates of the servers in each datacenter."""
        return reading("/v1/coordinate/datacenters", documents, options)


class Snapshots(Group[M]):
    """Operations on snapshots. Available as `consul.snapshots`.

    These methods hold the whole archive in memory. The `consul snapshot` command streams archives of any size.
    """

    @operation
    def save(self, **options: Unpack[ReadOptions]) -> Call[bytes]:
        """Return an archive of the servers' whole state."""
        call = reading("/v1/snapshot", bytes, options, is_raw=True)
        call.is_blocking = False
        return call

    @operation
    def restore(self, archive: bytes, **options: Unpack[Options]) -> Call[None]:
        """Replace the cluster's entire state with the contents of a snapshot archive."""
        if not isinstance(archive, bytes):
            raise TypeError(f"an archive must be bytes, not {type(archive).__name__}")
        return command("PUT", "/v1/snapshot", options, archive)
