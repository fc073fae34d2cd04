"""Old holes of Consul around TLS: none of them is here. The names are those of the advisories."""

import asyncio
import random

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import DialError
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.wire.netrpc import FirstByte
from tests.support.memory_net import run
from tests.unit.runtime.rpc_tls_support import OK, SERVER_ADDRESS, VERIFYING_TLS, make_agent_tls, query_leader, world


@pytest.mark.parametrize(
    "settings", [{"verify_outgoing": True}, {"verify_outgoing": True, "verify_server_hostname": True}]
)
@pytest.mark.parametrize("protocol", [FirstByte.RAFT, FirstByte.YAMUX, FirstByte.SNAPSHOT, FirstByte.GRPC])
def test_cve_2018_19653_rpc_is_never_sent_unencrypted(protocol, settings):
    """Somebody in between sees the byte that announces TLS and a greeting, whatever he answers."""
    captured = bytearray()

    class Between(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, data):
            captured.extend(data)
            self.transport.write(b"\x00" * 100)

    async def main():
        async with world(VERIFYING_TLS) as fixture:
            fixture.network["127.0.0.1", 8300] = Between
            dialer = ServerDialer(fixture.net, tls=make_agent_tls("client", **settings), datacenter="dc1")
            with pytest.raises(DialError):
                await dialer.open(protocol, SERVER_ADDRESS.host, SERVER_ADDRESS.port)
            await fixture.server.close()

    run(main())
    assert captured.startswith(b"\x03\x16\x03")
    records = bytes(captured[1:])
    while records:  # a greeting, and the alert that ends it
        assert records[0] in (0x15, 0x16)
        records = records[5 + int.from_bytes(records[3:5]) :]


def test_cve_2020_7219_garbage_handshake_does_not_affect_others():
    rng = random.Random(7)

    async def main():
        async with world(VERIFYING_TLS) as fixture:
            for _ in range(300):
                _, writer = await open_stream(fixture.net, SERVER_ADDRESS.host, SERVER_ADDRESS.port)
                begin = rng.choice((b"\x03", b"\x07", b"")) + b"\x16\x03\x01"
                writer.write(begin + rng.randbytes(rng.randrange(1, 2000)))
                await asyncio.sleep(0.01)
                writer.close()
            assert await query_leader(fixture, VERIFYING_TLS) == OK
            await asyncio.sleep(10)
            assert fixture.server.connection_count == 0
            assert not [line for line in fixture.log.lines if line[1] == "RPC connection failed"]

    run(main())
