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
    escaped,
    given,
    listed,
    reading,
    writing,
)
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import documents, one

PEERING = "/v1/peering"


@dataclass(frozen=True, slots=True)
class Peering:
    """This cluster's end of a peering. `state` is PENDING, ESTABLISHING, ACTIVE, FAILING, DELETING or TERMINATED.

    `cause` says what fails, and `since` when the leader first saw this state. HashiCorp's Consul reports neither.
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
    """`consul.peerings`. Each `name` is this cluster's name for the other one."""

    @operation
    def generate_token(
        self,
        name: str,
        *,
        external_addresses: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        **options: Unpack[Options],
    ) -> Call[str]:
        """Return a secret with which another cluster can peer with this one, once.

        `external_addresses` are the `host:port` at which it reaches these servers, if they are behind NAT.
        """
        addresses = listed("external_addresses", external_addresses)
        body = {"PeerName": name, **given(ServerExternalAddresses=addresses, Meta=meta)}
        return writing("POST", f"{PEERING}/token", lambda reply: str(reply["PeeringToken"]), options, body)

    @operation
    def establish(
        self, name: str, peering_token: str, *, meta: Mapping[str, str] | None = None, **options: Unpack[Options]
    ) -> Call[None]:
        """Peer with the cluster that has generated `peering_token`."""
        body = {"PeerName": name, "PeeringToken": peering_token.strip(), **given(Meta=meta)}
        return command("POST", f"{PEERING}/establish", options, body, {"await-imports": True})

    @operation
    def get(self, name: str, **options: Unpack[ReadOptions]) -> Call[Peering | None]:
        """Return one peering, or None."""
        call = reading(f"{PEERING}/{escaped(name)}", _optional_peering, options, accepted=MISSING)
        call.is_blocking = False  # a blocking query does not end when the state changes
        return call

    @operation
    def all(self, **options: Unpack[ReadOptions]) -> Call[list[Peering]]:
        """Return every peering."""
        call = reading("/v1/peerings", lambda rows: [_peering(row) for row in documents(rows)], options)
        call.is_blocking = False
        return call

    @operation
    def delete(self, name: str, **options: Unpack[Options]) -> Call[None]:
        """Delete a peering. Both clusters then remove what they have imported through it."""
        return command("DELETE", f"{PEERING}/{escaped(name)}", options)


def _peering(row: Mapping[str, Any]) -> Peering:
    status = row.get("StreamStatus") or {}
    # Consul's order changes from response to response, which a watch would report.
    services = {name: sorted(status.get(name) or ()) for name in ("ImportedServices", "ExportedServices")}
    return one(Peering)({**row, **status, **services})


def _optional_peering(row: Mapping[str, Any] | None) -> Peering | None:
    return None if row is None else _peering(row)
