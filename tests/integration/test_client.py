"""The client for applications against an agent of ours, and against a real Consul."""

import asyncio
import contextlib
import http.server
import json
import os
import threading

import aiohttp
import pytest

from pyconsul_agent import Agent, APIError, Consul, ConsulError, LockLost, NoAnswer
from tests.support.addresses import WORKER
from tests.support.certificates import SERVER, ServerFiles
from tests.support.loops import until_clean
from tests.support.platforms import needs_loopback_addresses
from tests.support.processes import AgentProcess, words_of
from tests.support.programs import Missing, real_consul

pytestmark = needs_loopback_addresses

HOST = f"127.21.9.{WORKER + 1}"
URL = f"http://{HOST}:8500"
TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
PATIENCE_S = 30.0


@contextlib.asynccontextmanager
async def run_our_agent(folder, **config):
    async with Agent(bind_addr=HOST, client_addr=HOST, **config):
        yield


@contextlib.asynccontextmanager
async def real(folder, **config):
    """In memory, as ours: after a restart it knows nothing, and its index has begun anew."""
    try:
        program = real_consul()
    except Missing as reason:
        if os.environ.get("CI") == "true":
            raise
        pytest.skip(str(reason))
    file = folder / "config.json"
    file.write_text(json.dumps({**config, "disable_update_check": True}, default=str))
    agent = AgentProcess(
        words_of([program], "real", HOST, folder / "data", "-dev", f"-config-file={file}"), HOST, folder / "log"
    )
    agent.start()
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not await asyncio.to_thread(_is_ready, agent):
                await asyncio.sleep(0.05)
        yield
    finally:
        await asyncio.to_thread(agent.kill)


def _is_ready(agent):
    try:
        return b"serfHealth" in agent.call("GET", f"/v1/health/node/real?token={TOKEN}").body
    except OSError:
        return False


@pytest.fixture(params=[run_our_agent, pytest.param(real, marks=pytest.mark.process)])
def running(request, tmp_path):
    """Runs an agent for as long as its block lasts; each is a new one at the same address."""
    return lambda **config: request.param(tmp_path, **config)


async def soon(values, wanted):
    """The next values until one is as wanted."""
    async with asyncio.timeout(PATIENCE_S):
        async for value in values:
            if wanted(value):
                return value
    raise AssertionError("a watch has no end")


async def test_kv_watches_continue_across_agent_restart(running):
    async with Consul(URL) as consul:
        async with running():
            for number in range(20):
                assert await consul.kv.put("color", f"shade {number}")
            entry = await consul.kv.entry("color")
            assert not await consul.kv.put("color", "late", cas=entry.index - 1)
            assert await consul.kv.put("color", "blue", cas=entry.index)
            key_watch, all_of_them = consul.kv.watch("color"), consul.kv.watch_entries("co")
            assert (await anext(key_watch)).text == "blue"
            assert [entry.key for entry in await anext(all_of_them)] == ["color"]
            next_entry = asyncio.create_task(soon(key_watch, lambda entry: entry and entry.text == "red"))
            # Let the watch connect. Nothing tells it of a restart that fits between its read and its blocking query.
            index = (await consul.kv.entry("color")).index
            await consul.send("GET", f"/v1/kv/color?index={index}&wait=100ms")
        async with running():
            assert await consul.kv.put("color", "red")
            assert (await next_entry).index < entry.index
            assert (await soon(all_of_them, lambda entries: entries))[0].text == "red"


@pytest.mark.gate
async def test_lock_is_exclusive_and_passes_to_waiter(running):
    order = []

    async def contend(consul, name):
        async with consul.lock("service/jobs/leader", value=name):
            order.append(name)
            assert (await consul.kv.get("service/jobs/leader")) == name
            await asyncio.sleep(0.1)
            order.append(name)

    async with running(), Consul(URL) as consul:
        await asyncio.gather(*(contend(consul, name) for name in "abc"))
        assert sorted(order[::2]) == ["a", "b", "c"]
        assert order[::2] == order[1::2]
        assert (await consul.kv.entry("service/jobs/leader")).session == ""
        assert (await consul.send("GET", "/v1/session/list")).json() == []
        with pytest.raises(LockLost, match="the lock other was lost: its key was released or deleted"):
            async with consul.lock("other"):
                await consul.kv.delete("other")
                await asyncio.sleep(PATIENCE_S)
                pytest.fail("it goes on without the lock")


@pytest.mark.gate
async def test_lock_is_lost_when_agent_stops(running):
    async with Consul(URL) as consul:
        with pytest.raises(LockLost, match="the lock jobs was lost: "):
            async with contextlib.AsyncExitStack() as stack:
                first = await stack.enter_async_context(contextlib.AsyncExitStack())
                await first.enter_async_context(running())
                await stack.enter_async_context(consul.lock("jobs", ttl=10))
                await first.aclose()
                async with running():
                    await asyncio.sleep(PATIENCE_S)


class Answers(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.headers["Host"].encode())

    def log_message(self, *words):
        pass


@pytest.fixture
def web():
    with http.server.ThreadingHTTPServer((HOST, 0), Answers) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@pytest.mark.gate
async def test_registered_service_is_discoverable(running, web):
    async with running(), Consul(URL) as consul:
        watching = consul.watch_instances("web")
        assert await anext(watching) == []
        connector = consul.connector()
        async with aiohttp.ClientSession(connector=connector) as client:
            async with consul.registered("web", port=web, address=HOST, tags=["v2"], ttl=3) as registration:
                (instance,) = await soon(watching, lambda instances: instances)
                assert (instance.address, instance.port, instance.tags) == (HOST, web, ("v2",))
                for name in ("web.service.consul", "v2.web.service.dc1.consul"):
                    async with client.get(f"http://{name}/") as answer:
                        assert await answer.text() == name
                await asyncio.sleep(4)  # longer than its TTL
                assert await consul.instances("web", tag="v2") == [instance]
                await registration.set_status("critical", "disk full")
                assert await soon(watching, lambda instances: not instances) == []
            with pytest.raises(aiohttp.ClientConnectorError, match=r"web\.service\.consul: no instance is passing"):
                await client.get("http://web.service.consul/")
        assert (await consul.send("GET", "/v1/agent/services")).json() == {}


async def test_lost_registration_is_restored(running):
    async with Consul(URL) as consul, contextlib.AsyncExitStack() as stack:
        async with running():
            await stack.enter_async_context(consul.registered("web", port=80, ttl=1.5))
        async with running():
            await soon(consul.watch_instances("web"), lambda instances: instances)
            await stack.aclose()
            assert await soon(consul.watch_instances("web"), lambda instances: not instances) == []


async def test_client_misuse_and_unreachable_agent_raise_descriptive_errors():
    async with Consul(f"http://{HOST}:1") as consul:
        with pytest.raises(ConsulError, match=f"http://{HOST}:1 did not respond: "):
            await consul.kv.get("a")
    with pytest.raises(ConsulError, match="outside of `async with`"):
        await consul.kv.get("a")
    with pytest.raises(ConsulError, match="invalid HTTP API URL: ftp://x"):
        Consul("ftp://x")
    with pytest.raises(ValueError, match="TTL below 10 s"):
        consul.lock("a", ttl=5)
    with pytest.raises(ConsulError, match="invalid HTTP API URL: http://x:y"):
        Consul("x:y")
    with pytest.raises(TypeError, match="str or bytes, not int"):
        await consul.kv.put("a", 5)
    with pytest.raises(TypeError, match="tags must be a list"):
        consul.registered("web", tags="v2")
    with pytest.raises(ValueError, match="seconds above 0: 0"):
        consul.registered("web", ttl=0)


async def test_response_from_non_consul_server_raises_api_error(web):
    async with Consul(f"{HOST}:{web}") as consul:
        with pytest.raises(APIError, match="expected JSON in the response with status 200"):
            await consul.kv.get("a")


async def test_election_does_not_overwrite_unrelated_key(running):
    async with running(), Consul(URL) as consul:
        async with consul.leading("jobs", "host-1"):
            assert await consul.leader("jobs") == "host-1"
        assert await consul.leader("jobs") is None
        await consul.kv.put("settings", "precious")
        with pytest.raises(ConsulError, match="already used for something else"):
            await consul.lock("settings").__aenter__()
        assert await consul.kv.get("settings") == "precious"


async def test_lock_is_acquired_despite_lost_response(consul, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.api.locking.holds.RETRY_DELAY_S", 0.01)
    losses = [NoAnswer("lost")]

    class Losing(Consul):
        async def send(self, method, target, body=b"", **options):
            reply = await super().send(method, target, body, **options)
            if "acquire" in target and losses:
                raise losses.pop()
            return reply

    async with Losing(consul.url) as client, asyncio.timeout(PATIENCE_S), client.lock("jobs"):
        assert not losses


async def test_lock_is_abandoned_when_watch_is_denied(consul):
    class Refused(Consul):
        async def send(self, method, target, body=b"", **options):
            if "index=" in target:
                raise APIError("Permission denied", 403)
            return await super().send(method, target, body, **options)

    with pytest.raises(LockLost, match="could not be watched: Permission denied"):
        async with Refused(consul.url) as client, client.lock("jobs"):
            await asyncio.sleep(PATIENCE_S)


async def test_dns_and_prepared_query_resolve_all_instances_on_one_agent(running):
    async with running(), Consul(URL) as consul, contextlib.AsyncExitStack() as stack:
        places = {(HOST, port) for port in range(8001, 8006)}
        for _, port in places:
            await stack.enter_async_context(consul.registered("web", port=port))
        await soon(consul.watch_instances("web"), lambda instances: len(instances) == len(places))
        await consul.send("POST", "/v1/query", b'{"Name": "any", "Service": {"Service": "web"}}')
        resolver = consul.resolver(dns=(HOST, 8600))
        for name in ("web.service.consul", "any.query.consul"):
            assert {(row["host"], row["port"]) for row in await resolver.resolve(name)} == places
        with pytest.raises(OSError, match="no instance is passing"):
            await resolver.resolve("none.service.consul")
        with pytest.raises(OSError, match=f"DNS at {HOST}:1 did not respond"):
            await consul.resolver(dns=(HOST, 1)).resolve("web.service.consul")


async def test_invalid_instance_address_does_not_hide_others(consul):
    await consul.service("web", id="bad", address="no..name", port=1)
    await consul.service("web", id="good", port=2)
    async with Consul(consul.url) as client:
        assert [row["port"] for row in await client.resolver().resolve("web.service.consul")] == [2]


async def test_client_configures_mutual_tls_from_environment(running, tmp_path, monkeypatch):
    async def put():
        async with Consul(f"https://{HOST}:8501") as consul:
            return await consul.kv.put("a", "1")

    files = ServerFiles(tmp_path)
    keys = {"ca_file": files.ca, "cert_file": files.certificate, "key_file": files.key}
    async with running(**keys, verify_incoming_https=True, ports={"https": 8501}):
        monkeypatch.setenv("CONSUL_HTTP_SSL_VERIFY", "")  # as good as not set
        for name, value, expected_error in (
            ("CONSUL_CACERT", files.ca, "certificate verify failed.*set CONSUL_CACERT"),
            ("CONSUL_TLS_SERVER_NAME", SERVER, "mismatch.*set CONSUL_TLS_SERVER_NAME"),
            ("CONSUL_CLIENT_CERT", files.certificate, "did not respond"),
            ("CONSUL_CLIENT_KEY", files.key, "CONSUL_CLIENT_KEY"),
        ):
            with pytest.raises(ConsulError, match=expected_error):
                await put()
            monkeypatch.setenv(name, str(value))
        assert await put()
        for path in (files.ca, files.certificate, files.key):
            path.write_text(path.read_text(), "utf-16", newline="\r\n")
        assert await put()
        (tmp_path / "cas").mkdir()
        files.ca.rename(tmp_path / "cas" / "any-name.pem")
        monkeypatch.delenv("CONSUL_CACERT")
        monkeypatch.setenv("CONSUL_CAPATH", str(tmp_path / "cas"))
        assert await put()
        (tmp_path / "cas" / "README").write_text("no certificate")
        monkeypatch.setenv("CONSUL_CACERT", str(files.certificate))
        assert await put()
    await until_clean()  # asyncio ends a TLS connection when it has read the peer's end


@pytest.mark.process
async def test_token_permits_write_and_anonymous_watch_raises_permission_denied(tmp_path):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN}}
    async with (
        real(tmp_path, acl=acl, primary_datacenter="dc1"),
        Consul(URL, token=TOKEN) as authorized,
        Consul(URL) as anonymous,
    ):
        assert await authorized.kv.put("a", "1")
        with pytest.raises(APIError, match="Permission denied"):
            await anext(anonymous.kv.watch("a"))


async def test_client_connects_over_unix_socket(tmp_path_factory):
    url = f"unix://{tmp_path_factory.mktemp('unix')}/http"
    async with Agent(addresses={"http": url}) as agent, Consul(agent.url) as consul:
        assert agent.env == {"CONSUL_HTTP_ADDR": url}
        assert await consul.kv.put("a", "1")


async def test_instance_without_port_has_port_0(running):
    async with running(), Consul(URL) as consul, consul.registered("worker"), consul.registered("worker", port=81):
        discovered = await soon(consul.watch_instances("worker"), lambda instances: len(instances) == 2)
        assert sorted(instance.port for instance in discovered) == [0, 81]
