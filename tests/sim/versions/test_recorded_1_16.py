"""What Consul 1.16.4 has stored, asked and answered (conformance/vectors/1.16), replayed against our server."""

import asyncio
import json
import tarfile
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.grpc.peering import peering_methods
from pyconsul_agent.sim.env import WALL_START_NS
from pyconsul_agent.state import dropped_data
from pyconsul_agent.state.config_entry import without_local_fields
from pyconsul_agent.structs.methods import METHODS
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.config_entry import unpack_request
from pyconsul_agent.wire.go.gojson import render
from pyconsul_agent.wire.go.hashstructure import hash_value
from pyconsul_agent.wire.msgpack import decode, pack, unpack
from pyconsul_agent.wire.peering import PEERING_SERVICE
from pyconsul_agent.wire.raw_message import RawMessage
from pyconsul_agent.wire.snapshot_records import iter_records
from tests.sim.cluster_support import run_example
from tests.unit.fsm.fsm_snapshot_support import machine, snapshot_bytes

VECTORS = Path(__file__).resolve().parents[3] / "conformance" / "vectors" / "1.16"
ROOT = "8a1cf1a0-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}
RECORDED_S = 1_798_300_000
META = ("Index", "LastContact", "KnownLeader", "ConsistencyLevel", "Backend")


def load_recording(name):
    return json.loads((VECTORS / f"{name}.json").read_text())


def read_state_stream(name):
    with tarfile.open(VECTORS / f"{name}.snap") as archive:
        return archive.extractfile("state.bin").read()


def without_zeros(value, *left_out):
    """Consul sends every field, our agents only the later ones that are set."""
    if isinstance(value, dict):
        cleaned = {repr(key): without_zeros(item, *left_out) for key, item in value.items() if key not in left_out}
        return {key: item for key, item in cleaned.items() if item}
    return [without_zeros(item, *left_out) for item in value] if isinstance(value, list) else value


def decode_entries(stream, *left_out):
    rows = [unpack_request(value) for kind, value, _ in iter_records([stream]) if kind == 22]
    derived_fields = (b"Protocol",)
    return [without_zeros(row, *left_out, *(derived_fields if kind == "proxy-defaults" else ())) for kind, row in rows]


def with_state(name, scenario, **flags):
    """Run `scenario(run, server)` on one server of ours that has restored an archive."""

    async def restored(run):
        for node in run.nodes.values():
            node.host.wall_offset_s = RECORDED_S - WALL_START_NS / 1e9  # within the validity of the recorded root
        archive = (VECTORS / f"{name}.snap").read_bytes()
        answer = await run.ask("server1", "PUT", f"/v1/snapshot?token={ROOT}", archive)
        assert answer.status == 200, answer.body
        await scenario(run, run.nodes["server1"].server)

    run_example(restored, servers=1, acl=ACL, **flags)


async def serve(server, method, body):
    return await server._service.serve(method, body, ("10.0.0.9", 1))


@pytest.mark.parametrize("name", ["rich", "routes"])
def test_snapshot_config_entries_round_trip(name):
    state = machine(read_state_stream(name))
    assert decode_entries(snapshot_bytes(state)) == decode_entries(read_state_stream(name))
    assert [line for line in dropped_data.findings(state.store) if "not applied" in line or ": field" in line] == []


def test_log_replay_matches_snapshot_entries_and_virtual_ips():
    state = machine()
    for row in load_recording("raft-log"):
        data, extensions = (bytes.fromhex(row[name] or "") for name in ("data", "extensions"))
        state.apply(LogEntry(index=row["index"], term=row["term"], type=row["type"], data=data, extensions=extensions))
    expected = machine(read_state_stream("raft-log.end"))
    ignored_fields = (b"Hash", b"Conditions")  # the leader's controller sorts the conditions in its own state
    assert decode_entries(snapshot_bytes(state), *ignored_fields) == decode_entries(
        read_state_stream("raft-log.end"), *ignored_fields
    )
    assert state.store.tables.virtual_ips.scan() == expected.store.tables.virtual_ips.scan()
    assert [line for line in dropped_data.findings(state.store) if "not applied" in line] == []


def comparable(method, body):
    reply = render(decode(METHODS[method].reply, body))
    if isinstance(reply, dict) and reply.get("NamedUpstreamConfigs"):
        reply["NamedUpstreamConfigs"].sort(key=lambda row: json.dumps(row["Upstream"]))
    # Consul hashes again when it restores, then with the status and the derived protocol.
    return without_zeros(reply, *META, "Hash", "CreateIndex", "ModifyIndex", "ServiceKind")


OTHER_ANSWERS = {
    ("Intention.Check", "web>pay"): "a JWT that nobody has checked denies",
    ("Catalog.GatewayServices", "ingress"): "a wildcard also covers services outside the mesh",
    ("DiscoveryChain.Get", "web"): "Consul has lost the manual virtual IP in the restore",
    ("Internal.CatalogOverview", ""): "Consul had not counted yet",
    ("ConfigEntry.ListAll", ""): "Consul has written a gateway mode into a stored entry while it resolved it",
}


def test_read_responses_match_consul():
    async def scenario(run, server):
        different = []
        for row in load_recording("rpc-reads"):
            if (method := row["method"]).startswith("ACL."):
                continue
            ours = comparable(method, await serve(server, method, bytes.fromhex(row["request"])))
            theirs = comparable(method, bytes.fromhex(row["consul"]["answer"]))
            if ours != theirs and (method, row["about"]) not in OTHER_ANSWERS:
                different.append((method, row["about"], ours, theirs))
        assert different == []

    with_state("rich", scenario)


def test_entries_chains_and_intentions_match_consul():
    async def scenario(run, server):
        for path, answer in load_recording("routes.answers").items():
            if path.startswith(("/v1/config/", "/v1/discovery-chain/")) or path == "/v1/connect/intentions":
                actual = await run.json("client1", f"{path}?token={ROOT}")
                if "bound-api-gateway" in path:  # its controller stores no hash
                    del actual[0]["Hash"]
                assert actual == answer["body"], path

    with_state("routes", scenario)


def test_writes_are_stored_intact_with_consul_hash():
    async def scenario(run, server):
        table = server.machine.store.tables.config_entries
        expected = {key: table.get(key) for key in table.keys()}  # noqa: SIM118
        for row in load_recording("rpc-writes"):
            if row["method"] not in ("ConfigEntry.Apply", "Catalog.Register"):
                continue
            await serve(server, row["method"], bytes.fromhex(row["request"]))
        assert {key: without_local_fields(table.get(key)) for key in expected} == {
            key: without_local_fields(row) for key, row in expected.items()
        }
        for row in expected.values():
            if getattr(row, "kind", "") != "bound-api-gateway":
                assert hash_value(without_local_fields(row)) == row.hash, row

    with_state("rich", scenario)


def test_server_certificate_requires_stored_token():
    async def scenario(run, server):
        domain = (await run.json("server1", "/v1/connect/ca/roots"))["TrustDomain"]
        name = x509.UniformResourceIdentifier(f"spiffe://{domain}/agent/server/dc/dc1")
        csr = x509.CertificateSigningRequestBuilder(x509.Name([])).add_extension(
            x509.SubjectAlternativeName([name]), True
        )
        pem = csr.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(Encoding.PEM)
        request = {b"CSR": pem, b"Datacenter": b"dc1"}
        secret = server.machine.store.tables.system_metadata.get(b"server-management-token").value
        certificate = unpack(await serve(server, "ConnectCA.Sign", pack(request | {b"Token": secret})))
        assert certificate[b"ServerURI"].endswith(b".consul/agent/server/dc/dc1")
        with pytest.raises(RPCError, match="Permission denied"):
            await serve(server, "ConnectCA.Sign", pack(request | {b"Token": ""}))

    with_state("rich", scenario)


@pytest.mark.gate
def test_grpc_peering_reads_match_consul_recording():
    async def scenario(run, server):
        handlers, token = peering_methods(server._service.call), {"x-consul-token": ROOT}
        for row in load_recording("grpc"):
            if row["path"].startswith(PEERING_SERVICE):
                reply, headers = await handlers[row["path"]](bytes.fromhex(row["request"]), token)
                number = 2 if "Bundle" in row["path"] else 1
                ours, theirs = (
                    RawMessage(payload).message(number)
                    for payload in (reply, bytes.fromhex(row["consul"]["answers"][0]))
                )
                assert number == 2 or 13 in ours.numbers
                live = dict.fromkeys([6, 13] if number == 1 else [])  # the state of the stream
                assert ours.replace(live).data == theirs.replace(live).data, row["path"]
        listing = handlers[PEERING_SERVICE + "PeeringList"]
        started_at = asyncio.get_running_loop().time()
        await listing(b"", token | {"min-query-index": headers["index"], "max-query-time": "30s"})
        assert asyncio.get_running_loop().time() - started_at >= 30
        with pytest.raises(RPCError, match="Permission denied"):
            await listing(b"", {})

    with_state("rich", scenario)


@pytest.mark.parametrize(("flags", "status"), [({}, 200), ({"connect": {"enabled": False}}, 500)])
def test_stored_ca_enables_connect_unless_disabled(flags, status):
    async def scenario(run, server):
        assert (await run.ask("client1", "GET", f"/v1/agent/connect/ca/leaf/web?token={ROOT}")).status == status

    with_state("rich", scenario, **flags)


def test_config_entry_list_matches_recording_and_overview_counts_statuses():
    async def scenario(run, server):
        rows = {row["method"]: row for row in load_recording("rpc-reads")}

        async def answer(method):
            return comparable(method, await serve(server, method, bytes.fromhex(rows[method]["request"])))

        theirs = comparable("ConfigEntry.ListAll", bytes.fromhex(rows["ConfigEntry.ListAll"]["consul"]["answer"]))
        ours = await answer("ConfigEntry.ListAll")
        assert sum(a != b for a, b in zip(ours["'Entries'"], theirs["'Entries'"], strict=True)) == 1
        assert {"'Name'": "db", "'Total'": 1, "'Warning'": 1} in (await answer("Internal.CatalogOverview"))[
            "'Services'"
        ]

    with_state("rich", scenario)


def test_intention_upsert_keeps_peer_source_of_same_name():
    async def scenario(run, server):
        path = f"/v1/connect/intentions/exact?source=billing&destination=db&token={ROOT}"

        async def billing():
            entry = await run.json("server1", f"/v1/config/service-intentions/db?token={ROOT}")
            return [
                (source.get("Peer"), source["Action"]) for source in entry["Sources"] if source["Name"] == "billing"
            ]

        assert (await run.ask("client1", "PUT", path, b'{"Action": "deny"}')).status == 200
        assert await billing() == [("other", "allow"), (None, "deny")]
        assert (await run.ask("client1", "DELETE", path)).status == 200
        assert await billing() == [("other", "allow")]

    with_state("rich", scenario)
