"""Findings about cluster peerings."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.structs.observations import Observations
from pyconsul_agent.structs.peering import PeeringState, StreamStatus

FAULTS_PER_RULE_MAX = 10


def peering_faults(observations: Observations) -> Iterator[Condition]:
    """Report problems with cluster peerings.

    These are only warnings, because this cluster still works and serves the last known state of its imported services.
    """
    yield from islice(_stream_faults(observations), FAULTS_PER_RULE_MAX)
    for peer, referrer in islice(observations.server.unknown_peers.items(), FAULTS_PER_RULE_MAX):
        yield Condition(
            "peer-unknown", "", f"{referrer} refers to the peer {peer}, but no peering has that name.", peer
        )
    if problem := observations.server.peering_port_problem:
        yield Condition(
            "peering-port-closed", observations.node, f"The server cannot accept cluster peers ({problem})."
        )


def _stream_faults(observations: Observations) -> Iterator[Condition]:
    for peering in observations.server.peerings:
        name = peering.name
        cause = (peering.stream_status or StreamStatus()).cause
        if peering.state == PeeringState.TERMINATED:
            yield Condition("peering-terminated", "", f"The peer {name} deleted this peering.", name)
        elif peering.state == PeeringState.ACTIVE and cause:
            yield Condition("peering-failing", "", f"Exporting to the peer {name} is failing ({cause}).", name)
        elif peering.state in (PeeringState.FAILING, PeeringState.ESTABLISHING):
            summary = f"The peering with {name} is failing ({cause}). Its services may be outdated."
            yield Condition("peering-failing", "", summary, name)
