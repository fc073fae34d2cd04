"""`-join` and `-join-wan` while no member responds, in virtual time."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from pyconsul_agent.agent.joining import JoinFailed
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.app.joins import Joins
from pyconsul_agent.errors import IDTaken, NetError
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.structs.member import Member, MemberStatus
from tests.support.loops import run_sim
from tests.unit.app.unsupported_support import IP, make_options

KEYS = ["start_join", "start_join_wan"]
REFUSED = NetError("connection refused")


def start(outcomes, **flags):
    """Run an hour in which the joins have these outcomes. Return their count, the reasons to exit, and the log."""
    join = AsyncMock(side_effect=outcomes)
    node = Mock(join_lan=join, join_wan=join, is_seeking_servers=False, name_taken_by=None)
    node.lan_members.return_value = [Member(name="self", address=IP, port=8301, status=MemberStatus.ALIVE)]
    log = Mock()
    reasons = []

    async def scenario(world):
        tasks = TaskOwner(log)
        await Joins(make_options(**flags), make_env(world, world.host(IP)), node, log).start(tasks, reasons.append)
        await asyncio.sleep(3600)
        assert len(tasks) == 0

    run_sim(1, scenario)
    assert all(call.args == (("peer",),) for call in join.await_args_list)
    return join.await_count, reasons, log


@pytest.mark.parametrize("key", KEYS)
def test_join_is_retried_until_a_member_responds(key):
    attempts, reasons, _ = start([REFUSED] * 40 + [1], server=True, **{key: ["peer"]})
    assert (attempts, reasons) == (41, [])


def test_server_that_is_alone_keeps_warning():
    _, _, log = start([REFUSED] * 5 + [1], server=True, bootstrap=True, retry_join=["peer"])
    assert log.warn.call_count == 5


def test_retry_max_limits_the_retries():
    _, (reason,), _ = start(REFUSED, start_join=["peer"], retry_max=1)
    assert "retry exhausted" in reason


def test_taken_node_id_stops_the_start():
    with pytest.raises(JoinFailed, match="conflicting"):
        start(IDTaken("conflicting node ID"), start_join=["peer"])


def test_client_warns_about_join_wan():
    attempts, _, log = start(REFUSED, start_join_wan=["peer"])
    assert attempts == 0
    assert "has no effect" in log.warn.call_args.args[0]


def test_waiting_for_a_starting_member_logs_one_failure():
    _, _, log = start([REFUSED] * 10 + [1], start_join=["peer"])
    assert [call.args[0] for call in log.event.call_args_list] == ["join_start", "join_failed", "join_done"]
