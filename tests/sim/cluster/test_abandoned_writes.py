"""A write that waits for a leader or a replay is dropped if its sender has hung up. Other requests are not."""

import asyncio
from contextlib import closing

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.sim.cluster import HTTP_PORT
from pyconsul_agent.sim.http_client import encode, read_response
from tests.support.acl_cluster import ROOT, rule, simulate
from tests.support.slow_replay import ENTRY_COUNT, slow_replay

pytestmark = pytest.mark.gate

DROPPED = (500, b"the write was dropped, because the client closed its connection while the write was waiting")


async def send_and_hang_up(site, api, line, body=b"", *, after_s=0.2, token=ROOT):
    """Close only the sending side, which looks like hanging up, and return the response."""
    reader, writer = await open_stream(site.env.net, api.node.ip, HTTP_PORT, timeout_s=1)
    with closing(writer):
        writer.write(encode(api.node.ip, *line.split(), body, token=token, keep_alive=True))
        await asyncio.sleep(after_s)
        writer.write_eof()
        response = await read_response(reader)
    return response.status, response.body.strip()


def test_write_that_waits_for_a_leader_is_dropped_and_a_read_is_served():
    async def scenario(site):
        flags = {"server": True, "bootstrap_expect": 2, "retry_join": ["10.0.0.11"]}
        first, second = await site.agent("first", **flags), await site.agent("second", **flags)
        await first.ok("PUT /v1/kv/job", "1")
        second.node.kill()
        await asyncio.sleep(3)
        site.world.loop.call_later(1, second.node.start)
        write = send_and_hang_up(site, first, "PUT /v1/kv/job", b"2")
        read = send_and_hang_up(site, first, "GET /v1/kv/job?raw")
        assert await asyncio.gather(write, read, first.ok("PUT /v1/kv/other", "1")) == [DROPPED, (200, b"1"), True]
        assert await first.ok("GET /v1/kv/job?raw") == 1

    simulate(scenario)


@pytest.mark.parametrize("hang_up", ["close", "abort"])
def test_held_destruction_of_a_session_outlives_its_sender(hang_up):
    async def scenario(site):
        flags = {"server": True, "bootstrap_expect": 2, "retry_join": ["10.0.0.11"]}
        first, second = await site.agent("first", **flags), await site.agent("second", **flags)
        session = (await first.ok("PUT /v1/session/create", {"NodeChecks": []}))["ID"]
        second.node.kill()
        await asyncio.sleep(3)
        _, writer = await open_stream(site.env.net, first.node.ip, HTTP_PORT, timeout_s=1)
        writer.write(encode(first.node.ip, "PUT", f"/v1/session/destroy/{session}", b"", token=ROOT, keep_alive=True))
        await asyncio.sleep(0.2)
        getattr(writer.transport, hang_up)()
        await asyncio.sleep(1)
        second.node.start()
        await asyncio.sleep(7)
        assert await first.ok("GET /v1/session/list") == []
        assert [line for line in site.log if "Response not completed" in line] == []

    simulate(scenario)


@pytest.mark.parametrize("line", ["DELETE /v1/kv/job", "PUT /v1/agent/service/deregister/web"])
def test_write_that_waits_for_a_replay_is_dropped(line):
    async def scenario(site):
        server = await site.server()
        await server.ok("PUT /v1/agent/service/register", {"Name": "web"})
        for _ in range(ENTRY_COUNT):
            await server.ok("PUT /v1/kv/job", "1")
        with slow_replay():
            await server.node.stop(for_restart=True)
            server.node.start()
            await site.cluster.until("its start", lambda: server.node.running, 10)
            assert await send_and_hang_up(site, server, line) == DROPPED
        assert await server.ok("GET /v1/kv/job?raw") == 1
        assert "web" in await server.ok("GET /v1/agent/services")

    simulate(scenario)


@pytest.mark.parametrize("earlier_count", [0, 3], ids=["general path", "shortcut"])
def test_client_does_not_repeat_a_refused_write_for_a_sender_that_has_hung_up(earlier_count):
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        for _ in range(earlier_count):
            await send_and_hang_up(site, client, "PUT /v1/kv/earlier", b"1")
        site.world.network.set_link(server.node.host, client.node.host, one_way=True, latency_s=1, latency_s_max=0.4)
        gate = server.node.server._core.write_gate
        gate.is_closed = True
        site.world.loop.call_later(0.1, setattr, gate, "is_closed", False)
        assert await send_and_hang_up(site, client, "PUT /v1/kv/job", b"1") == DROPPED
        assert (await server.ask("GET /v1/kv/job")).status == 404

    simulate(scenario)


def test_held_write_is_dropped_if_its_sender_hangs_up_during_the_following_dial():
    async def scenario(site):
        flags = {"server": True, "bootstrap_expect": 2, "retry_join": ["10.0.0.11"]}
        servers = [await site.agent(name, **flags) for name in ("first", "second")]
        follower, leader = sorted(servers, key=lambda server: server.node.is_leader)
        core = follower.node.server._core
        open_connection = core.dialer.open
        loop = site.world.loop
        connects_at = loop.time() + 0.9

        async def open_late(*arguments, **options):
            await asyncio.sleep(connects_at - loop.time())
            return await open_connection(*arguments, **options)

        core.dialer.open = open_late
        core.pool.forget(core.directory.server_at(core.raft.leader_address))
        assert await send_and_hang_up(site, follower, "PUT /v1/kv/job", b"1", after_s=0.7) == DROPPED
        assert (await leader.ask("GET /v1/kv/job")).status == 404

    simulate(scenario)


def test_token_lookup_and_dial_are_no_holds():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        site.world.network.set_link(server.node.host, client.node.host, latency_s=0.05)
        token = await server.token(rule("service", "web", "write"))
        line = "PUT /v1/agent/service/register"
        assert await send_and_hang_up(site, client, line, b'{"Name": "web"}', after_s=0, token=token) == (200, b"")
        delegate = client.node.agent.delegate
        for _ in range(4):
            delegate._pool.forget(*delegate.servers_to_call())
            assert await send_and_hang_up(site, client, "PUT /v1/kv/job", b"1", after_s=0) == (200, b"true")

    simulate(scenario)
