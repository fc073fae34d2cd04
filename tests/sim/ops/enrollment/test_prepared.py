"""`agent -init -init-file`: all machines start at once, and one file founds one cluster."""

import asyncio
import os

import pytest

from pyconsul_agent.ops.cluster.enrollment.machine.init_secret import generate_init_secret
from pyconsul_agent.wire.go import gojson
from tests.sim.enrollment_support import simulate

SERVERS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


def wall_time_s(site):
    return int(site.env.clock.wall_ns() / 1e9 + site.offset_s)


def founder(site, init_secret, **flags):
    node = site.add(**flags)
    node.init_flags = {"init_file": "/init.secret"}
    site.files(node).write_atomic("/init.secret", gojson.encode(init_secret))
    site.secrets |= set(init_secret.tokens)
    return node


async def started_at_once(site):
    init_secret = generate_init_secret("dc1", "consul", wall_time_s(site), 3600, os.urandom)
    site.flags = {"retry_join": SERVERS}
    server, client = init_secret.tokens
    nodes = [founder(site, init_secret), *map(site.add, (server, server, client))]
    for node in reversed(nodes):
        node.start()
    await asyncio.sleep(30)
    await site.serving(*nodes)
    assert await site.voters() == ["n1", "n2", "n3"]
    return init_secret, nodes


@pytest.mark.heavy
def test_reused_init_file_cannot_create_second_cluster():
    async def scenario(site):
        init_secret, (first, *other_nodes) = await started_at_once(site)
        assert init_secret.authority.key not in [
            authority["Key"] for authority in site.grant(first)["Trust"]["Authorities"]
        ]
        first.kill()
        second_founder = founder(site, init_secret, name="n1")
        assert "already exists, with a server at 10.0.0.2:8300: run `cluster retire n1`" in await site.refusal(
            second_founder
        )

        for node in other_nodes:
            node.kill()
        second_founder.start()
        await asyncio.sleep(10)
        assert second_founder.raft.is_leader
        for node in other_nodes:
            node.start()
        await asyncio.sleep(15)
        assert not second_founder.process.running
        assert "already exists" in "".join(site.log[-200:])
        assert site.grant(second_founder)["Trust"]["GossipKeys"] != site.grant(other_nodes[0])["Trust"]["GossipKeys"]
        await site.serving(*other_nodes)

    simulate(scenario)


@pytest.mark.gate
def test_invalid_init_file_fails_startup_and_allows_retry():
    async def scenario(site):
        now = wall_time_s(site)
        valid_secret = generate_init_secret("dc1", "consul", now, 3600, os.urandom)
        node = founder(site, valid_secret)
        for content, cause in (
            (gojson.encode(valid_secret)[:-9], "is damaged"),
            (valid_secret.tokens[0].encode(), "is not an init.secret"),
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
        site.files(node).write_atomic("/init.secret", gojson.encode(valid_secret))
        node.start()
        await asyncio.sleep(5)
        node.kill()
        site.files(node).remove("/init.secret")
        node.start()
        await site.join(valid_secret.tokens[1])

    simulate(scenario)
