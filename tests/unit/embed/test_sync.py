"""The form without asyncio has the same names, arguments and behaviour."""

import asyncio
import inspect

import pytest

import pyconsul_agent
from pyconsul_agent import ConsulError, sync
from pyconsul_agent.api.endpoints.kv import KV
from pyconsul_agent.api.services import Service

TWINS = [
    (pyconsul_agent.Agent, sync.Agent), (pyconsul_agent.Cluster, sync.Cluster), (KV, sync.KV), (Service, sync.Service)
]  # fmt: skip


def method_parameters(method):
    return [(p.name, p.kind, p.default) for p in list(inspect.signature(method).parameters.values())[1:]]


@pytest.mark.parametrize(("twin", "blocking"), TWINS)
def test_sync_and_async_signatures_match(twin, blocking):
    names = {name for name in dir(twin) if not name.startswith(("_", "watch"))}  # a watch never ends
    assert names - set(dir(blocking)) == set()
    for name in names:
        if inspect.isfunction(getattr(twin, name)):
            assert method_parameters(getattr(blocking, name)) == method_parameters(getattr(twin, name)), name


def test_agent_and_client_share_store_type():
    agent = sync.Agent()
    assert type(agent.kv) is type(sync.Consul("localhost").kv) is sync.KV
    assert agent.kv.awaited is agent.awaited.kv


def test_agent_works_without_asyncio():
    with sync.Agent() as consul:
        assert consul.kv.put("a", "1")
        assert consul.kv.get("a") == "1"
        web = consul.service("web", port=80, ttl="30s")
        consul.advance("31s")
        assert (web.name, web.id, web.status()) == ("web", "web", "critical")
        consul.restart()
        assert consul.kv.get("a") == "1"
    with pytest.raises(ConsulError, match="has been stopped"):
        consul.kv.get("a")


def test_cluster_works_without_asyncio():
    with sync.Cluster(servers=3) as cluster:
        old_leader = cluster.leader
        old_leader.kill()
        assert cluster.until_leader() is not old_leader
        assert old_leader in cluster.servers


def test_sync_api_works_inside_running_loop():
    async def main():
        with sync.Agent() as consul:
            consul.kv.put("a", "1")
            assert consul.kv.get("a") == "1"

    asyncio.run(main())


def test_misspelled_key_and_missing_async_raise_errors_with_hints():
    with pytest.raises(ConsulError, match="datacentre; did you mean datacenter"):
        sync.Agent(datacentre="dc2").start()
    with pytest.raises(TypeError, match=r"use pyconsul_agent\.sync\.Agent"), pyconsul_agent.Agent():
        pass


@pytest.mark.gate
def test_instances_keep_their_status_across_restarts(tmp_path):
    with sync.Agent(data_dir=tmp_path) as consul:
        instances = [
            consul.service("default"),
            consul.service("warns", status="warning"),
            consul.service("own-check", check={"TTL": "1h"}),
            consul.service("expires", ttl="5s"),
        ]
        for _ in range(2):
            consul.restart()
            consul.advance("10s")
            assert [instance.status() for instance in instances] == ["passing", "warning", "passing", "critical"]
