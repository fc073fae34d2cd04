"""Checks over HTTP/2 against a server of the same library, and what any bytes of one may say."""

import asyncio
import contextlib
import struct

import h2.config
import h2.connection
import h2.events
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.agent.checks.grpc import serving_status
from pyconsul_agent.agent.checks.http2 import split_target
from pyconsul_agent.agent.checks.remote_alias import retry_delay_s, run_remote_alias
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService, NodeServiceList
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import IndexedHealthChecks, IndexedNodeServiceList
from tests.support.checks import outcome
from tests.unit.agent.checks_http2_support import OK, grpc_server, message

HERE, THERE = "10.0.0.1", "10.0.0.2"


def probe(target, serve=None, timeout_s=0.0, names=None, host=THERE, **fields):
    with World(seed=5) as world:
        agent_env, server_env = (make_env(world, world.host(name)) for name in (HERE, host))
        world.network.names.update(names or {})

        async def main():
            listener = await serve_streams(server_env.net, serve, host, 50051) if serve else None
            check = CheckType(check_id="g", grpc=target, timeout=duration(timeout_s), **fields)
            result = await outcome(agent_env, check)
            await asyncio.sleep(1)
            if listener is not None:
                await listener.close()
            return result

        return world.run(main())


ANSWERS = {
    "": (message(1), OK),
    "web": (message(2), OK),
    "gone": (b"", [("grpc-status", "5"), ("grpc-message", "unknown%20service")]),
    "zero": (message(0), OK),
    "bad": (b"\0\0\0\0\5x", OK),
    "silent": None,
}


@pytest.mark.parametrize(
    ("service", "status", "output"),
    [
        ("", "passing", "gRPC check 10.0.0.2:50051: success"),
        ("/web", "critical", "gRPC 10.0.0.2:50051/web serving status: NOT_SERVING"),
        ("/zero", "critical", "gRPC 10.0.0.2:50051/zero serving status: UNKNOWN"),
        ("/gone", "critical", "rpc error: code = NotFound desc = unknown service"),
        ("/bad", "critical", "rpc error: code = Internal desc = grpc: failed to unmarshal the received message "),
        ("/silent", "critical", "rpc error: code = DeadlineExceeded desc = context deadline exceeded"),
    ],
)
def test_grpc_check_reports_service_health(service, status, output):
    result = probe(f"{THERE}:50051{service}", grpc_server(ANSWERS))
    assert result.status == status
    assert result.output.startswith(output)


def test_h2ping_uses_plaintext_when_tls_is_disabled():
    result = probe("", grpc_server({}), h2ping=f"{THERE}:50051", h2ping_use_tls=False)
    assert (result.status, result.output) == ("passing", "HTTP2 ping was successful")


def test_grpc_check_fails_on_missing_or_non_grpc_server():
    text = "dial tcp 10.0.0.2:50051: connect: connection refused"
    assert text in probe(f"{THERE}:50051").output

    async def garbage(reader, writer):
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await reader.read()
        writer.close()

    result = probe(f"{THERE}:50051", garbage)
    assert (result.status, "http2: frame too large" in result.output) == ("critical", True)


def test_grpc_check_supports_ipv6_only_server():
    names = {"six.example": ["fd00::2"]}
    assert probe("six.example:50051", grpc_server(ANSWERS), names=names, host="fd00::2").status == "passing"


@pytest.mark.parametrize(("last", "code", "passes"), [(1, 0, True), (0, 0, False), (1, 11, False)])
def test_started_call_completes_after_goaway(last, code, passes):
    """As servers say it whose connections have an age: calls up to the last one named still count."""
    goaway_frame = (8).to_bytes(3, "big") + b"\x07\0" + bytes(4) + struct.pack(">II", last, code)

    async def serve(reader, writer):
        server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        server.initiate_connection()
        while data := await reader.read(10_000):
            for event in server.receive_data(data):
                if isinstance(event, h2.events.StreamEnded):
                    writer.write(server.data_to_send() + goaway_frame)
                    await asyncio.sleep(0.1)
                    server.send_headers(1, [(":status", "200"), ("content-type", "application/grpc")])
                    server.send_data(1, message(1))
                    server.send_headers(1, OK, end_stream=True)
            writer.write(server.data_to_send())
        writer.close()

    assert (probe(f"{THERE}:50051", serve).status == "passing") == passes


@pytest.mark.parametrize("target", ["", "host", "host:", "host:x", "host:99999"])
def test_grpc_target_without_valid_port_is_rejected(target):
    with pytest.raises(ValueError, match="port"):
        split_target(target)


def test_grpc_target_splits_into_service_host_and_port():
    assert split_target("[::1]:80/a/b") == ("a/b", "::1", 80)
    assert split_target(":80") == ("", "127.0.0.1", 80)


@given(st.binary(max_size=60))
def test_fuzzed_grpc_reply_raises_only_decode_error(data):
    for body in (data, b"\0" + len(data).to_bytes(4, "big") + data):
        with contextlib.suppress(DecodeError):
            assert serving_status(body) >= 0


# --- aliases of another node ---------------------------------------------------------------------------------------


class Servers:
    def __init__(self, replies):
        self.replies = list(replies)
        self.asked = []

    async def call(self, method, request):
        if method.name == "Catalog.NodeServiceList":
            return IndexedNodeServiceList(node_services=NodeServiceList(services=(NodeService(id="web"),)))
        self.asked.append((request.min_query_index, request.node))
        if not self.replies:
            await asyncio.sleep(10_000)
        reply = self.replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return reply


def follow(check, replies, seconds=1000):
    with World(seed=6) as world:

        async def main():
            servers, reports = Servers(replies), []
            report = lambda *args: reports.append(args[1:])  # noqa: E731
            work = run_remote_alias(check, servers, report, datacenter="dc1", token=str)
            task = asyncio.create_task(work)
            await asyncio.sleep(seconds)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            return reports, servers.asked

        return world.run(main())


def health_reply(index, *checks):
    return IndexedHealthChecks(index=index, health_checks=tuple(checks))


def test_alias_tracks_service_on_other_node():
    critical_check = HealthCheck(name="c", status="critical", service_id="web", output="o")
    other = HealthCheck(name="x", status="critical", service_id="db")
    check = CheckType(check_id="a", alias_node="n2", alias_service="web")
    reports, queries = follow(check, [health_reply(5, other), health_reply(7, critical_check, other), health_reply(2)])
    assert reports == [
        ("passing", "No checks found."),
        ("critical", 'Aliased check "c" failing: o'),
        ("passing", "No checks found."),
    ]
    assert queries == [(0, "n2"), (5, "n2"), (7, "n2"), (0, "n2")], "an index that went back is not asked for"


def test_alias_of_missing_service_is_critical():
    reports, _ = follow(CheckType(check_id="a", alias_node="n2", alias_service="db"), [health_reply(5)])
    assert reports == [("critical", "Service db could not be found on node n2")]


def test_alias_tolerates_one_rpc_failure_and_backs_off():
    error = RPCError("No cluster leader")
    reports, _ = follow(CheckType(check_id="a", alias_node="n2"), [error, health_reply(4), *[error] * 3])
    text = "Failure checking aliased node or service: No cluster leader"
    assert reports == [("passing", "No checks found."), ("critical", text), ("critical", text)]
    assert [retry_delay_s(failures) for failures in (1, 3, 4, 5, 99)] == [1, 1, 16, 32, 60]
