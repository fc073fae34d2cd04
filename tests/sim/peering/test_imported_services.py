"""What `/v1/imported-services` lists."""

import asyncio

import pytest

from pyconsul_agent.error_codes import CODE_HEADER
from pyconsul_agent.raft import replication
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.peering_support import PeerSite, peer, simulate

IMPORTS = "GET /v1/imported-services"


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


@pytest.mark.gate
def test_each_service_is_listed_once_for_each_peer_without_proxies():
    async def scenario(east, west):
        north = PeerSite(east.lab, "north", 3)
        north.add(server=True, bootstrap_expect=1)
        await north.wait_for_leader()
        client = west.add()
        for site, service, node in ((east, "web", "a"), (east, "db", "a"), (east, "db", "b"), (north, "db", "a")):
            await site.register(service, node)
        for service in (
            {"Kind": "mesh-gateway", "Service": "gateway"},
            {"Kind": "connect-proxy", "Service": "proxy", "Proxy": {"DestinationServiceName": "web"}},
        ):
            await east.ok(
                "PUT /v1/catalog/register", {"Node": "a", "Address": "192.0.2.1", "Service": {**service, "Port": 81}}
            )
        await west.register("local")
        for site in (east, north):
            await site.export("west", "db", "web")
            await peer(site, west)
        await asyncio.sleep(10)

        assert "web-sidecar-proxy" in await west.ok("GET /v1/catalog/services?peer=east")
        assert await west.ok(IMPORTS, at=client) == [
            {"Service": "db", "SourcePeer": "east"},
            {"Service": "db", "SourcePeer": "north"},
            {"Service": "web", "SourcePeer": "east"},
        ]
        assert await east.ok(IMPORTS) == []
        await west.ok("DELETE /v1/peering/east")
        assert await west.ok(IMPORTS) == [{"Service": "db", "SourcePeer": "north"}]

    simulate(scenario)


def test_servers_without_the_method_are_not_taken_for_an_empty_list():
    async def scenario(east, west):
        del west.leader.server._dispatcher._endpoints["Peering.Imports"]
        response = await west.api().ask(IMPORTS, token="")
        assert (response.status, response.headers[CODE_HEADER.lower()]) == (501, "unsupported")

    simulate(scenario)
