"""`connect proxy`, `connect expose` and `Consul.tls` with an agent."""

import asyncio
import json
import os
import signal
import socket
import subprocess
from pathlib import Path

import aiohttp
import pytest

from conformance.mesh.root_rotation import rotate_under_traffic
from pyconsul_agent import Consul, sync
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.errors import NoAnswer
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.proxy import running
from pyconsul_agent.proxy.config import ProxyConfig, from_registration
from pyconsul_agent.proxy.running import Proxy
from tests.support.addresses import worker_ip
from tests.support.file_locks import is_locked
from tests.support.mesh import (
    PATIENCE_S,
    ScriptedAgent,
    can_echo,
    log_into,
    open_streams,
    serve_application,
)
from tests.support.platforms import needs_loopback_addresses
from tests.support.processes import OURS, ROOT
from tests.support.waiting import eventually, eventually_equals, wait_for
from tests.unit.cli.golden_support import CLOSED, replay

pytestmark = pytest.mark.consul(connect={"enabled": True})

HOST = worker_ip("127.0.228.2")
REGISTER = "/v1/agent/service/register"


def connect(line, address=CLOSED):
    return replay({"argv": ["consul", "connect", *line.split()]}, str(address))


def definition(local, *upstreams, port=21000, service="db", **proxy):
    proxy = {
        "DestinationServiceName": service, "LocalServiceAddress": local[0], "LocalServicePort": local[1],
        "Upstreams": [{"DestinationName": service, **upstream} for upstream in upstreams],
        "Config": {"local_connect_timeout_ms": 60_000}, **proxy,
    }  # fmt: skip
    return {"Kind": "connect-proxy", "Name": "proxy", "Address": HOST, "Port": port, "Proxy": proxy}


def local_bind(port, **fields):
    return {"LocalBindAddress": HOST, "LocalBindPort": port, **fields}


@pytest.fixture
async def followed(consul, monkeypatch):
    monkeypatch.setattr(running, "RETRY_S", 0.02)
    lines = []
    async with (
        Consul(consul.url) as client,
        Proxy(Caller(client), log_into(lines)) as proxy,
        serve_application(HOST) as local,
    ):
        task = asyncio.create_task(proxy.follow("proxy"))
        yield Caller(client), proxy, local, lines
        assert task.cancel()
        await asyncio.wait([task])


@pytest.mark.gate
@needs_loopback_addresses
async def test_proxy_tracks_registration_and_keeps_connections(followed):
    caller, proxy, local, _ = followed
    await caller.put(REGISTER, definition(local, local_bind(9191)))
    await eventually(lambda: can_echo((HOST, 9191)), timeout_s=PATIENCE_S)
    async with open_streams((HOST, 9191)) as (reader, writer):
        writer.write(b"1")
        assert await reader.read(1) == b"1"
        await caller.put(REGISTER, definition(local, local_bind(9192), port=21001))
        await eventually(lambda: can_echo((HOST, 9192)), timeout_s=PATIENCE_S)
        assert set(proxy.listeners.routes) == {(HOST, 9192), (HOST, 21001)} and not await can_echo((HOST, 9191))
        await caller.put(REGISTER, definition((HOST, 1), local_bind(9192), port=21001))
        await eventually_equals(lambda: can_echo((HOST, 9192)), False, timeout_s=PATIENCE_S)
        await caller.put(REGISTER, definition(local, local_bind(9192), service="api"))
        await eventually(lambda: can_echo((HOST, 9192)), timeout_s=PATIENCE_S)
        await caller.put("/v1/agent/service/deregister/proxy")
        await eventually_equals(lambda: proxy.listeners.routes, {}, timeout_s=PATIENCE_S)
        writer.write(b"2")
        assert await reader.read(1) == b"2"


@needs_loopback_addresses
async def test_busy_port_is_retried_while_socket_upstream_serves(followed, tmp_path):
    caller, _, local, lines = followed
    path = str(tmp_path / "s")
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(path)
    await caller.ask("POST", "/v1/query", body=b'{"Name": "near", "Service": {"Service": "db"}}')
    query = {"DestinationType": "prepared_query", "DestinationName": "near"}
    with socket.create_server((HOST, 9191)):
        unix = {"LocalBindSocketPath": path, "LocalBindSocketMode": "0600"}
        await caller.put(REGISTER, definition(local, local_bind(9191), query | unix))
        await eventually(lambda: can_echo(path), timeout_s=PATIENCE_S)
        assert os.stat(path).st_mode & 0o777 == 0o600 and "address already in use" in "".join(lines)
    await eventually(lambda: can_echo((HOST, 9191)), timeout_s=PATIENCE_S)


@pytest.mark.gate
@needs_loopback_addresses
async def test_proxy_recovers_after_agent_restart(consul, followed):
    caller, _, local, _ = followed
    await caller.put(REGISTER, definition(local, local_bind(9191)))
    await eventually(lambda: can_echo((HOST, 9191)), timeout_s=PATIENCE_S)
    await consul.kill()
    await eventually_equals(lambda: can_echo((HOST, 9191)), False, timeout_s=PATIENCE_S)
    await consul.restart()
    await caller.put(REGISTER, definition(local, local_bind(9191)))  # an embedded agent forgets its services
    await eventually(lambda: can_echo((HOST, 9191)), timeout_s=PATIENCE_S)


async def test_starting_proxy_survives_outage_after_first_response(monkeypatch):
    monkeypatch.setattr(running, "RETRY_S", 0)
    agent, lines = ScriptedAgent(), []
    script = iter([NoAnswer("wrong address"), *[Reply(500, 0, b"No cluster leader")] * 100, NoAnswer("restarting")])

    async def send(*request, send=agent.send):
        agent.failures = {"/": failure} if (failure := next(script, None)) else {}
        return await send(*request)

    agent.send = send
    async with Proxy(Caller(agent), log_into(lines)) as proxy:
        with pytest.raises(NoAnswer, match="wrong address"):
            await proxy.start(ProxyConfig("db", ()))
        await proxy.start(ProxyConfig("db", ()))
        assert proxy.credentials is not None and "".join(lines).count("Waiting for the CA") == 2


@pytest.mark.heavy
async def test_root_rotation_refuses_no_connection(consul):
    turns = iter(range(40))  # a leaf is valid from a minute before the agent's time

    async def pause():
        await asyncio.sleep(0.02)
        if len((await consul.send("GET", "/v1/agent/connect/ca/roots")).json()["Roots"]) == 2 and next(turns, None):
            await consul.advance("1s")

    outcomes = await rotate_under_traffic(consul.url, HOST, 6, pause)
    assert outcomes["refused"] == 0 and min(outcomes["old to old"], outcomes["new to new"]) >= 6


@needs_loopback_addresses
def test_sync_api_relays_through_private_unix_sockets(consul):
    native = {"Name": "db", "Address": HOST, "Port": 8443, "Connect": {"Native": True}}
    consul.send("PUT", REGISTER, json.dumps(native).encode())
    wait_for(lambda: consul.send("GET", "/v1/health/connect/db").json())
    with sync.tls("db", url=consul.url) as db, sync.tls("web", url=consul.url) as web:
        path = db.inbound(HOST, 8443).removeprefix("unix:")
        assert Path(path).parent.stat().st_mode & 0o777 == 0o700
        assert is_locked(Path(path).parent)  # against systemd-tmpfiles
        with socket.create_server(path, family=socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
            server.settimeout(PATIENCE_S)
            client.connect(web.outbound("db").removeprefix("unix:"))
            client.sendall(b"hello")
            with server.accept()[0] as connection:
                assert connection.recv(5) == b"hello"
    assert not Path(path).parent.exists()


async def test_connector_never_sends_plaintext(consul):
    async with Consul(consul.url) as client, client.tls("web") as tls:
        session = aiohttp.ClientSession(connector=tls.connector())
        async with session:
            with pytest.raises(aiohttp.InvalidURL, match="requires an https"):
                await session.get("http://db.service.consul/")
            with pytest.raises(ValueError, match="would replace mutual TLS"):
                await session.get("https://db.service.consul/", ssl=False)


@pytest.mark.process
async def test_command_registers_and_deregisters_on_signal(consul):
    async def registered():
        return list((await consul.send("GET", "/v1/agent/services")).json())

    async with serve_application(HOST) as (_, port):
        line = f"connect proxy -http-addr={consul.url} -service=db -listen={HOST}:8443 -service-addr={HOST}:{port}"
        line += f" -upstream=db:{HOST}:9191 -register -register-id=a -log-json"
        with subprocess.Popen([*OURS, *line.split()], stdout=subprocess.PIPE, cwd=ROOT) as process:
            try:
                await eventually(lambda: can_echo((HOST, 9191)), timeout_s=PATIENCE_S)
                assert await registered() == ["db-proxy-a"]
                async with open_streams((HOST, 9191)) as (reader, writer):
                    writer.write(b"1")
                    await reader.readexactly(1)
                    process.send_signal(signal.SIGTERM)
                    await eventually_equals(registered, [], timeout_s=PATIENCE_S)
                    process.send_signal(signal.SIGINT)
                    assert await reader.read() == b""
                await eventually_equals(process.poll, 0, timeout_s=PATIENCE_S)
            finally:
                process.kill()
            assert "Waiting for connections to close" in [
                json.loads(log_line)["@message"] for log_line in process.stdout
            ]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("proxy web", "no non-flag arguments"),
        ("proxy -service web", "needs -listen or -upstream"),
        ("proxy -service web -log-level loud", "Invalid log level: loud"),
        ("proxy -service web -upstream db", 'name:addr in "db"'),
        ("proxy -service web -upstream db:70000", 'from 1 to 65535, not "70000"'),
        ("proxy -service web -upstream db:1 -upstream api:1", "two listeners have the address 127.0.0.1:1"),
        ("proxy -service web -listen :1", "-service-addr must be specified"),
        ("proxy -service web -listen 1 -service-addr :2", "-listen must be host:port"),
        ("proxy -service web -register", "only be specified with -service and -listen"),
        ("proxy -sidecar-for web -upstream db:1", "-upstream cannot be used with"),
        ("proxy -sidecar-for web", "connection refused"),
        ("proxy -proxy-id web", "did not respond"),
        ("expose", "via the -service flag"),
        ("expose -service web", "via the -ingress-gateway flag"),
        ("expose -service web -ingress-gateway in", "via the -port flag"),
        ("expose -service web -ingress-gateway in -port -1", "from 1 to 65535"),
    ],
)
def test_invalid_flags_exit_1_with_reason(line, why):
    code, _, err = connect(line)
    assert code == 1 and why in err


def test_missing_or_ambiguous_proxy_exits_1_with_reason(consul):
    consul.service("web")
    for name in "ab":
        body = definition((HOST, 1), DestinationServiceID="db") | {"ID": name}
        consul.send("PUT", REGISTER, json.dumps(body).encode())
    for flag, reason in [
        ("-sidecar-for web", "No sidecar proxy registered for web"),
        ("-sidecar-for db", "following IDs: a, b"),
        ("-proxy-id web", "is not a connect-proxy"),
        ("-proxy-id c", 'no service with the ID "c"'),
    ]:
        code, _, err = connect(f"proxy {flag}", consul.http)
        assert code == 1 and reason in err


@pytest.mark.parametrize("key", ["bind_port", "handshake_timeout_ms", "local_service_address"])
def test_invalid_proxy_config_value_raises_error_naming_key(key):
    with pytest.raises(ConfigError, match=key):
        from_registration(definition((HOST, 1), Config={key: "soon"}))


def test_expose_adds_service_to_gateway_and_keeps_existing_intention(consul):
    def expose(flags):
        return connect(f"expose -ingress-gateway in -port 80 {flags}", consul.http)

    consul.send("PUT", "/v1/config", b'{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}')
    consul.send("PUT", "/v1/connect/intentions/exact?source=in&destination=db", b'{"Action": "deny"}')
    assert 'set up intention for "in" -> "web"' in expose("-service web -protocol http")[1]
    assert "already exposed" in expose("-service web -protocol http")[1]
    assert 'conflicting protocol "http"' in expose("-service db")[2]
    assert "denies the connection" in expose("-service db -protocol http -host db.example")[1]
    (listener,) = consul.send("GET", "/v1/config/ingress-gateway/in").json()["Listeners"]
    assert {entry["Name"]: entry["Hosts"] for entry in listener["Services"]} == {"web": None, "db": ["db.example"]}
    intentions = consul.send("GET", "/v1/connect/intentions").json()
    assert {entry["DestinationName"]: entry["Action"] for entry in intentions} == {"web": "allow", "db": "deny"}
