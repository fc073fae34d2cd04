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
    command,
    quote_name,
    read_call,
    validate_index,
    write_call,
)
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import Document, list_parser, parse_document, parse_documents, parser_for

OPERATOR_PATH = "/v1/operator"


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
        return read_call("/v1/status/leader", lambda address: parser_for(str)(address) or None, options)

    @operation
    def peers(self, **options: Unpack[ReadOptions]) -> Call[list[str]]:
        """List the Raft addresses of the servers."""
        return read_call("/v1/status/peers", list_parser(str), options)

    @operation
    def servers(self, **options: Unpack[ReadOptions]) -> Call[list[RaftServer]]:
        """List the servers in the Raft configuration."""
        return read_call(
            f"{OPERATOR_PATH}/raft/configuration",
            lambda response: list_parser(RaftServer)(response["Servers"]),
            options,
        )

    @operation
    def remove_server(self, *, id: str = "", address: str = "", **options: Unpack[Options]) -> Call[None]:
        """Remove a dead server from the Raft configuration, by either ID or address."""
        return command("DELETE", f"{OPERATOR_PATH}/raft/peer", options, query={"id": id, "address": address})

    @operation
    def transfer_leadership(self, id: str = "", **options: Unpack[Options]) -> Call[None]:
        """Transfer leadership to the server with this ID, or by default to any other voter."""
        return command("POST", f"{OPERATOR_PATH}/raft/transfer-leader", options, query={"id": id})

    @operation
    def autopilot(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return autopilot's configuration."""
        return read_call(f"{OPERATOR_PATH}/autopilot/configuration", parse_document, options)

    @operation
    def set_autopilot(
        self, configuration: Document, *, cas: int | None = None, **options: Unpack[Options]
    ) -> Call[bool]:
        """Replace autopilot's configuration, and return whether it was written.

        With `cas`, the write succeeds only if the configuration's `ModifyIndex` still equals `cas`.
        """
        path = f"{OPERATOR_PATH}/autopilot/configuration"
        return write_call("PUT", path, parser_for(bool), options, configuration, {"cas": validate_index(cas)})

    @operation
    def health(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return the servers' health: `Healthy`, `FailureTolerance`, `Servers`."""
        return read_call(
            f"{OPERATOR_PATH}/autopilot/health",
            parse_document,
            options,
            accepted_statuses=(HTTPStatus.TOO_MANY_REQUESTS,),
        )

    @operation
    def state(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return autopilot's full view of the servers."""
        return read_call(f"{OPERATOR_PATH}/autopilot/state", parse_document, options)

    @operation
    def usage(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Count the nodes, services and instances, by datacenter."""
        return read_call(f"{OPERATOR_PATH}/usage", lambda response: parse_document(response["Usage"]), options)

    @operation
    def keyrings(self, **options: Unpack[ReadOptions]) -> Call[list[Keyring]]:
        """List the gossip keys of every pool."""
        return read_call(f"{OPERATOR_PATH}/keyring", list_parser(Keyring), options)

    @operation
    def install_key(self, key: str, **options: Unpack[Options]) -> Call[None]:
        """Install a gossip key on every member."""
        return command("POST", f"{OPERATOR_PATH}/keyring", options, {"Key": key})

    @operation
    def use_key(self, key: str, **options: Unpack[Options]) -> Call[None]:
        """Make an installed gossip key the primary key."""
        return command("PUT", f"{OPERATOR_PATH}/keyring", options, {"Key": key})

    @operation
    def remove_key(self, key: str, **options: Unpack[Options]) -> Call[None]:
        """Remove a gossip key from every member. The primary key cannot be removed."""
        return command("DELETE", f"{OPERATOR_PATH}/keyring", options, {"Key": key})

    @operation
    def coordinates(self, node: str | None = None, **options: Unpack[ReadOptions]) -> Call[list[Document]]:
        """List the network coordinates of all nodes, or only of the given node."""
        path = "/v1/coordinate/nodes" if node is None else f"/v1/coordinate/node/{quote_name(node)}"
        return read_call(path, parse_documents, options, accepted_statuses=MISSING)

    @operation
    def wan_coordinates(self, **options: Unpack[ReadOptions]) -> Call[list[Document]]:
        """List the WAN coordinates of the servers in each datacenter."""
        return read_call("/v1/coordinate/datacenters", parse_documents, options)


class Snapshots(Group[M]):
    """Operations on snapshots. Available as `consul.snapshots`.

    These methods hold the whole archive in memory. The `consul snapshot` command streams archives of any size.
    """

    @operation
    def save(self, **options: Unpack[ReadOptions]) -> Call[bytes]:
        """Return an archive of the servers' whole state."""
        call = read_call("/v1/snapshot", bytes, options, is_raw=True)
        call.is_blocking = False
        return call

    @operation
    def restore(self, archive: bytes, **options: Unpack[Options]) -> Call[None]:
        """Replace the cluster's entire state with the contents of a snapshot archive."""
        if not isinstance(archive, bytes):
            raise TypeError(f"an archive must be bytes, not {type(archive).__name__}")
        return command("PUT", "/v1/snapshot", options, archive)
