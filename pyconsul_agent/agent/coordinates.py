"""Periodically sends this node's network coordinate to the servers."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from pyconsul_agent.agent.delegate import Delegate
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConsulError, Forbidden
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.methods import COORDINATE_UPDATE
from pyconsul_agent.structs.requests import CoordinateUpdateRequest

INTERVAL_S_MIN = 15.0
RATE_PER_S = 64.0
PROTOCOL_MIN = 3


def interval_s(members: int) -> float:
    """Return the update interval at which the whole cluster sends at most `RATE_PER_S` updates per second."""
    return max(INTERVAL_S_MIN, members / RATE_PER_S)


def servers_support_coordinates(members: Sequence[Member]) -> bool:
    """Return whether there are live servers and all of them speak a protocol version that supports coordinates."""
    servers = [
        member for member in members if member.tags.get("role") == "consul" and member.status is MemberStatus.ALIVE
    ]
    return bool(servers) and all(
        member.tags.get("vsn_max", "0").isdigit() and int(member.tags["vsn_max"]) >= PROTOCOL_MIN for member in servers
    )


async def send_coordinates(
    delegate: Delegate,
    log: Log,
    rng: random.Random,
    *,
    datacenter: str,
    node: str,
    token: Callable[[], str],
    on_verdict: Callable[[str, bool], None] = lambda secret, is_allowed: None,
) -> None:
    """Send updates until cancelled. A failed update is logged and superseded by the next one.

    `on_verdict` is called with the token and whether it may write the node, since this is an idle agent's only write.
    """
    while True:
        members = delegate.lan_members()
        pause_s = interval_s(len(members))
        await sleep(pause_s + rng.uniform(0, pause_s))
        if not servers_support_coordinates(delegate.lan_members()):
            continue
        request = CoordinateUpdateRequest(
            datacenter=datacenter, node=node, coord=delegate.lan_coordinate(), token=token()
        )
        try:
            await delegate.call(COORDINATE_UPDATE, request)
        except ConsulError as error:
            log.error("Coordinate update error", error=str(error))
            if isinstance(error, Forbidden):
                on_verdict(request.token, False)
        else:
            on_verdict(request.token, True)
