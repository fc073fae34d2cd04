"""What applications that never retry notice of a forgetful router and of a slow line."""

from functools import partial

import pytest

from conformance.differences.network_faults import forget_connections, transfer_on_slow_line
from conformance.differences.outage_machines import SimulatedMachines
from conformance.differences.outages import CLIENT, SERVERS, Scenario
from pyconsul_agent.sim.world import World
from tests.support.tiers import seed_params

pytestmark = pytest.mark.parametrize("seed", seed_params([1, 7], pytest.mark.heavy, long=10))
"""With seed 7, a late lookup moves the client to a server to which it has no connection yet."""

LATE_LOOKUP = f"at {CLIENT}: DNS: no response"
"""A resolver waits only 5 s, which both faults can exceed once."""


def simulate(seed, role, fault):
    """Return what the applications at the client or at a follower notice of `fault(machines, agent)`."""

    async def whole(machines):
        cluster = machines.cluster
        scenario = Scenario(machines.site, pause_s=1.0, burst_pause_s=0.05)
        await scenario.wait_until_healthy()
        follower = next(name for name in SERVERS[1:] if name != cluster.leader.name)
        agent = CLIENT if role == "client" else follower
        async with scenario.running((agent,), idle_s=cluster.world.draw("idle").uniform(1, 30)):
            outcome = await scenario.observe(partial(fault, machines, agent))
        await cluster.stop()
        assert cluster.bug_log_lines == []
        assert outcome.write_count > 0
        return outcome

    with World(seed) as world:
        return world.run(whole(SimulatedMachines(world, has_remote_server=False)))


@pytest.mark.parametrize(("role", "within_s"), [("client", 8), ("follower", 10)])
def test_forgetful_router_fails_only_the_write_in_flight(seed, role, within_s):
    outcome = simulate(seed, role, forget_connections)
    assert outcome.lost_locks + outcome.wrong_results == []
    assert outcome.read_errors in ([], [LATE_LOOKUP])
    assert len(outcome.write_errors) <= 1
    assert max(outcome.slowest_request_s, outcome.slowest_change_s) < within_s


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_large_values_on_a_slow_line_only_delay_requests(seed, method):
    outcome = simulate(seed, "client", lambda machines, _: transfer_on_slow_line(machines, method))
    assert outcome.lost_locks + outcome.wrong_results + outcome.write_errors == []
    assert outcome.read_errors in ([], [LATE_LOOKUP])
