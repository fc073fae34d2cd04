"""Whole agents that find each other by a cloud. The program that asks AWS is played by a function."""

import asyncio
import json
import sys

import pytest

from tests.support.acl_cluster import simulate

STRING = 'provider=aws tag_key=role tag_value=consul access_key_id=HUSH1 secret_access_key="HUSH2="'


class Cloud:
    """Tells `addresses`, or fails while there are none."""

    def __init__(self, site):
        self._site, self.addresses, self.asked = site, [], 0

    async def __call__(self, arguments, stdin):
        assert json.loads(stdin)["secret_access_key"] == "HUSH2="
        assert "HUSH" not in " ".join(arguments)
        self.asked += 1
        return (0, json.dumps(self.addresses).encode()) if self.addresses else (1, b"RequestLimitExceeded\n")

    def start(self, name, ip, **flags):
        node = self._site.cluster.add(name, ip, **{"retry_join": [STRING], **flags})
        node.host.commands[sys.executable] = self
        node.start()
        return node


@pytest.mark.heavy
def test_servers_poll_provider_until_cluster_forms():
    async def scenario(site):
        cloud, ips = Cloud(site), ["10.0.0.11", "10.0.0.12", "10.0.0.13"]
        for number, ip in enumerate(ips):
            cloud.addresses = [ip]
            cloud.start(f"s{number}", ip, server=True, bootstrap_expect=3)
            await asyncio.sleep(1)
        assert site.cluster.leader is None
        cloud.addresses = ips
        await site.cluster.ready(45)
        await asyncio.sleep(5)
        polls_before = cloud.asked
        await asyncio.sleep(120)
        assert cloud.asked == polls_before
        assert not [line for line in site.log if "HUSH" in line]

    simulate(scenario)


def test_client_waits_for_provider_and_finds_replaced_servers():
    async def scenario(site):
        cloud = Cloud(site)
        client = cloud.start("client", "10.0.0.21")
        await asyncio.sleep(5)
        assert any("Cannot discover address" in line and "RequestLimitExceeded" in line for line in site.log)
        for name, ip in (("old", "10.0.0.11"), ("new", "10.0.0.12")):
            server = cloud.start(name, ip, server=True, bootstrap=True, retry_join=[])
            cloud.addresses = [ip]
            await site.cluster.until(name, lambda name=name: client.statuses().get(name) == "alive", 120)
            server.kill()
        assert not [line for line in site.log if "HUSH" in line]

    simulate(scenario)


def test_provider_failure_blocks_neither_static_join_nor_later_wan_join():
    async def scenario(site):
        cloud = Cloud(site)
        first = cloud.start("a", "10.0.0.11", server=True, bootstrap=True, retry_join=[], retry_join_wan=[STRING])
        cloud.start("b", "10.0.0.12", server=True, bootstrap=True, retry_join=[], datacenter="dc2")
        cloud.start("client", "10.0.0.21", retry_join=[STRING, first.ip])
        await site.cluster.until("the client", lambda: first.agent and "client" in first.statuses(), 10)
        cloud.addresses = ["10.0.0.12"]
        await site.cluster.until("the WAN", lambda: len(first.agent.delegate.wan_members()) == 2, 40)

    simulate(scenario)
