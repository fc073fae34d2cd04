"""What the web interface asks for while there is no leader."""

import asyncio

import pytest

from pyconsul_agent.interfaces.http.params import Defaults
from pyconsul_agent.interfaces.http.server.message import HTTPError, Query, Request
from pyconsul_agent.interfaces.http.ui_internal import InternalUI
from pyconsul_agent.structs.diagnosis import Diagnosis
from pyconsul_agent.structs.requests import IndexedNodesWithGateways
from tests.support.loops import run_sim
from tests.unit.interfaces.http.bench import FakeCaller


class Leaderless(FakeCaller):
    """`answers`: whether it has a state to answer stale reads from."""

    def __init__(self, role, *, answers=True):
        super().__init__(Internal_ServiceDump=IndexedNodesWithGateways(index=7, nodes=()))
        self.role, self.answers = role, answers

    def diagnosis(self, *, brief=False):
        return Diagnosis(role=self.role, reason="2 of 3 servers failed")

    async def call(self, method, request):
        if not self.answers:
            await asyncio.sleep(7)
        return await super().call(method, request)


def get_services(caller, query=""):
    async def scenario(world):
        request = Request("GET", "/v1/internal/ui/services", Query(query), {}, b"", "10.0.0.9")
        started_at = asyncio.get_running_loop().time()
        try:
            return (await InternalUI(caller, Defaults("dc1", "node-a")).services(request)).status, caller.asked[-1][1]
        finally:
            assert asyncio.get_running_loop().time() - started_at < 1, "within a second"

    return run_sim(1, scenario)


@pytest.mark.parametrize(
    ("role", "query", "is_stale"),
    [("Follower", "", True), ("Candidate", "", True), ("Client", "", False), ("Follower", "dc=dc2", False)],
)
def test_leaderless_server_returns_stale_data_immediately(role, query, is_stale):
    status, rpc_request = get_services(Leaderless(role), query)
    assert (status, rpc_request.allow_stale) == (200, is_stale)


def test_server_without_state_fails_fast_with_reason():
    with pytest.raises(HTTPError, match=r"^No cluster leader: 2 of 3 servers failed$"):
        get_services(Leaderless("Follower", answers=False))
