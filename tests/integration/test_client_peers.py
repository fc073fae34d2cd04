"""The client with two peered clusters, which both have a service `db`."""

import socket
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import aiohttp
import httpx
import pytest
import requests

from pyconsul_agent import APIError, Consul, NoInstance, sync
from pyconsul_agent.api.balancing.discovery import ServiceName, service_name
from pyconsul_agent.api.balancing.seen_changes import SeenChanges
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.interfaces.http.server.message import Query
from tests.support.waiting import wait_for

LOCAL, IMPORTED = "http://db.service.consul/", "http://db.service.office.peer.consul/"
READS = {
    "instances": lambda client, **options: client.instances("db", **options),
    "service checks": lambda client, **options: client.health.service_checks("db", **options),
    "checks": lambda client, **options: client.health.checks(**options),
    "nodes": lambda client, **options: client.catalog.nodes(**options),
    "node": lambda client, **options: [client.catalog.node("host", **options).node],
    "service": lambda client, **options: client.catalog.service("db", **options),
}


@contextmanager
def serve_text(text):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def register(client, service, port, status="passing"):
    client.catalog.register("host", "127.0.0.1", service=service, port=port, tags=["primary"], status=status)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@pytest.fixture
def sites():
    with (
        serve_text("office") as office_port,
        serve_text("shop") as shop_port,
        sync.Agent(ports={"grpc_tls": free_port()}) as acceptor,
        sync.Agent() as dialer,
        sync.Consul(acceptor.url) as office,
        sync.Consul(dialer.url) as shop,
    ):
        register(office, "db", office_port)
        register(shop, "db", shop_port)
        exports = {"Kind": "exported-services", "Name": "default"}
        office.config.put({**exports, "Services": [{"Name": "*", "Consumers": [{"Peer": "shop"}]}]})
        shop.peerings.establish("office", office.peerings.generate_token("shop"), meta={"floor": "2"})
        wait_for(lambda: shop.instances("db", peer="office"), "db is imported")
        yield SimpleNamespace(office=office, shop=shop, office_port=office_port, shop_port=shop_port)


@pytest.fixture
def ignoring(monkeypatch):
    """A client of an agent that ignores `peer`, as Consul does before 1.13."""
    get = Query.get
    monkeypatch.setattr(Query, "get", lambda query, name: "" if name == "peer" else get(query, name))
    with sync.Agent() as agent, sync.Consul(agent.url) as client:
        register(client, "db", 1)
        yield client


@pytest.mark.gate
def test_imported_rows_include_peer_name(sites):
    for name, read in READS.items():
        assert {row.peer for row in read(sites.shop, peer="office")} == {"office"}, name
        assert {row.peer for row in read(sites.shop)} == {""}, name
    assert sites.shop.catalog.services(peer="office") == {"db": ("primary",)}
    assert sites.shop.catalog.services(peer="nobody") == {}


def test_response_from_agent_that_ignores_peer_is_rejected(ignoring):
    for read in READS.values():
        with pytest.raises(APIError, match="ignores peer='office'"):
            read(ignoring, peer="office")


def test_discovery_rejects_agent_that_ignores_peer(ignoring):
    assert ignoring.pick("db").port == 1
    for attempt in (
        lambda: ignoring.catalog.services(peer="office"),
        lambda: next(ignoring.watch(ignoring.catalog.services, peer="office")),
        lambda: next(ignoring.watch_instances("db", peer="office")),
        lambda: ignoring.pick("db", peer="office"),
    ):
        with pytest.raises(APIError, match="ignores peer='office'"):
            attempt()
    with httpx.Client(transport=ignoring.httpx_transport()) as web, pytest.raises(httpx.ConnectError, match="ignores"):
        web.get(IMPORTED)


def test_unsupported_calls_reject_peer_argument(consul):
    shop = consul.client
    for read in (
        lambda: shop.kv.get("a", peer="office"),
        lambda: shop.changes(peer="office"),
        lambda: shop.catalog.datacenters(peer="office"),
        lambda: shop.catalog.gateway_services("edge", peer="office"),
        lambda: shop.queries.execute("db", peer="office"),
    ):
        with pytest.raises(ValueError, match="does not support peer"):
            read()
    with pytest.raises(TypeError, match="peer"):
        shop.catalog.deregister("host", peer="office")


@pytest.mark.gate
def test_sync_adapters_separate_peer_and_local_services(sites):
    with httpx.Client(transport=sites.shop.httpx_transport()) as web, requests.Session() as session:
        session.mount("http://", sites.shop.requests_adapter())
        for get in (web.get, session.get):
            assert [get(url).text for url in (LOCAL, IMPORTED, LOCAL)] == ["shop", "office", "shop"]
    assert sites.shop.pick("db", tag="primary", peer="office").port == sites.office_port
    assert sites.shop.pick("db", tag="primary").port == sites.shop_port
    with pytest.raises(NoInstance, match=r"db of the peer nobody: .* no peer of this name exports it"):
        sites.shop.pick("db", peer="nobody")


async def test_async_adapters_separate_peer_and_local_services(sites):
    async with (
        Consul(sites.shop.url) as client,
        aiohttp.ClientSession(connector=client.connector()) as session,
        httpx.AsyncClient(transport=client.httpx_transport()) as web,
    ):
        for url, site in ((LOCAL, "shop"), (IMPORTED, "office")):
            async with session.get(url) as response:
                assert await response.text() == site
            assert (await web.get(url)).text == site
        assert (await client.pick("db", peer="office")).port == sites.office_port


def test_watch_and_prepared_query_support_peers(sites):
    with closing(sites.shop.watch_instances("cache", peer="office", passing=False, timeout=60)) as watch:
        assert next(watch) == []
        for status in ("critical", "passing"):
            register(sites.office, "cache", 1, status)
            assert [(row.peer, row.status) for row in next(watch)] == [("office", status)]
        sites.shop.queries.create("cache", "cache", extra={"Service": {"Failover": {"Targets": [{"Peer": "office"}]}}})
        result = sites.shop.queries.execute("cache")
        assert (result.peer, result.instances[0].peer) == ("office", "office")
        sites.office.catalog.deregister("host", service_id="cache")
        assert next(watch) == []


def test_peerings_are_listed_read_and_deleted(sites):
    (peering,) = sites.shop.peerings.all()
    assert (peering.name, peering.state, peering.meta) == ("office", "ACTIVE", {"floor": "2"})
    assert "db" in peering.imported_services
    assert peering.since.tzinfo is not None
    sites.office.peerings.generate_token("depot", external_addresses=["127.0.0.1:1"])
    assert sites.office.peerings.get("depot").state == "PENDING"
    sites.office.peerings.delete("depot")
    wait_for(lambda: sites.office.peerings.get("depot") is None, "the peering is deleted")


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("a.b.db.service.office.PEER.consul.", ServiceName("db", ("a.b",), "", "", "office")),
        ("db.service.service.peer.consul", ServiceName("db", (), "", "", "service")),
        ("db.service.peer.consul", ServiceName("db", (), "peer", "")),
        ("host.node.office.peer.consul", None),
    ],
)
def test_host_parsing_matches_dns(host, name):
    assert service_name(host) == name


def test_peer_read_invalidates_only_that_peers_table():
    changes = SeenChanges()
    changes.note("GET", "/v1/health/service/db?peer=office", b"", Reply(200, 9, b"[]"))
    assert changes.outdates(0, "db", "", 7, "office")
    assert not changes.outdates(0, "db", "", 7)
