"""Authorizes callers of a service from a local copy of its intentions, since a handshake cannot wait for the agent."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.errors import APIError
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.wire.spiffe import Identity

ANY = "*"
ATTEMPTS_MAX = 5
RETRY_S = 0.1


class Decision(NamedTuple):
    """An authorization decision, equivalent to a response from `/v1/agent/connect/authorize`."""

    allowed: bool
    reason: str


def decisions_by_source(matches: Sequence[Mapping[str, Any]]) -> dict[str, Decision]:
    """Map each source to its decision, given a destination's intentions with the highest precedence first.

    The key ANY covers all other sources.
    """
    decisions: dict[str, Decision] = {}
    for row in matches:
        if row.get("SourcePeer") or (row.get("SourceNS") or ANY) not in ("default", ANY):
            continue
        source = row["SourceName"]
        action = "HTTP permissions" if row.get("Permissions") else row.get("Action")
        reason = f"Matched intention: {source} => {row['DestinationName']} ({action})"
        decisions.setdefault(source, Decision(action == "allow", reason))
        if source == ANY:
            break
    return decisions


async def default_decision(caller: Caller, own_identity: Identity) -> Decision:
    """Fetch the agent's decision for a source that matches no intention. Raises ConsulError, but never APIError."""
    body = json.dumps(
        {"Target": own_identity.name, "ClientCertURI": own_identity._replace(name=str(uuid.uuid4())).uri}
    ).encode()
    for _ in range(ATTEMPTS_MAX):
        try:
            response = (await caller.ask("POST", "/v1/agent/connect/authorize", body=body)).json()
        except APIError as error:  # an APIError would look like a server outage and keep the old intentions
            raise ConsulError(f"the default policy is unknown: {error}") from error
        if not response["Reason"].startswith("Matched"):
            return Decision(response["Authorized"] is True, response["Reason"])
        await sleep(RETRY_S)  # the agent has cached a wildcard intention that the servers did not list
    raise ConsulError(f"the default policy is unknown: {response['Reason']}")
