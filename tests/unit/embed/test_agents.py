"""Agents inside a program: what starts, what an error says, and that nothing is left behind."""

import asyncio
import contextlib
import gc
import http.client
import os
import resource
import socket
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from datetime import timedelta
from pathlib import Path

import pytest

import pyconsul_agent
from pyconsul_agent import Agent, Cluster, ConsulError, sync
from pyconsul_agent.env.embedded.loopback import pick_free_address
from pyconsul_agent.errors import ConfigError
from scripts.lib.host.speed import SLOWNESS
from tests.support.platforms import needs_loopback_addresses


@pytest.fixture(autouse=True)
def nothing_stays(tmp_path, monkeypatch):
    """Beside what every test is checked for: daemon threads, files, and objects that keep the agent alive."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    before = set(threading.enumerate())  # those of earlier tests may end meanwhile
    yield
    assert set(threading.enumerate()) <= before
    assert os.listdir(tmp_path) == []


def test_package_import_does_not_load_embed():
    code = "import sys, pyconsul_agent; print(*(name for name in sys.modules if name.startswith('pyconsul_agent')))"
    environment = {**os.environ, "PYTHONPATH": str(Path(pyconsul_agent.__file__).parents[1])}
    result = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert set(result.stdout.split()) == {"pyconsul_agent"}


async def test_agent_stops_when_block_raises():
    with pytest.raises(ZeroDivisionError):
        async with Agent() as consul:
            address = consul.http
            1 / 0  # noqa: B018 - the program's own fault
    assert not consul.is_running
    with pytest.raises(ConsulError, match="server-1 has been stopped"):
        await consul.kv.get("a")
    with socket.socket() as port:
        port.bind(address)


@pytest.mark.gate
@needs_loopback_addresses
async def test_failed_start_reports_cause():
    async with Agent() as first:
        host, port = first.http
        with pytest.raises(ConsulError, match=f"listen tcp {host}:{port}: bind: address already in use"):
            await Agent(client_addr=host).start()
    with pytest.raises(ConsulError, match="invalid config key colour"):
        await Agent(colour="blue").start()
    with pytest.raises(ConsulError, match="client-1 found no leader within 60 s"):
        await Agent(server=False, node_name="client-1").start()
    with pytest.raises(ConsulError, match="has not been started"):
        await Agent().kv.get("a")


async def test_cancelled_start_cleans_up():
    class Unfinished(Cluster):
        async def _begin(self):
            await super()._begin()
            await asyncio.Event().wait()  # however late the cancellation is

    for turns in (1, 2, 5, 50):
        task = asyncio.create_task(Unfinished(servers=3).start())
        for _ in range(turns):
            await asyncio.sleep(0.001)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.heavy
async def test_leave_stops_agent(consul):
    assert (await consul.send("PUT", "/v1/agent/leave")).status == 200
    while consul.is_running:
        await asyncio.sleep(0.01)
    with pytest.raises(ConsulError, match="server-1 was asked to leave, and has stopped"):
        await consul.kv.get("a")
    await consul.restart()
    assert consul.is_leader


async def test_pending_request_ends_on_stop(consul):
    await consul.kv.put("a", "1")
    index = (await consul.kv.entry("a")).index
    pending_request = asyncio.create_task(consul.send("GET", f"/v1/kv/a?index={index}&wait=10m"))
    await asyncio.sleep(0.05)
    started_at = time.monotonic()
    await consul.kill()
    with pytest.raises(ConsulError, match="server-1 stopped before it responded to GET /v1/kv/a"):
        await pending_request
    assert time.monotonic() - started_at < 5 * SLOWNESS


@pytest.mark.gate
async def test_cluster_survives_leader_restart_and_reports_quorum_loss():
    async with Cluster(servers=3, clients=1) as cluster:
        (client,) = cluster.clients
        await client.kv.put("a", "1")
        old_leader = cluster.leader
        await old_leader.kill()
        leader = await cluster.until_leader()
        assert leader is not old_leader
        await client.kv.put("a", "2")
        await old_leader.restart()
        assert await old_leader.kv.get("a") == "2"
        for server in cluster.servers[:2]:
            await server.kill()
        with pytest.raises(ConsulError, match="no leader"):
            await cluster.until_leader()


async def test_data_survives_restart(tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("data"))

    for expected in (None, "1"):
        async with Agent(data_dir=folder) as consul:
            assert await consul.kv.get("a") == expected
            await consul.kv.put("a", "1")


async def test_stopped_agents_are_garbage_collected():
    async with Agent() as consul:
        instance = weakref.ref(consul._member.running())
    gc.collect()
    assert instance() is None


@needs_loopback_addresses
def test_environment_sets_listen_address():
    ports = {"http": 0}
    assert pick_free_address(ports, {"PYCONSUL_LOOPBACK": "127.21.7.0/30"}).address in ("127.21.7.1", "127.21.7.2")
    for text in ("10.0.0.0/8", "127.21.7.1/32", "there"):
        with pytest.raises(ConfigError, match="PYCONSUL_LOOPBACK: "):
            pick_free_address(ports, {"PYCONSUL_LOOPBACK": text})


@needs_loopback_addresses
def test_port_bound_on_wildcard_address_is_skipped():
    with socket.socket() as other:
        other.bind(("127.21.7.1", 0))
        busy_port = other.getsockname()[1]
        binding = pick_free_address({"http": busy_port}, {"PYCONSUL_LOOPBACK": "127.21.7.0/30"})
        assert binding.address == "127.21.7.2" or binding.ports["http"] != busy_port


async def test_config_accepts_python_values():
    async with Agent(services=({"name": "web", "tags": ("a",)},), session_ttl_min=timedelta(seconds=1)) as consul:
        assert (await consul.send("GET", "/v1/agent/service/web")).json()["Tags"] == ["a"]
        assert (await consul.send("PUT", "/v1/session/create", b'{"TTL": "1s"}')).status == 200


def test_killed_agent_keeps_address_attributes(consul):
    before = consul.url, consul.dns
    consul.kill()
    assert (consul.url, consul.dns) == before


@needs_loopback_addresses
async def test_cluster_accepts_ports_and_rejects_managed_options():
    with pytest.raises(ConfigError, match="sets these options for each of its agents: bind_addr, node_name"):
        Cluster(node_name="a", bind_addr="127.0.0.1")
    async with Cluster(servers=1, clients=1, ports={"serf_lan": 9301}) as cluster:
        assert [row["Port"] for row in (await cluster.leader.send("GET", "/v1/agent/members")).json()] == [9301, 9301]
    with pytest.raises(ConsulError, match="server-1 has been stopped"):
        await cluster.agents[0].restart()


def test_agent_outlives_starting_event_loop():
    consul = Agent()
    asyncio.run(consul.start())
    try:
        assert asyncio.run(consul.kv.put("a", "1"))
    finally:
        asyncio.run(consul.stop())


@pytest.mark.gate
def test_agent_limit_rejects_only_new_agent():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (400, limits[1]))
        with pytest.raises(ConsulError, match="cannot start: too many open files"):
            for _ in range(400):
                last = stack.enter_context(sync.Agent())
        connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection(*last.http)))
        connection.request("GET", "/v1/status/leader")
        assert connection.getresponse().status == 200


@pytest.mark.parametrize("key", ["log_level", "node_id"])
async def test_config_error_lists_key_at_fault(key):
    with pytest.raises(ConfigError) as raised:
        await Agent(**{key: "x"}).start()
    assert raised.value.keys == (key,)


async def test_failed_start_unlocks_data_dir(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    with pytest.raises(ConfigError, match="NodeID is invalid"):
        await Agent(data_dir=folder, node_id="x").start()
    async with Agent(data_dir=folder):
        with pytest.raises(ConfigError, match="in use by another agent"):
            await Agent(data_dir=folder).start()


@pytest.mark.consul(bootstrap_expect=1)
def test_single_bootstrap_server_becomes_leader(consul):
    assert consul.is_leader


def test_send_buffers_snapshot_but_rejects_endless_stream(consul):
    consul.kv.put("a", "1")
    archive = consul.send("GET", "/v1/snapshot").body
    consul.kv.put("a", "2")
    assert consul.send("PUT", "/v1/snapshot", archive).status == 200
    assert consul.kv.get("a") == "1"
    with pytest.raises(ValueError, match="is an endless stream"):
        consul.send("GET", "/v1/agent/monitor")


async def test_default_deny_cluster_uses_management_token():
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root", "agent": "root"}}
    async with Cluster(servers=1, clients=1, acl=acl) as cluster:
        (client,) = cluster.clients
        assert client.env["CONSUL_HTTP_TOKEN"] == "root"
        await client.kv.put("a", "1")
        async with pyconsul_agent.Consul(client.url, token="root") as root_client:
            assert await root_client.kv.get("a") == "1"
        async with pyconsul_agent.Consul(client.url) as anonymous:
            with pytest.raises(ConsulError, match="Permission denied"):
                await anonymous.kv.get("a")


async def test_deregistration_is_idempotent():
    async with Agent() as consul:
        web = await consul.service("web", port=80)
        await web.deregister()
        await web.deregister()
        assert (await consul.send("GET", "/v1/agent/services")).json() == {}


@pytest.mark.gate
async def test_ca_is_created_lazily_even_by_stale_follower_read():
    async with Cluster(servers=3) as cluster:
        follower = next(server for server in cluster.servers if server is not cluster.leader)
        await follower.kv.put("before", "the CA")
        (entry,) = (await follower.send("GET", "/v1/kv/before")).json()
        (root,) = (await follower.send("GET", "/v1/connect/ca/roots?stale")).json()["Roots"]
        assert root["CreateIndex"] > entry["ModifyIndex"]
        assert (await follower.send("GET", "/v1/agent/connect/ca/leaf/web")).json()["Service"] == "web"


async def test_agent_leaves_the_streams_and_the_watching_of_the_loop_to_its_host():
    streams = sys.stdout, sys.stderr
    async with Agent():
        assert (sys.stdout, sys.stderr) == streams
        assert not {"log", "stall watch"} & {thread.name for thread in threading.enumerate()}
