"""Peerings with other clusters (docs/guides/peering.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Unpack

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    ReadOptions,
    command,
    omit_empty,
    quote_name,
    read_call,
    to_name_list,
    write_call,
)
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import parse_documents, parser_for

PEERING = "/v1/peering"


@dataclass(frozen=True, slots=True)
class Peering:
    """This cluster's side of a peering. `state` is PENDING, ESTABLISHING, ACTIVE, FAILING, DELETING or TERMINATED.

    `cause` describes the failure, if any, and `since` is when the leader first saw the current state. HashiCorp Consul
    reports neither.
    """

    name: str
    id: str
    state: str
    cause: str
    since: datetime | None
    imported_services: tuple[str, ...]
    exported_services: tuple[str, ...]
    meta: Mapping[str, str]


class Peerings(Group[M]):
    """Operations on cluster peerings. Available as `consul.peerings`.

    In every method, `name` is the local name for the other cluster.
    """

    @operation
    def generate_token(
        self,
        name: str,
        *,
        external_addresses: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        **options: Unpack[Options],
    ) -> Call[str]:
        """Generate a secret, single-use token that another cluster can use to peer with this one.

        If this cluster's servers are behind NAT, pass their reachable `host:port` addresses as `external_addresses`.
        """
        addresses = to_name_list("external_addresses", external_addresses)
        body = {"PeerName": name, **omit_empty(ServerExternalAddresses=addresses, Meta=meta)}
        return write_call("POST", f"{PEERING}/token", lambda reply: str(reply["PeeringToken"]), options, body)

    @operation
    def establish(
        self, name: str, peering_token: str, *, meta: Mapping[str, str] | None = None, **options: Unpack[Options]
    ) -> Call[None]:
        """Establish a peering with the cluster that generated `peering_token`."""
        body = {"PeerName": name, "PeeringToken": peering_token.strip(), **omit_empty(Meta=meta)}
        return command("POST", f"{PEERING}/establish", options, body, {"await-imports": True})

    @operation
    def get(self, name: str, **options: Unpack[ReadOptions]) -> Call[Peering | None]:
        """Return the peering with the given name, or None if it does not exist."""
        call = read_call(f"{PEERING}/{quote_name(name)}", _parse_optional_peering, options, accepted_statuses=MISSING)
        call.is_blocking = False  # a blocking query does not end when the state changes
        return call

    @operation
    def all(self, **options: Unpack[ReadOptions]) -> Call[list[Peering]]:
        """Return every peering."""
        call = read_call("/v1/peerings", lambda rows: [_parse_peering(row) for row in parse_documents(rows)], options)
        call.is_blocking = False
        return call

    @operation
    def delete(self, name: str, **options: Unpack[Options]) -> Call[None]:
        """Delete a peering. Both clusters then remove the data that they imported through it."""
        return command("DELETE", f"{PEERING}/{quote_name(name)}", options)


def _parse_peering(row: Mapping[str, Any]) -> Peering:
    status = row.get("StreamStatus") or {}
    # Consul's order changes from response to response, which a watch would report.
    services = {name: sorted(status.get(name) or ()) for name in ("ImportedServices", "ExportedServices")}
    return parser_for(Peering)({**row, **status, **services})


def _parse_optional_peering(row: Mapping[str, Any] | None) -> Peering | None:
    return None if row is None else _parse_peering(row)
