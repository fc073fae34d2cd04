"""An agent's waits fail when no server reports a leader, and only then."""

import asyncio

import pytest

from pyconsul_agent.errors import NoLeader
from pyconsul_agent.lock_deadlines import LockDeadlines
from pyconsul_agent.runtime.rpc.leader_contact import LeaderContact
from pyconsul_agent.sim.world import World
from tests.support.memory_net import Recorder


def wait_a_minute(ask_leader):
    async def scenario():
        contact = LeaderContact(lambda: ["first", "second"], ask_leader, LockDeadlines().client_search_s, Recorder())
        async with asyncio.TaskGroup() as group:
            checks = group.create_task(contact.run())
            try:
                return await contact.guard(asyncio.sleep(60, "reply"))
            except NoLeader:
                return "no leader"
            finally:
                checks.cancel()

    with World(1) as world:
        return world.run(scenario())


@pytest.mark.parametrize(
    ("first_s", "second_s", "outcome"), [(6, 6, "reply"), (100, 0, "reply"), (100, 100, "no leader")]
)
def test_one_responsive_server_is_enough_even_if_it_is_slow(first_s, second_s, outcome):
    def ask_leader(server):
        return asyncio.sleep(first_s if server == "first" else second_s, "10.0.0.1:8300")

    assert wait_a_minute(ask_leader) == outcome


@pytest.mark.parametrize(("election_s", "outcome"), [(6.9, "reply"), (9, "no leader")])
def test_wait_outlasts_an_election_within_the_hold_timeout(election_s, outcome):
    asked_at = []

    async def ask_leader(server):
        asked_at.append(asyncio.get_running_loop().time())
        return "10.0.0.1:8300" if asked_at[-1] - asked_at[0] > election_s else ""

    assert wait_a_minute(ask_leader) == outcome
