"""A peer that breaks the protocol or a limit loses its stream, and harms nothing else."""

import asyncio
from contextlib import suppress

import pytest

from pyconsul_agent.errors import PermissionDenied, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.peering import importer
from pyconsul_agent.server.peering.dialer import DialFailed, _first_reply
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.connect_ca import CASignRequest
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.structs.peering import PeeringSignRequest, TrustBundle
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire import peering as wire
from pyconsul_agent.wire import subscribe
from pyconsul_agent.wire.grpc import GRPCError, encode_message
from tests.sim.peering_support import Stranger, peer, response, service_response, simulate

DB = CheckServiceNode(node=Node(node="host", address="203.0.113.9"), service=NodeService(id="db", service="db"))


def with_service(**fields):
    return replace(DB, service=replace(DB.service, **fields))


def bad_messages():
    instances = [with_service(id=f"db{number}") for number in range(11)]
    return {
        "malformed message": encode_message(b"\xff\xff"),
        "larger than max": b"\0" + (wire.MESSAGE_BYTES_MAX + 1).to_bytes(4),
        "not requested": response(wire.ADDRESSES_TYPE_URL, b""),
        "malformed resource": response(wire.SERVICE_TYPE_URL, b"\x0a\x7f", "db"),
        "service name is missing or invalid": service_response("web", DB),
        "the node name, service ID": service_response("db", replace(DB, node=Node(node="a\0b"))),
        "a gateway cannot be imported": service_response("db", with_service(kind="mesh-gateway")),
        "exports more than": service_response("db", *instances),
        "invalid trust bundle": response(wire.BUNDLE_TYPE_URL, wire.TRUST_BUNDLE.encode(TrustBundle(root_pems=("x",)))),
    }


@pytest.mark.gate
def test_invalid_message_closes_only_its_stream(monkeypatch):
    monkeypatch.setattr(importer, "INSTANCES_MAX", 10)

    async def scenario(east, west):
        await west.register("db")
        await west.export("east", "db")
        await peer(east, west)
        stranger = Stranger(east, await east.token_for("stranger"))
        for cause, message in bad_messages().items():
            async with stranger.stream() as call:
                with pytest.raises(GRPCError, match=cause):
                    await call.send(message)
                    while await call.receive() is not None:
                        pass
            state, actual_cause = await east.state("stranger")
            assert state == "FAILING" and cause in actual_cause
            assert (east.imports(), await east.state("west")) == (west.exports(), ("ACTIVE", ""))

    simulate(scenario)


def test_oversized_peer_instance_is_skipped():
    async def scenario(east, west):
        async with Stranger(east, await east.token_for("stranger")).stream() as call:
            await call.send(service_response("db", with_service(id="large", tags=("x" * 70_000,)), DB))
            await asyncio.sleep(1)
            assert list(east.imports()[1]) == [("host", "db")]
            assert await east.state("stranger") == (
                "ACTIVE",
                'instances of "db" that exceed 64 KiB are left out (1 of 2)',
            )

    simulate(scenario)


def test_peer_is_confined_to_own_rows_and_limits(monkeypatch):
    monkeypatch.setattr(importer, "INSTANCES_MAX", 2)

    async def scenario(east, west):
        await east.register("db")
        local = await east.ok("GET /v1/health/service/db")
        stranger = Stranger(east, await east.token_for("stranger"))
        foreign = HealthCheck(node="n1", check_id="serfHealth", status="maintenance", output="x", peer_name="west")
        for number in range(4):
            name = "db" if number == 0 else f"more{number}"
            instance = replace(with_service(id=name, service=name, peer_name="west"), checks=(foreign,))
            with suppress(GRPCError):
                async with stranger.stream() as call:
                    await call.send(service_response(name, replace(instance, node=replace(DB.node, id="no UUID"))))
                    await asyncio.sleep(1)
        assert await east.ok("GET /v1/catalog/services?peer=stranger") == {"db": [], "more1": []}
        [check] = await east.ok("GET /v1/health/checks/db?peer=stranger")
        assert (check["CheckID"], check["Status"], check["Output"]) == ("db:overall-check", "critical", "")
        assert await east.ok("GET /v1/catalog/services?peer=west") == {}
        assert await east.ok("GET /v1/health/service/db") == local

    simulate(scenario)


def test_port_serves_only_authenticated_peering():
    async def scenario(east, west):
        stranger = Stranger(east, await east.token_for("stranger"))
        for secret in ("", "00000000-0000-0000-0000-000000000000"):
            with pytest.raises(DialFailed, match="invalid peering stream secret"):
                async with stranger.stream(secret):
                    pytest.fail("the stream was opened")
        for path in (subscribe.PATH, f"{wire.PEERING_SERVICE}PeeringList"):
            with pytest.raises(DialFailed, match="unknown service"):
                async with _first_reply(stranger.env, stranger.log, stranger.peering, stranger.address, path, b""):
                    pytest.fail("the call was served")

        name, server = stranger.peering.peer_server_name, east.leader.server
        domain = name.partition(".peering.")[2]
        key, hosts = issuing.make_key(), issuing.host_names([name])
        of_service = issuing.signing_request(key, f"spiffe://{domain}/ns/default/dc/dc1/svc/web", hosts)
        with pytest.raises(RPCError, match="reserved for servers"):
            await server.call(methods.CONNECT_CA_SIGN, CASignRequest(csr=of_service))
        of_server = issuing.signing_request(key, f"spiffe://{domain}/agent/server/dc/dc1", hosts)
        with pytest.raises(PermissionDenied):
            await server.call(methods.PEERING_SIGN, PeeringSignRequest(csr=of_server))

    simulate(scenario)
