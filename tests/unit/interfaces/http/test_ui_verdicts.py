"""Where the health summary gets its verdicts on roles while some servers run Consul."""

import pytest

from pyconsul_agent.errors import UnknownMethod
from pyconsul_agent.interfaces.http.ui_internal import InternalUI
from pyconsul_agent.structs.notifications import ProblemList, Standby
from tests.support.memory_net import run

VERDICTS = ProblemList(standbys=(Standby(node="b", service_id="db", service="db"),))


class LedByConsul:
    """Servers that pass every read that is not stale to a leader that lacks the method."""

    def __init__(self, has_own_follower):
        self.has_own_follower = has_own_follower

    async def call(self, method, request):
        if request.allow_stale and self.has_own_follower:
            return VERDICTS
        raise UnknownMethod(f"rpc: can't find service {method.name}")


@pytest.mark.parametrize(("has_own_follower", "expected"), [(True, VERDICTS), (False, ProblemList())])
def test_follower_names_the_standbys_if_the_leader_runs_consul(has_own_follower, expected):
    handlers = InternalUI.__new__(InternalUI)
    handlers._delegate = LedByConsul(has_own_follower)
    assert run(handlers._verdicts({"datacenter": "dc1", "token": "", "allow_stale": False})) == expected
