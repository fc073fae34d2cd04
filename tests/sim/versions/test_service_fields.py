"""Fields of services and checks that came after Consul 1.10, on whole agents in virtual time."""

import asyncio

import pytest

from pyconsul_agent.config.sources import parse_file
from pyconsul_agent.structs.catalog import Locality, ServicePort
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.go import gojson, gojson_reader
from tests.sim.dns_support import DNS_PORT, query_dns
from tests.sim.single import register, send, with_agents
from tests.sim.versioned_fields_support import restart
from tests.unit.app.unsupported_support import make_options

LOCALITY = {"Region": "eu", "Zone": "eu-1"}
PORTS = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "Query", "Port": 81, "Default": False}]
SESSION_CHECK = {"CheckID": "c", "Type": "session", "Definition": {"SessionName": "s"}}


@pytest.mark.gate
def test_locality_and_ports_are_returned_and_persisted():
    async def scenario(run):
        body = {"Name": "web", "Ports": PORTS, "Locality": LOCALITY}
        assert await send(run, "/v1/agent/service/register", body, node="client1") == (200, "")
        await register(run, Locality=LOCALITY, Service={"Service": "db", "Ports": PORTS, "Locality": LOCALITY})
        await run.registered(run.nodes["client1"], "web")
        archive = (await run.ask("server1", "GET", "/v1/snapshot")).body
        assert (await run.ask("server1", "PUT", "/v1/snapshot", archive)).status == 200
        await restart(run, "client1")
        services = [await run.json("client1", "/v1/agent/service/web")]
        for path in ("web", "db", "web?cached", "db?cached"):
            (row,) = await run.json("client1", f"/v1/health/service/{path}")
            assert row["Node"].get("Locality") == (LOCALITY if path.startswith("db") else None)
            services.append(row["Service"])
        assert [(service["Port"], service["Ports"], service["Locality"]) for service in services] == [
            (80, PORTS, LOCALITY)
        ] * 5
        (row,) = await run.json("client1", "/v1/catalog/service/web")
        assert (row["ServicePorts"], row["ServiceLocality"]) == (PORTS, LOCALITY)
        assert [node["Node"] for node in await run.json("client1", "/v1/catalog/nodes?filter=Locality.Region==eu")] == [
            "ext"
        ]
        names = {
            "web.service": [80],
            "web.service.query.port": [81],
            "_web._tcp.query.port.dc1.dc": [81],
            "web.service.none.port": [],
        }
        for name, ports in names.items():
            reply = await query_dns(run, "server1", f"{name}.consul.", "SRV")
            assert [int.from_bytes(answer.data[0][4:], "big") for answer in reply.answers] == ports, name

    with_agents(scenario, ports={"dns": DNS_PORT})


def test_agent_and_catalog_reject_invalid_ports():
    cases = {
        "cannot be empty": {"Ports": [{"Port": 1, "Default": True}]},
        "between 1 and 65535": {"Ports": [{"Name": "a", "Port": 65536, "Default": True}]},
        "has to be unique": {"Ports": [*PORTS, {"Name": "query", "Port": 1}]},
        "marked as Default": {"Ports": PORTS[1:]},
        "must match the default": {"Ports": PORTS, "Port": 81},
    }

    async def scenario(run):
        for text, fields in cases.items():
            assert text in (await send(run, "/v1/agent/service/register", {"Name": "web", **fields}))[1]
            row = {"Node": "ext", "Address": "10.9.0.1", "Service": {"Service": "web", **fields}}
            assert text in (await send(run, "/v1/catalog/register", row))[1]

    with_agents(scenario)


def test_named_ports_and_locality_are_read_from_a_file():
    text = 'service { name = "web"\n ports = [{ name = "a", port = 80, default = true }]\n locality { zone = "z" } }'
    flags, _ = parse_file("web.hcl", text, "hcl")
    (service,) = make_options(**flags).services
    assert (service.ports, service.locality) == ((ServicePort(name="a", port=80, default=True),), Locality(zone="z"))


def test_session_check_passes_while_named_session_exists():
    async def scenario(run):
        async def status():
            await asyncio.sleep(1)
            (row,) = await run.json("client1", "/v1/health/service/web?cached")
            return row["Checks"][0]["Status"]

        await register(run, Service={"Service": "web"}, Checks=[SESSION_CHECK, {"CheckID": "d", "Status": "passing"}])
        await run.session("server1", Node="ext", Name="other", NodeChecks=["d"])
        assert await status() == "critical"
        first = await run.session("server1", Node="ext", Name="s", NodeChecks=["c"])
        await run.session("server1", Node="ext", Name="s", NodeChecks=["c"], TTL="10s")
        await send(run, f"/v1/session/destroy/{first}")
        assert await status() == "passing"
        await asyncio.sleep(25)
        assert await status() == "critical"

        await run.session("server1", Node="ext", Name="s", NodeChecks=["d"])
        await run.session("server1", Node="ext", Name="dependent", NodeChecks=["c"])
        await register(run, Check={"CheckID": "d", "Status": "critical"})
        assert (await status(), await run.json("server1", "/v1/session/list")) == ("critical", [])

    with_agents(scenario)


def test_failing_check_turns_warning_then_critical_at_thresholds():
    async def scenario(run):
        check = {"Name": "c", "TCP": "10.0.0.21:8500", "Interval": "1s", "FailuresBeforeWarning": 2}
        refusal = "Invalid check: FailuresBeforeWarning can't be higher than FailuresBeforeCritical"
        assert await send(run, "/v1/agent/check/register", check) == (400, refusal)
        await send(run, "/v1/agent/check/register", {**check, "FailuresBeforeCritical": 4})
        await restart(run, "server1")
        await asyncio.sleep(2)
        run.nodes["client1"].kill()
        history = []
        for _ in range(5):
            history.append((await run.json("server1", "/v1/agent/checks"))["c"]["Status"])
            await asyncio.sleep(1)
        assert history == ["passing", "passing", "warning", "warning", "critical"]

    with_agents(scenario)


@pytest.mark.parametrize("use_tls", [True, False])
def test_h2ping_use_tls_is_encoded_only_when_false(use_tls):
    check = CheckType(h2ping_use_tls=use_tls)
    packed, text = msgpack.encode(check), gojson.encode(check)
    assert (b"H2PingUseTLS" in packed) is (b"H2PingUseTLS" in text) is not use_tls
    assert msgpack.decode(CheckType, packed) == gojson_reader.decode(CheckType, gojson_reader.parse(text)) == check
