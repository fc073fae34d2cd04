"""The list of nodes is rendered in slices, which count the nodes' services and checks."""

import json

import pytest

from pyconsul_agent.interfaces.http.params import Defaults
from pyconsul_agent.interfaces.http.server.message import Query, Request
from pyconsul_agent.interfaces.http.ui_internal import InternalUI, node_json
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.diagnosis import Diagnosis
from pyconsul_agent.structs.health import NodeInfo
from pyconsul_agent.structs.requests import IndexedNodeDump
from pyconsul_agent.structs.slices import SLICE_ROWS
from pyconsul_agent.wire.go import gojson
from tests.support.loops import run_sim
from tests.unit.interfaces.http.bench import FakeCaller


class Client(FakeCaller):
    def diagnosis(self, *, brief=False):
        return Diagnosis(role="Client")


def response_pieces(nodes, query=""):
    async def scenario(world):
        caller = Client(Internal_NodeDump=IndexedNodeDump(index=7, dump=nodes))
        request = Request("GET", "/v1/internal/ui/nodes", Query(query), {}, b"", "10.0.0.9")
        response = await InternalUI(caller, Defaults("dc1", "node-a")).nodes(request)
        assert response.headers["X-Consul-Index"] == "7"
        return [response.body] if response.stream is None else [piece async for piece in response.stream]

    return run_sim(1, scenario)


def test_empty_lists_are_not_null():
    assert response_pieces(None) == [b"[]"]
    (body,) = response_pieces((NodeInfo(node="a"),))
    assert [(node["Services"], node["Checks"]) for node in json.loads(body)] == [([], [])]


@pytest.mark.parametrize("query", ["", "pretty"])
def test_few_nodes_with_many_services_are_rendered_in_slices(query):
    nodes = tuple(
        NodeInfo(node=f"n{number}", services=(NodeService(service="web"),) * count or None)
        for number, count in enumerate([100] * 11 + [0, SLICE_ROWS])
    )
    pieces = response_pieces(nodes, query)
    assert max(piece.count(b'"web"') for piece in pieces) <= SLICE_ROWS
    assert b"".join(pieces) == gojson.encode(list(map(node_json, nodes)), pretty=bool(query))
