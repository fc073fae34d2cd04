"""An agent's DNS shows its own changes at once, and `use_cache` uses the shortcut."""

import asyncio
import json

import pytest

from pyconsul_agent.interfaces.dns.lookup import Lookups
from tests.sim.cluster_support import run_example
from tests.sim.dns_support import DNS_PORT, resolve_addresses

pytestmark = pytest.mark.gate

CHANGES = (
    ("service/register", {"Name": "web"}, True),
    ("service/maintenance/web?enable=true", None, False),
    ("service/maintenance/web?enable=false", None, True),
    ("maintenance?enable=true", None, False),
    ("maintenance?enable=false", None, True),
    ("check/register", {"Name": "disk", "TTL": "1m"}, False),
    ("check/deregister/disk", None, True),
    ("service/deregister/web", None, False),
)


def run_with_dns(scenario, *, use_cache):
    run_example(scenario, ports={"dns": DNS_PORT}, dns_config={"use_cache": use_cache})


async def change(run, name, path, body=None):
    data = json.dumps(body).encode() if body else b""
    assert (await run.ask(name, "PUT", f"/v1/agent/{path}", data)).status == 200


@pytest.mark.parametrize("use_cache", [False, True])
@pytest.mark.parametrize("role", ["client", "follower"])
def test_change_is_in_dns_when_its_call_returns(role, use_cache):
    async def scenario(run):
        await asyncio.sleep(15)
        if run.nodes["client1"].agent.delegate.servers_to_call()[0].name == run.cluster.leader.name:
            await run.ask("client1", "POST", "/v1/operator/raft/transfer-leader")
            await asyncio.sleep(1)
        name = "client1" if role == "client" else run.follower().name
        for path, body, is_listed in CHANGES:
            await asyncio.sleep(1.5)
            for _ in range(3):
                assert bool(await resolve_addresses(run, name)) != is_listed
            await change(run, name, path, body)
            assert bool(await resolve_addresses(run, name)) == is_listed, path

    run_with_dns(scenario, use_cache=use_cache)


def test_cached_answer_stays_if_the_servers_vanish_right_after_a_change():
    async def scenario(run):
        await change(run, "client1", "service/register", {"Name": "web"})
        await asyncio.sleep(2)
        addresses = await resolve_addresses(run, "client1")
        await change(run, "client1", "service/register", {"Name": "other"})
        run.cluster.isolate(run.nodes["client1"])
        for _ in range(4):
            async with asyncio.timeout(1.1):
                assert await resolve_addresses(run, "client1") == addresses != []
            await asyncio.sleep(10)

    run_with_dns(scenario, use_cache=True)


@pytest.mark.parametrize("name", ["client1", "server2"])
def test_shortcut_follows_check_updates_without_the_leader(monkeypatch, name):
    async def scenario(run):
        await change(run, name, "service/register", {"Name": "web", "Check": {"TTL": "1m"}})
        await asyncio.sleep(5)
        for _ in range(3):
            await resolve_addresses(run, name)
        monkeypatch.delattr(Lookups, "_call")
        for verb, count in (("pass", 1), ("fail", 0), ("pass", 1)):
            await change(run, name, f"check/{verb}/service:web")
            await asyncio.sleep(0.3)
            assert [len(await resolve_addresses(run, name)) for _ in range(3)] == [count] * 3

    run_with_dns(scenario, use_cache=True)
