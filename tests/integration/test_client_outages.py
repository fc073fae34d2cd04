"""Applications through outages: a start without Consul, rotated credentials, several agents, instances that hang."""

import asyncio
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from contextlib import AsyncExitStack, closing

import aiohttp
import httpx
import pytest
import requests
from aiohttp import web

from pyconsul_agent import Cluster, ConfigError, Consul, NoAnswer, PermissionDenied, WebService, sync
from pyconsul_agent.api import watching
from pyconsul_agent.api.balancing import discovery, tables
from pyconsul_agent.api.balancing.discovery import Destinations
from pyconsul_agent.api.connection import with_fallbacks
from pyconsul_agent.api.serving import registration, workers
from pyconsul_agent.env import boot_clock
from pyconsul_agent.tls.client import verify_as_go
from tests.support.agents import leader_known
from tests.support.certificates import Authority
from tests.support.processes import OURS
from tests.support.waiting import PATIENCE_S, eventually, wait_for

ROOT_TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}}
HOST = "stock.service.consul"
URL = f"http://{HOST}/"


@pytest.fixture(autouse=True)
def quick_and_private(monkeypatch, tmp_path):
    monkeypatch.setattr(registration, "POLL_S", 0.02)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.fixture
def silent():
    """The port of a server that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0), backlog=256) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def refusing():
    """The URL of a port that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


async def serve(stack, handler, port=0, tls=None):
    runner = web.ServerRunner(web.Server(handler))
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, "127.0.0.1", port, ssl_context=tls).start()
    return runner.addresses[0][1]


@pytest.fixture
async def stack():
    async with AsyncExitStack() as exit_stack:
        yield exit_stack


# --- a start without Consul -------------------------------------------------------------------------------------------


def test_wsgi_app_starts_without_consul_and_logs_once(consul, caplog):
    consul.kill()
    with closing(WebService("web", url=consul.url)) as service:
        service.wsgi(None)
        consul.restart()
        wait_for(lambda: consul.client.instances("web"), "the registration")
    assert [text.partition(",")[0] for text in caplog.messages] == ["cannot register web with Consul"]


async def test_lifespan_starts_without_consul_and_registers_later(consul):
    await consul.kill()
    async with WebService("web", url=consul.url).lifespan():
        await consul.restart()
        await eventually(lambda: consul.client.instances("web"))


def test_hung_agent_does_not_block_startup(monkeypatch, caplog):
    monkeypatch.setattr(registration, "STARTUP_TIMEOUT_S", 0.05)
    listener = socket.create_server(("127.0.0.1", 0))
    with WebService("web", url=f"127.0.0.1:{listener.getsockname()[1]}").running(), listener:
        assert "timed out" in caplog.text


@pytest.mark.consul(acl=ACL)
def test_denied_registration_raises_in_first_worker_but_only_logs_in_others(consul, caplog):
    denied_service = WebService("web", url=consul.url, token=consul.client.acl.create_token().secret)
    with pytest.raises(PermissionDenied), denied_service.running():
        pass
    with WebService("web", url=consul.url, token=ROOT_TOKEN).running(), denied_service.running():
        assert "cannot register web" in caplog.text


async def test_replacement_worker_inherits_registration_and_instances(consul, monkeypatch, tmp_path):
    await consul.service("stock", port=81)
    with monkeypatch.context() as patch:
        patch.setattr(workers, "SUPERVISORS", (__name__,))
        async with (old := WebService("web", url=consul.url)).lifespan():
            assert await old.consul.resolver().resolve(HOST)
    assert "web" in await consul.client.agent.services()
    await consul.kill()
    async with (new := WebService("web", url=consul.url)).lifespan():
        assert [host["port"] for host in await new.consul.resolver().resolve(HOST)] == [81]
    assert not list(tmp_path.glob("pyconsul-*.lock*"))


def test_new_worker_restores_expired_registration(consul):
    with WebService("web", url=consul.url, ttl="1h").running():
        consul.client.agent.update_check("service:web", "critical", "TTL expired")
        with WebService("web", url=consul.url, ttl="1h").running():
            assert consul.client.agent.health("web").status == "passing"


async def test_sync_handler_gets_blocking_client_with_service_timeout(consul):
    with closing(WebService("web", url=consul.url, timeout=42)) as service:
        async with service.lifespan():
            assert await asyncio.to_thread(lambda: service.sync_consul.kv.put("a", "1"))
            assert service.sync_consul._timeout_s == service.consul._timeout_s == 42


FORK = """
import os, sys
from pyconsul_agent import sync
from pyconsul_agent.api.caller import run_blocking
consul = sync.Consul(sys.argv[1])
print(list(run_blocking(consul._directory.destinations("stock.service.consul")))[0][1], flush=True)
sys.stdin.readline()
if os.fork() == 0:
    print(list(run_blocking(consul._directory.destinations("stock.service.consul")))[0][1], flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.gate
def test_child_forked_during_outage_inherits_instances(consul):
    consul.service("stock", port=81)
    command = [sys.executable, "-c", FORK, consul.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout.readline() == "81\n"
        consul.kill()
        assert program.communicate("\n", PATIENCE_S)[0] == "81\n"


# --- credentials ------------------------------------------------------------------------------------------------------


@pytest.fixture
def token_file(tmp_path, monkeypatch):
    path = tmp_path / "token"
    monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(path))
    return path


@pytest.mark.consul(acl=ACL)
def test_lock_and_registration_switch_to_new_token(consul, token_file):
    old, new = (consul.client.acl.create_token(policies=["global-management"]) for _ in range(2))
    token_file.write_text(old.secret)
    with sync.Consul(consul.url) as client, client.registered("web") as entry, client.lock("a", interrupt=False):
        token_file.write_text(new.secret)
        consul.client.acl.delete_token(old.accessor)
        assert client.kv.put("b", "1")
        entry.set_status("warning")
        wait_for(lambda: consul.client.instances("web", passing=False)[0].status == "warning", "the new status")
    assert consul.client.sessions.all() == []


@pytest.mark.consul(acl=ACL)
async def test_pending_watch_switches_to_new_token(consul, token_file):
    old = await consul.client.acl.create_token(policies=["global-management"])
    token_file.write_text(old.secret)
    async with Consul(consul.url) as client:
        values = client.kv.watch("a")
        assert await anext(values) is None
        next_value = asyncio.ensure_future(anext(values))
        await eventually(lambda: any("index=" in str(request) for request in consul.requests))
        token_file.write_text(ROOT_TOKEN)
        await consul.client.acl.delete_token(old.accessor)
        await consul.kv.put("a", "1")
        assert (await next_value).text == "1"


def test_invalid_token_file_keeps_last_token_and_logs_once(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_text("first")
    connection = with_fallbacks({"CONSUL_HTTP_TOKEN_FILE": "token", "CONSUL_HTTP_TOKEN": "other"}, "agent")
    monkeypatch.chdir("/")
    (tmp_path / "token").write_text("")
    assert [connection.headers["X-Consul-Token"] for _ in range(3)] == ["first"] * 3
    assert len(caplog.messages) == 1
    (tmp_path / "token").write_text("second\r\n", encoding="utf-16")
    assert connection.headers["X-Consul-Token"] == "second"


async def test_sync_and_async_clients_reload_certificate_files(tmp_path, monkeypatch):
    async def leader(request):
        return web.json_response("a")

    def rotate():
        authority = Authority()
        certificate, key = authority.sign("localhost")
        for name, text in {"ca": authority.pem, "cert": certificate, "key": key}.items():
            (tmp_path / name).write_text(text)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca")
        context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
        context.verify_mode = ssl.CERT_REQUIRED
        verify_as_go(context)  # this server stands in for an agent
        return context

    for name, file in {"CACERT": "ca", "CLIENT_CERT": "cert", "CLIENT_KEY": "key"}.items():
        monkeypatch.setenv(f"CONSUL_{name}", str(tmp_path / file))
    monkeypatch.setenv("CONSUL_TLS_SERVER_NAME", "localhost")
    async with AsyncExitStack() as clients:
        async with AsyncExitStack() as first:
            port = await serve(first, leader, tls=rotate())
            async_client = await clients.enter_async_context(Consul(f"https://127.0.0.1:{port}"))
            blocking = clients.enter_context(sync.Consul(async_client.url))
            assert (await async_client.send("GET", "/")).status == 200
        await serve(clients, leader, port, rotate())
        assert (await async_client.send("GET", "/")).status == 200
        assert (await asyncio.to_thread(blocking.send, "GET", "/")).status == 200
        blocking.close()


# --- several agents ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        ("a:1, b:2", ["http://a:1", "http://b:2"]),
        ("unix:///run/a,b,http://c", ["unix:///run/a,b", "http://c"]),
        ("http://user:pass,word@a", ["http://a"]),
    ],
)
def test_address_list_is_comma_separated(text, urls):
    connection = with_fallbacks({"CONSUL_HTTP_ADDR": text})
    assert [candidate.url for candidate in (connection, *connection.fallbacks)] == urls


@pytest.mark.parametrize("url", ["a:1,", ["a:1", ""], "https://a:1,b:2"])
def test_incomplete_address_list_is_rejected(url):
    with pytest.raises(ConfigError):
        sync.Consul(url)


async def test_calls_fail_over_except_agent_local_ones(consul, refusing):
    async with Consul([refusing, consul.url]) as client:
        assert await client.kv.put("a", "1")
        with pytest.raises(NoAnswer, match=refusing):
            await client.agent.register("web")


def test_write_with_unknown_outcome_does_not_fail_over(consul, silent):
    with sync.Consul([f"127.0.0.1:{silent}", consul.url]) as client:
        with pytest.raises(NoAnswer) as caught:
            client.kv.put("a", "1", timeout=0.1)
        assert caught.value.outcome_unknown
        assert client.kv.get("a") is None


@pytest.mark.process
def test_watches_and_instance_tables_fail_over_from_frozen_agent(start, net, consul, monkeypatch):
    monkeypatch.setattr(watching, "FAILOVER_WAIT_S", 0.1)
    for module in (watching, tables):
        monkeypatch.setattr(module, "CONNECT_TIMEOUT_S", 1.0)
    frozen_agent = start(OURS, "frozen", f"{net}.1", "-dev")
    wait_for(lambda: leader_known(frozen_agent), "a leader")
    consul.service("db", address="10.0.0.2", port=2)
    consul.kv.put("color", "blue")
    addresses = [f"{frozen_agent.ip}:8500", consul.url]
    with sync.Consul(addresses) as picker, sync.Consul(addresses) as watcher:
        picker.agent.register("db", address="10.0.0.1", port=1)
        assert picker.pick("db", timeout=PATIENCE_S) == ("10.0.0.1", 1)
        colors = watcher.kv.watch("color")
        assert next(colors) is None
        freezer = threading.Timer(0.3, frozen_agent.signal, [signal.SIGSTOP])  # both wait in a blocking query by then
        freezer.start()
        started_at = boot_clock.now()
        try:
            assert next(colors).text == "blue"
            wait_for(lambda: picker.pick("db") == ("10.0.0.2", 2), "the other agent's instance")
        finally:
            freezer.join()
            frozen_agent.signal(signal.SIGCONT)
        assert boot_clock.now() - started_at < watching.WAIT_S


async def test_registration_fails_over_only_with_explicit_address():
    async with Cluster(servers=1, clients=1) as cluster:
        (server,), (local,) = cluster.servers, cluster.clients
        async with (
            Consul([local.url, server.url]) as client,
            client.registered("stays", ttl=0.3),
            client.registered("moves", address="10.0.0.1", ttl=0.3),
        ):
            await local.kill()
            await eventually(server.client.agent.services)
            assert list(await server.client.agent.services()) == ["moves-10.0.0.1"]
        assert await server.client.agent.services() == {}


# --- instances that hang ----------------------------------------------------------------------------------------------


async def getter(library, url, stack):
    """Return a function that calls the service with a timeout."""
    async_consul = await stack.enter_async_context(Consul(url))
    blocking = stack.enter_context(sync.Consul(url))
    if library == "aiohttp":
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=async_consul.connector()))

        async def get(timeout_s):
            async with session.get(URL, timeout=aiohttp.ClientTimeout(total=timeout_s)) as response:
                await response.read()

        return get
    if library == "async httpx":
        client = await stack.enter_async_context(
            httpx.AsyncClient(transport=async_consul.httpx_transport(verify=False))
        )
        return lambda timeout_s: client.get(URL, timeout=timeout_s)
    if library == "httpx":
        client = stack.enter_context(httpx.Client(transport=blocking.httpx_transport(verify=False)))
    else:
        client = stack.enter_context(requests.Session())
        client.mount("http://", blocking.requests_adapter())
    return lambda timeout_s: asyncio.to_thread(client.get, URL, timeout=timeout_s)


async def empty(request):
    return web.Response()


@pytest.mark.heavy_variants
@pytest.mark.parametrize("library", ["aiohttp", "async httpx", "httpx", "requests"])
async def test_hung_instance_is_reported_and_avoided(consul, silent, stack, monkeypatch, library):
    first = port = await serve(stack, empty)
    monkeypatch.setattr(
        Destinations,
        "_weighted_order",
        lambda found: sorted(found._all, key=lambda destination: destination[1] != first),
    )
    await consul.service("stock", id="hangs", address="127.0.0.1", port=silent)
    await consul.service("stock", address="127.0.0.1", port=port)
    get = await getter(library, consul.url, stack)
    await get(PATIENCE_S)
    first = silent
    for _ in range(discovery.TIMEOUTS_MAX):
        with pytest.raises((TimeoutError, httpx.ReadTimeout, requests.ReadTimeout), match=str(silent)):
            await get(0.25)
    await get(PATIENCE_S)


def test_hung_instances_are_last_resort_and_retried_later(monkeypatch):
    now = 0
    monkeypatch.setattr(boot_clock, "now", lambda: now)
    a, b = ("a", 1), ("b", 1)
    destinations = Destinations([(a, 1), (b, 1)], is_ordered=True)
    for _ in range(10):
        destinations.note_timeout(a)
        destinations.note_timeout(b)
    assert list(destinations) == [a, b]
    destinations.note_response(b)
    assert list(destinations) == [b, a]
    now = discovery.HANGING_S
    assert list(destinations) == [a, b]
    destinations.note_timeout(a)
    now += 2 * discovery.HANGING_S - 1
    assert list(destinations) == [b, a]


async def test_connector_reuses_connections_except_for_post(consul, stack):
    async def peer(request):
        return web.json_response([request.transport.get_extra_info(end)[1] for end in ("sockname", "peername")])

    async def connections(method, url, count):
        return {tuple(await (await session.request(method, url)).json()) for _ in range(count)}

    ports = [await serve(stack, peer) for _ in range(2)]
    services = [await consul.service("stock", id=str(port), address="127.0.0.1", port=port) for port in ports]
    async with Consul(consul.url) as client, aiohttp.ClientSession(connector=client.connector()) as session:
        assert sorted(port for port, _ in await connections("GET", URL, 60)) == sorted(ports)
        assert len(await connections("GET", f"http://127.0.0.1:{ports[0]}/", 5)) == 1
        assert len(await connections("POST", URL, 5)) == 5
        await services[0].set_status("critical")
        assert [port for port, _ in await connections("GET", URL, 20)] == [ports[1]]
