"""The leader retires only machines that are gone, also when they return between the probe and the write."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from pyconsul_agent.errors import LivenessUnknown, NoLeader, RPCError
from pyconsul_agent.ops.cluster.enrollment.server import retirement, stages
from pyconsul_agent.ops.cluster.enrollment.server.retirement import Retirement
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import Departures, Machine, OperatorRequest
from tests.unit.ops.enrollment.enrollment_guards_support import TRUST, Leader
from tests.unit.server.blocking_support import run

MACHINE = Machine(name="m", role="client", fingerprint="a" * 64, retire_after_s=60)
SUCCESSOR = replace(MACHINE, fingerprint="b" * 64)


def retirement_on(leader, *, is_ready=True):
    leader.env = MagicMock(token_bytes=bytes)
    leader.env.clock.monotonic.return_value = 0.0
    agreed_time = MagicMock(certain_s=lambda: 100, estimate_s=lambda: 100)
    parts = (leader.rows, leader.machine_list, leader.presence, AsyncMock())
    return Retirement(leader.env, MagicMock(), agreed_time, MagicMock(), *parts, lambda: is_ready)


def enroll_while_waiting(leader, machine):
    async def enroll():
        await leader.rows.put(machine)

    leader.while_waiting = enroll


def test_retirement_requires_ready_leader():
    with pytest.raises(NoLeader):
        run(retirement_on(Leader(MACHINE), is_ready=False).retire(OperatorRequest(subject="m")))


@pytest.mark.parametrize("event", ["enrolled", "replaced", "returned"])
def test_machine_that_appears_after_the_probe_is_not_retired(event):
    leader = Leader() if event == "enrolled" else Leader(MACHINE)
    if event == "returned":
        leader.presence.is_alive.return_value = True
    else:
        enroll_while_waiting(leader, SUCCESSOR)
    with pytest.raises(RPCError, match="has just enrolled or returned"):
        run(retirement_on(leader).retire(OperatorRequest(subject="m")))
    assert leader.rows.machine("m") is not None


@pytest.mark.parametrize("event", ["none", "not overdue", "arriving", "responds", "undecided", "replaced", "returned"])
def test_ephemeral_machine_is_retired_only_if_it_stays_gone(event):
    leader = Leader(MACHINE)
    presence = leader.presence
    presence.absent_s.return_value = 59 if event == "not overdue" else 60
    presence.may_be_arriving.return_value = event == "arriving"
    presence.is_machine_alive.return_value = event == "responds"
    if event == "undecided":
        presence.is_machine_alive.side_effect = LivenessUnknown("gossip reports it alive")
    elif event == "replaced":
        enroll_while_waiting(leader, SUCCESSOR)
    elif event == "returned":
        leader.while_waiting.side_effect = lambda: setattr(presence.absent_s, "return_value", 0)
    run(retirement_on(leader).clean_up())
    assert (leader.rows.machine("m") is None) == (event == "none")


@pytest.mark.parametrize(("stage", "is_trimmed"), [("", True), ("spread", False)])
def test_removed_keys_are_trimmed_only_when_not_rotating(stage, is_trimmed):
    leader = Leader(stage=stage, removed=tuple(f"{number:064x}" for number in range(stages.REMOVED_KEYS_MAX + 1)))
    run(retirement_on(leader).clean_up())
    assert leader.machine_list.publish.called == is_trimmed


@pytest.mark.parametrize(
    "event", ["none", "too early", "rotation", "new generation", "Consul agent", "expired Consul agent"]
)
def test_retirement_rotates_gossip_key_only_when_safe(event):
    consul_agent = Machine(
        name="c", role="consul", ends={"Consul agent": 101, "expired Consul agent": 100}.get(event, 0)
    )
    departures = Departures(gossip_key=stages.gossip_key_digest(TRUST))
    leader = Leader(departures, consul_agent, stage="spread" if event == "rotation" else "")
    duty = retirement_on(leader)
    run(duty.clean_up())
    leader.env.clock.monotonic.return_value = retirement.GOSSIP_KEY_KEPT_S - (event == "too early")
    if event == "new generation":
        enroll_while_waiting(leader, replace(TRUST, generation=11))
    run(duty.clean_up())
    assert leader.machine_list.publish.called == (event in ("none", "expired Consul agent"))
