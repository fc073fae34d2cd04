"""The table of RPC methods and what a server offers are one."""

from unittest.mock import MagicMock

import pytest

from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.ops.monitoring.problems.monitor import ProblemMonitor
from pyconsul_agent.server.acl.parts import AccessControl
from pyconsul_agent.server.methods import build_endpoints
from pyconsul_agent.server.peering.switch import PeeringSwitch
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.methods import METHODS, Where


def offered_methods(connect_enabled=True):
    """What is offered by a server whose parts do nothing."""
    core = MagicMock(store=Store())
    core.env.memory = AgentMemory()
    core.config.connect_enabled = connect_enabled
    all_endpoints = build_endpoints(core, *[MagicMock() for _ in range(6)], AccessControl()).endpoints
    all_endpoints += (
        ProblemMonitor(MagicMock()).endpoints() + PeeringSwitch(core, *[MagicMock() for _ in range(3)]).endpoints()
    )
    return {endpoint.method.name: endpoint.method for endpoint in all_endpoints}


def test_registered_methods_match_table():
    assert offered_methods() == METHODS


def test_intention_reads_fail_locally_without_connect():
    without = offered_methods(connect_enabled=False)
    changed_methods = {name for name, method in without.items() if method != METHODS[name]}
    assert changed_methods == {"Intention.Get", "Intention.List", "Intention.Match", "Intention.Check"}
    assert {without[name].where for name in changed_methods} == {Where.LOCAL}


@pytest.mark.parametrize(
    ("name", "is_read"),
    [
        ("KVS.Get", True),
        ("Intention.Get", True),
        ("KVS.Apply", False),
        ("Internal.KeyringOperation", False),
        ("Status.Ping", False),
    ],
)
def test_reads_are_counted_regardless_of_options(name, is_read):
    assert METHODS[name].is_read is is_read
