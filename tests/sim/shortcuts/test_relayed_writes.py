"""Plain writes through a client agent: the general path's results, decoded once for each server, never sent twice."""

import asyncio
import json
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import pytest

from pyconsul_agent.client.shortcuts import ClientWrites
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.server.calls.write_shortcuts import ServerWrites
from pyconsul_agent.sim.owner import CURRENT_OWNER
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire import msgpack, unknown_fields, yamux
from tests.sim.writes_support import ACLS, put, request, slow_followers
from tests.support.acl_cluster import ROOT, rule
from tests.support.example_cluster import WARM, example

TOKEN = f"X-Consul-Token: {ROOT}\r\n"
UNKNOWN = "11111111-2222-3333-4444-555555555555"


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@contextmanager
def applied(site):
    """Collect the KV commands that the leader applies."""
    commands = []
    with spy(StateMachine, "_apply_command") as calls:
        yield commands
    for machine, _, data, _ in (call.args for call in calls.call_args_list):
        if machine is site.leader.server.machine and data[0] == CommandType.KVS:
            commands.append(data)


async def warm_line(site):
    line = await site.line(site.client)
    for _ in range(WARM):
        await put(line)
    return line


@pytest.mark.heavy_variants
@pytest.mark.parametrize("behind", ["leader", "follower"])
def test_relayed_writes_match_general_path(behind):
    async def scenario(site):
        site.place(f"client before {behind}")
        session, other = [(await site.api.ok("PUT /v1/session/create"))["ID"] for _ in range(2)]
        reader = f"X-Consul-Token: {await site.api.token(rule('key', 'a', 'read'))}\r\n"
        cases = [
            *((key, TOKEN) for key in ("a", "a?flags=7", "a?cas=0", f"a?acquire={session}", f"a?acquire={other}")),
            *((key, TOKEN) for key in (f"a?release={other}", "a?acquire=x", f"a?acquire={UNKNOWN}", "a?release=")),
            ("a", reader),
            ("a", "X-Consul-Token: unknown\r\n"),
        ]
        line = await site.line(site.client)

        async def effects(key, headers):
            with applied(site) as commands:
                response = await put(line, key, b"1", headers)
            return response.status, {**response.headers, "date": ""}, response.body, commands

        for case in cases:
            with ExitStack() as general:
                for owner in (ClientWrites, ServerWrites):
                    general.enter_context(patch.object(owner, "is_open", return_value=False))
                expected = await effects(*case)
            with spy(ClientWrites, "write") as write_spy:
                assert [await effects(*case) for _ in range(WARM)] == [expected] * WARM, case
            assert write_spy.called, case

    example(scenario, acl=ACLS)


@pytest.mark.gate
def test_lock_delay_is_enforced():
    async def scenario(site):
        site.place("client before leader")
        holder, contender = [(await site.api.ok("PUT /v1/session/create", {"LockDelay": "5s"}))["ID"] for _ in range(2)]
        line = await site.line(site.client)
        assert (await put(line, f"a?acquire={holder}")).body == b"true"
        await site.api.ok(f"PUT /v1/session/destroy/{holder}")
        assert [(await put(line, f"a?acquire={contender}")).body for _ in range(WARM)] == [b"false"] * WARM
        await asyncio.sleep(5)
        assert (await put(line, f"a?acquire={contender}")).body == b"true"

    example(scenario)


@pytest.mark.gate
def test_only_one_concurrent_cas_write_wins():
    async def scenario(site):
        lines = [await site.line(site.client) for _ in range(4)]
        for number in range(WARM):
            await put(lines[0], f"warm{number}?cas=0")
        site.site.world.network.set_link("10.0.0.200", site.client.ip, latency_sigma=0)
        for line in lines:
            line.writer.write(request("new?cas=0"))
        assert sorted([(await line.answer()).body for line in lines]) == [b"false"] * 3 + [b"true"]

    example(scenario)


@pytest.mark.gate
def test_write_is_not_resent_after_connection_loss():
    async def scenario(site):
        site.place("client before leader")
        line = await warm_line(site)
        slow_followers(site)
        with applied(site) as commands, spy(ClientWrites, "write") as write_spy:
            line.writer.write(request("a", b"1"))
            await asyncio.sleep(0.02)
            await site.leader.process.call(lambda: cut_callers(site.leader))
            response = await line.answer()
            await asyncio.sleep(2)
        assert (response.status, response.body) == (500, b"rpc error making call: EOF")
        assert (write_spy.call_count, len(commands)) == (1, 1)

    async def cut_callers(node):
        node.server._rpc.abort_callers()

    example(scenario)


@pytest.mark.gate
def test_unsent_write_falls_back_to_general_path():
    async def scenario(site):
        line = await warm_line(site)
        site.leader.kill()
        await asyncio.sleep(0.1)
        with spy(ClientWrites, "write") as write_spy:
            assert (await put(line, "b", b"7")).body == b"true"
        assert write_spy.call_count == 1
        assert (await line.get("/v1/kv/b?raw")).body == b"7"

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("PUT /v1/kv/a", "marked"),
        ("PUT /v1/kv/a?cas=1", "marked"),
        ("DELETE /v1/kv/marked", None),
        ("PUT /v1/txn", json.dumps([{"KV": {"Verb": "set", "Key": "a", "Session": "marked"}}])),
    ],
)
def test_each_server_decodes_a_write_once(line, body):
    async def scenario(site):
        site.place("client before leader")
        decodes, typed_decoder = Counter(), msgpack.typed_decoder

        def counted(decode):
            def count_and_decode(data, **options):
                is_request = b"marked" in data and b"Entries" not in data
                decodes[CURRENT_OWNER.get().name.partition("#")[0]] += is_request
                return decode(data, **options)

            return decode and count_and_decode

        with (
            patch.object(msgpack.msgpack, "unpackb", counted(msgpack.msgpack.unpackb)),
            patch.object(msgpack, "typed_decoder", lambda form: counted(typed_decoder(form))),
            patch.object(unknown_fields, "typed_decoder", msgpack.typed_decoder),
        ):
            await site.at(site.client).ok(line, body)
            await asyncio.sleep(1)
        assert +decodes == {server.name: 1 for server in site.site.cluster.servers}
        assert len({server.server.machine.state_digest() for server in site.site.cluster.servers}) == 1

    example(scenario)


@pytest.mark.gate
def test_abandoned_writes_do_not_accumulate_behind_stalled_server(monkeypatch):
    monkeypatch.setattr(yamux, "ACCEPT_BACKLOG", 4)

    async def scenario(site):
        site.place("client before leader")
        await warm_line(site)
        for server in site.site.cluster.servers:
            server.process.pause()
        for _ in range(50):
            line = await site.line(site.client)
            line.writer.write(request("abandoned"))
            await asyncio.sleep(0.004)
            line.writer.transport.abort()
        await asyncio.sleep(0.01)
        sessions = site.client.agent.delegate._pool._sessions.values()
        assert sum(len(session._unsent) for session in sessions) <= 2
        with applied(site) as commands:
            for server in site.site.cluster.servers:
                server.process.resume()
            await asyncio.sleep(3)
        assert len(commands) <= 10

    example(scenario)
