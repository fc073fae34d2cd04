"""An unexpected error in handling a request or a packet leaves no caller waiting, and is no finding."""

import asyncio
from unittest.mock import patch

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.rpc.mux import MuxStream
from pyconsul_agent.server.reads.read_shortcuts import ServerReads
from pyconsul_agent.structs.methods import KVS_GET
from pyconsul_agent.structs.requests import KeyRequest
from pyconsul_agent.wire import msgpack, yamux
from tests.sim.defects.planting_support import Planted, take_planted
from tests.unit.runtime.liveness_support import SERVER, simulate

CALLS = {
    "fast read": ("KVS.Get", {"Key": "key", "MinQueryIndex": 0}),
    "fast write": ("KVS.Apply", {"Op": "set", "DirEnt": {"Key": "key"}}),
    "general path": ("Catalog.ListDatacenters", {}),
}


@pytest.mark.parametrize("name", CALLS)
def test_call_whose_reply_cannot_be_sent_fails_at_once(name):
    method, fields = CALLS[name]
    body = msgpack.encode({"Datacenter": "dc1", **fields})

    async def scenario(bench):
        for _ in range(2):
            await bench.pool.call_raw(SERVER, method, body)
            with patch.object(MuxStream, "answer", side_effect=Planted), pytest.raises(RPCError):
                async with asyncio.timeout(0.1):
                    await bench.pool.call_raw(SERVER, method, body)
        assert take_planted(bench.cluster)

    simulate(scenario)


def test_calls_fail_at_once_if_their_replies_are_lost_while_being_written():
    take_output = yamux.Session.take_output

    def lose_replies(session, now):
        data = take_output(session, now)
        if b"KVS.Apply" in data and b"DirEnt" not in data:
            raise Planted
        return data

    async def scenario(bench):
        with patch.object(yamux.Session, "take_output", lose_replies):
            done, _ = await asyncio.wait([bench.write(), bench.write(b"other")], timeout=0.1)
        assert [isinstance(call.exception(), RPCError) for call in done] == [True, True]
        assert await bench.read()
        assert take_planted(bench.cluster)

    simulate(scenario)


def test_error_in_a_batch_of_consistent_reads_loses_no_reply():
    request = KeyRequest(datacenter="dc1", key=b"key", require_consistent=True)

    async def scenario(bench):
        with patch.object(ServerReads, "_key_reply", side_effect=Planted):
            async with asyncio.timeout(0.1):
                replies = await asyncio.gather(*(bench.pool.call(SERVER, KVS_GET, request) for _ in range(3)))
        assert [reply.entries[0].value for reply in replies] == 3 * [b"small"]
        assert take_planted(bench.cluster)

    simulate(scenario)


@pytest.mark.parametrize(("part", "method"), [("swim", "receive"), ("_encryption", "unpack")])
def test_errors_in_handling_packets_are_no_finding(part, method):
    async def scenario(bench):
        driver = bench.server.agent.delegate.lan._driver
        with patch.object(getattr(driver, part), method, side_effect=Planted):
            for _ in range(5):
                driver.packet(b"\x00", ("10.0.0.2", 8301))
                await asyncio.sleep(1)
        assert take_planted(bench.cluster)
        assert bench.server.agent._log.defects.failing_kinds(is_monitoring=False) == ()

    simulate(scenario)
