"""`agent -init -init-file`: all machines start at once, and one file founds one cluster."""

import asyncio
import os

import pytest

from pyconsul_agent.runtime.enrollment.init_secret import generate_init_secret
from pyconsul_agent.wire.go import gojson
from tests.sim.enrollment_support import simulate

SERVERS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


def now_at(site):
    return int(site.env.clock.wall_ns() / 1e9 + site.offset_s)


def founder(site, prepared, **flags):
    node = site.add(**flags)
    node.init_flags = {"init_file": "/init.secret"}
    site.files(node).write_atomic("/init.secret", gojson.encode(prepared))
    site.secrets |= set(prepared.tokens)
    return node


async def started_at_once(site):
    prepared = generate_init_secret("dc1", "consul", now_at(site), 3600, os.urandom)
    site.flags = {"retry_join": SERVERS}
    server, client = prepared.tokens
    nodes = [founder(site, prepared), *map(site.add, (server, server, client))]
    for node in reversed(nodes):
        node.start()
    await asyncio.sleep(30)
    await site.serving(*nodes)
    assert await site.voters() == ["n1", "n2", "n3"]
    return prepared, nodes


@pytest.mark.heavy
def test_reused_init_file_cannot_create_second_cluster():
    async def scenario(site):
        prepared, (first, *others) = await started_at_once(site)
        assert prepared.authority.key not in [each["Key"] for each in site.grant(first)["Trust"]["Authorities"]]
        first.kill()
        again = founder(site, prepared, name="n1")
        assert "already exists, with a server at 10.0.0.2:8300: run `cluster retire n1`" in await site.refusal(again)

        for node in others:
            node.kill()
        again.start()
        await asyncio.sleep(10)
        assert again.raft.is_leader
        for node in others:
            node.start()
        await asyncio.sleep(15)
        assert not again.process.running
        assert "already exists" in "".join(site.log[-200:])
        assert site.grant(again)["Trust"]["GossipKeys"] != site.grant(others[0])["Trust"]["GossipKeys"]
        await site.serving(*others)

    simulate(scenario)


def test_invalid_init_file_fails_startup_and_allows_retry():
    async def scenario(site):
        now = now_at(site)
        good = generate_init_secret("dc1", "consul", now, 3600, os.urandom)
        node = founder(site, good)
        for content, cause in (
            (gojson.encode(good)[:-9], "is damaged"),
            (good.tokens[0].encode(), "is not an init.secret"),
            (
                gojson.encode(generate_init_secret("dc2", "consul", now, 3600, os.urandom)),
                "prepared for -datacenter=dc2",
            ),
            (gojson.encode(generate_init_secret("dc1", "consul", now - 99, 9, os.urandom)), "has expired"),
        ):
            site.files(node).write_atomic("/init.secret", content)
            assert cause in await site.refusal(node)
        site.files(node).remove("/init.secret")
        assert "no such file" in await site.refusal(node)
        site.files(node).write_atomic("/init.secret", gojson.encode(good))
        node.start()
        await asyncio.sleep(5)
        node.kill()
        site.files(node).remove("/init.secret")
        node.start()
        await site.join(good.tokens[1])

    simulate(scenario)
