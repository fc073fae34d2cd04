"""Expectations on simulated agents: kept through restarts and snapshots, refused where they would be lost."""

import asyncio
from types import SimpleNamespace

import pytest

from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.structs.versioned_fields import drop_unsupported_fields, unsupported_field_error
from pyconsul_agent.wire.go.gojson_reader import decode
from tests.sim.single import register, send, with_agents
from tests.sim.versioned_fields_support import restart

URL = "http://10.0.0.11:8500/v1/agent/self"
EXPECT = {"Status": [200, 401], "Body": "dc1", "JSON": {"Config.Datacenter": "eu", "Config.Server": True, "n": 3}}
DEFINITION = {"HTTP": URL, "Interval": "5s", "Expect": EXPECT}
ROW = {"CheckID": "c", "ServiceID": "db", "Definition": DEFINITION}


@pytest.mark.gate
def test_expectations_survive_restart():
    async def scenario(run):
        service = {"Name": "web", "Check": DEFINITION}
        assert await send(run, "/v1/agent/service/register", service, node="client1") == (200, "")
        assert await send(run, "/v1/agent/check/register", {"Name": "own", **DEFINITION}, node="client1") == (200, "")
        for _ in range(2):
            await asyncio.sleep(6)
            rows = await run.json("client1", "/v1/agent/checks")
            assert [(row["Status"], row["Output"].split("\n")[0], row["Definition"]) for row in rows.values()] == [
                ("critical", 'Expect.JSON: wanted "Config.Datacenter" to be "eu", got "dc1"', {})
            ] * 2
            await restart(run, "client1")

    with_agents(scenario)


def test_catalog_returns_expectations_to_all_readers():
    async def scenario(run):
        plain_check = {"CheckID": "d", "ServiceID": "db", "Definition": {"HTTP": URL}}
        await register(run, Service={"Service": "db"}, Checks=[ROW, plain_check])
        archive = (await run.ask("server1", "GET", "/v1/snapshot")).body
        assert (await run.ask("server1", "PUT", "/v1/snapshot", archive)).status == 200
        await restart(run, "server1")
        await asyncio.sleep(10)
        for query in ("", "?cached", "?index=1"):
            (row,) = await run.json("client1", f"/v1/health/service/db{query}")
            assert [check["Definition"] for check in row["Checks"]] == [DEFINITION, {"HTTP": URL}]

    with_agents(scenario)


def test_all_routes_reject_invalid_expectation():
    async def scenario(run):
        for expect, text in (({"Body": "("}, "Expect.Body: error parsing regexp"), ({"Code": 1}, 'field "Code"')):
            check = {**DEFINITION, "Expect": expect}
            row = {"Node": "ext", "CheckID": "c", "Definition": check}
            for path, body in (
                ("agent/service/register", {"Name": "web", "Check": check}),
                ("agent/check/register", {"Name": "c", **check}),
                ("catalog/register", {"Node": "ext", "Address": "10.9.0.1", "Check": row}),
                ("txn", [{"Check": {"Verb": "set", "Check": row}}]),
            ):
                status, message = await send(run, f"/v1/{path}", body)
                assert (status, text in message) == (400, True), (path, message)
        remote_registration = {"Datacenter": "dc2", "Node": "ext", "Address": "10.9.0.1", "Check": ROW}
        assert await send(run, "/v1/catalog/register", remote_registration) == (
            400,
            "Expect cannot be forwarded to another datacenter: use an agent in dc2",
        )

    with_agents(scenario)


def test_catalog_rejects_expectations_with_consul_server():
    request = decode(RegisterRequest, {"Node": "ext", "Checks": [ROW]})
    servers = [SimpleNamespace(name="ours", build=(1, 10, 11), is_ours=True)]
    gate = VersionGate(lambda: servers)
    assert drop_unsupported_fields(request, gate) == request
    servers.append(SimpleNamespace(name="theirs", build=(1, 22, 0), is_ours=False))
    assert unsupported_field_error(request, gate) == "Expect is not supported by server theirs, which is Consul"
    with pytest.raises(RPCError, match="Expect is not supported by server theirs"):
        drop_unsupported_fields(request, gate)
