"""Transparent mode in virtual time. Traffic through real Envoys: conformance/mesh/test_paths_transparent.py."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from conformance.differences.envoy import is_allowed
from conformance.differences.xds_stream import Stream
from pyconsul_agent.agent.mesh.proxy_watch import ProxyWatch
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.wire import xds
from pyconsul_agent.xds import clusters
from tests.sim.xds_support import ON, PUBLIC, REGISTER, SIDECAR, web
from tests.support.acl_cluster import ROOT, rule, simulate
from tests.support.call_counts import counted_calls

CONFIG, OUTBOUND = "PUT /v1/config", "outbound_listener:127.0.0.1:15001"
SETTLE_S = 5
NO_MESH_EXIT = {"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}}


class Proxy:
    """The resources that an Envoy would hold."""

    def __init__(self, stream):
        self.held = stream.held

    async def listener(self, name=OUTBOUND):
        await asyncio.sleep(SETTLE_S)
        return self.held[xds.LISTENERS].get(name)

    async def target(self, address, port=80, sni=""):
        """The first label of the cluster or routes that Envoy selects: by port, then address, then server name."""
        listener = await self.listener()
        chains = listener["filter_chains"] if listener else []
        for field, value in (("destination_port", port), ("prefix_ranges", address), ("server_names", sni)):
            exact = [candidate for candidate in chains if value in match_values(candidate, field)]
            chains = exact or [candidate for candidate in chains if not match_values(candidate, field)]
        assert len(chains) <= 1, "Envoy would reject the listener"
        chain = chains[0] if chains else (listener or {}).get("default_filter_chain", {})
        if not chain.get("filters"):
            return "closed"
        config = chain["filters"][-1]["typed_config"]
        assert "rds" in config or config["cluster"] in self.held[xds.CLUSTERS]
        return (config.get("cluster") or config["rds"]["route_config_name"]).partition(".default.")[0]

    def cluster(self, prefix):
        (match,) = (resource for name, resource in self.held[xds.CLUSTERS].items() if name.startswith(prefix))
        return match


def match_values(chain, field):
    value = chain.get("filter_chain_match", {}).get(field)
    if field == "prefix_ranges":
        return [prefix_range["address_prefix"] for prefix_range in value or ()]
    return value if isinstance(value, list) else [value] if value else []


@asynccontextmanager
async def connect_proxy(site, api, proxy=SIDECAR, token=ROOT):
    reader, writer = await open_stream(site.env.net, api.node.ip, 8502)
    stream = Stream(proxy, token)

    async def follow():
        writer.write(stream.outgoing())
        while data := await reader.read(65536):
            stream.feed(data)
            writer.write(stream.outgoing())

    follow_task = asyncio.create_task(follow())
    await asyncio.sleep(SETTLE_S)
    yield Proxy(stream)
    writer.close()
    await follow_task


async def register_with_sidecar(api, name, address="10.1.0.1", sidecar=None):
    service = {"Name": name, "Address": address, "Port": 80, "Connect": {"SidecarService": sidecar or {}}}
    await api.ok(REGISTER, service)


async def intend(api, name, action="allow", source="web"):
    await api.ok(CONFIG, {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": source, "Action": action}]})


async def virtual_ip(api, name):
    await asyncio.sleep(SETTLE_S)
    rows = await api.ok(f"GET /v1/health/connect/{name}")
    return rows[0]["Service"].get("TaggedAddresses", {}).get("consul-virtual", {}).get("Address")


async def destination(api, name, addresses, port, protocol="tcp"):
    entry = {"Kind": "service-defaults", "Name": name, "Protocol": protocol}
    await api.ok(CONFIG, {**entry, "Destination": {"Addresses": addresses, "Port": port}})
    await intend(api, name)


@pytest.mark.gate
def test_transparent_proxy_routing_follows_intentions_and_mesh_config_entry():
    async def scenario(site):
        server = await site.server(**ON)
        api = await site.client(server, **ON)
        for name in ("api", "db"):
            await register_with_sidecar(api, name)
        await intend(api, "api")
        await api.ok(REGISTER, web(Mode="transparent"))
        token = await api.ok("PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
        first, second = await virtual_ip(api, "api"), await virtual_ip(api, "db")
        async with connect_proxy(site, api, token=token["SecretID"]) as proxy:
            assert [await proxy.target(ip) for ip in (first, second)] == ["api", "original-destination"]
            assert await proxy.target("127.0.0.1", 15001) == "closed", "the listener would call itself"
            await api.ok(CONFIG, NO_MESH_EXIT)
            await intend(api, "*", source="*")
            await intend(api, "api", "deny")
            assert [await proxy.target(ip) for ip in (first, second, "192.0.2.1")] == ["closed", "db", "closed"]
            await intend(api, "*", "deny", source="*")
            assert await proxy.listener() is None
        assert [line for line in site.log if "left out" in line or "Cannot read" in line] == []

    simulate(scenario)


@pytest.mark.gate
def test_default_allow_makes_all_readable_services_upstreams():
    async def scenario(site):
        api = await site.server(**ON, default_intention_policy="allow")
        for name in ("api", "db", "listed", "secret"):
            await register_with_sidecar(api, name)
        upstreams = {"Defaults": {"ConnectTimeoutMs": 7000}, "Overrides": [{"Name": "db", "ConnectTimeoutMs": 9000}]}
        defaults = {"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": 15002}}
        await api.ok(CONFIG, {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": upstreams, **defaults})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "listed", "LocalBindPort": 9191}]))
        read_rules = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
        token = await api.token(read_rules + rule("service", "web", "write") + rule("service", "secret", "deny"))
        expected_ips = {await virtual_ip(api, name) for name in ("api", "db")}
        async with connect_proxy(site, api, token=token) as proxy:
            chains = (await proxy.listener("outbound_listener:127.0.0.1:15002"))["filter_chains"]
            assert {ip for chain in chains for ip in match_values(chain, "prefix_ranges")} == expected_ips | {
                "127.0.0.1"
            }
            targets = [chain["filters"][0]["typed_config"]["cluster"] for chain in chains[:2]]
            assert [proxy.cluster(target)["connect_timeout"] for target in targets] == [7, 9]
            assert await proxy.listener("listed:127.0.0.1:9191")

    simulate(scenario)


@pytest.mark.gate
def test_virtual_ips_are_enabled_and_backfilled_on_first_use():
    async def scenario(site):
        api = await site.server(**ON, present_version="1.10.11")
        await register_with_sidecar(api, "api")
        await api.ok(REGISTER, {"Name": "egress", "Kind": "terminating-gateway", "Port": 8443})
        await api.ok(CONFIG, {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "billing"}]})
        await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "api"}})
        await intend(api, "*")
        await asyncio.sleep(60)
        assert await virtual_ip(api, "api") is None
        await api.ok(REGISTER, web(Mode="transparent"))
        async with connect_proxy(site, api) as proxy:
            targets = [await proxy.target(f"240.0.0.{last}") for last in range(1, 6)]
        assert sorted(targets) == ["api", "api", "billing", "original-destination", "original-destination"]
        address = await virtual_ip(api, "api")
        await api.ok("PUT /v1/agent/service/deregister/web")
        await asyncio.sleep(200)
        assert await virtual_ip(api, "api") == address, "anti-entropy leaves it"

    simulate(scenario)


@pytest.mark.heavy
def test_older_server_blocks_virtual_ips(monkeypatch):
    async def scenario(site):
        flags = {**ON, "present_version": "1.10.11"}
        api = await site.server(**flags)
        with monkeypatch.context() as old_version_patch:
            old_version_patch.setattr("pyconsul_agent.server.core.VERSION", "")  # Consul has no tag of ours
            old = await site.agent("old", server=True, retry_join=[api.node.ip], **flags)
        await register_with_sidecar(api, "api")
        await intend(api, "api")
        await api.ok(REGISTER, web(Mode="transparent"))
        async with connect_proxy(site, api) as proxy:
            await asyncio.sleep(60)
            assert await virtual_ip(api, "api") is None
            (warning,) = (line for line in site.log if "needs virtual IPs" in line)
            assert "servers=old" in warning
            assert any("upstream api has no virtual IP" in line for line in site.log)
            await old.ok("PUT /v1/agent/leave")
            await asyncio.sleep(30)
            assert await proxy.target(await virtual_ip(api, "api")) == "api"

    simulate(scenario)


def test_server_that_reports_1_10_11_assigns_virtual_ips_only_for_transparent_mode():
    async def scenario(site):
        api = await site.server(**ON, present_version="1.10.11")
        await api.ok(REGISTER, web())
        assert await virtual_ip(api, "web") is None
        await api.ok(REGISTER, web(Mode="transparent"))
        assert await virtual_ip(api, "web") == "240.0.0.1"

    simulate(scenario)


def test_registration_cannot_steal_virtual_ip():
    async def scenario(site):
        api = await site.server(**ON)
        await register_with_sidecar(api, "bank")
        await intend(api, "*")
        await api.ok(REGISTER, web(Mode="transparent"))
        address = await virtual_ip(api, "bank")
        await register_with_sidecar(api, "a", sidecar={"TaggedAddresses": {"virtual": {"Address": address}}})
        await register_with_sidecar(api, "b", sidecar={"TaggedAddresses": {"virtual": {"Address": "10.96.0.7"}}})
        async with connect_proxy(site, api) as proxy:
            assert [await proxy.target(ip) for ip in (address, "10.96.0.7")] == ["bank", "b"]
        assert any(f"upstream a: calls to {address} go to bank" in line for line in site.log)

    simulate(scenario)


@pytest.mark.gate
def test_direct_dial_is_opt_in_and_verifies_identity():
    async def scenario(site):
        api = await site.server(**ON)
        direct = {"Proxy": {"TransparentProxy": {"DialedDirectly": True}}}
        await register_with_sidecar(api, "api", "10.1.0.1")
        await register_with_sidecar(api, "db", "10.1.0.2", direct)
        await intend(api, "*")
        await api.ok(REGISTER, web(Mode="transparent"))
        async with connect_proxy(site, api) as proxy:
            assert await proxy.target("10.1.0.1") == "original-destination"
            assert await proxy.target("10.1.0.2") == "passthrough~db"
            assert "/svc/db'" in str(proxy.cluster("passthrough~db")["transport_socket"])
            await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "db", "Redirect": {"Service": "gone"}})
            assert await proxy.target("10.1.0.2") == "passthrough~db", "routing does not apply"
            await register_with_sidecar(api, "new", "10.1.0.2", direct)
            assert await proxy.target("10.1.0.2") == "passthrough~new", "the address was reused"
            await api.ok(REGISTER, web(Mode="transparent", Upstreams=[{"DestinationName": "new", "LocalBindPort": 1}]))
            assert await proxy.target("10.1.0.2") == "passthrough~new"
            await intend(api, "*", "deny")
            assert await proxy.target("10.1.0.2") == "original-destination", "listing an upstream allows nothing"

    simulate(scenario)


@pytest.mark.gate
def test_external_destinations_use_terminating_gateway_only_for_own_addresses():
    async def scenario(site):
        api = await site.server(**ON)
        await register_with_sidecar(api, "api")
        await intend(api, "api")
        await destination(api, "pay", ["Pay.example", "192.0.2.1"], 443)
        await destination(api, "pay2", ["192.0.2.1"], 443)
        await destination(api, "news", ["news.example"], 80, "http")
        await api.ok(REGISTER, {"Name": "egress", "Kind": "terminating-gateway", "Port": 8443})
        await api.ok(CONFIG, {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "*"}]})
        await api.ok(CONFIG, NO_MESH_EXIT)
        await api.ok(REGISTER, web(Mode="transparent"))
        address = await virtual_ip(api, "api")
        async with connect_proxy(site, api) as proxy, connect_proxy(site, api, "egress") as gateway:
            assert await proxy.target("192.0.2.1", 443) == "destination.192-0-2-1.pay"
            assert await proxy.target("192.0.2.9", 443, "pay.example") == "destination.pay-example.pay"
            assert await proxy.target("192.0.2.9", 80) == "destination.80.~http"
            assert await proxy.target("192.0.2.9", 443, "other.example") == "closed"
            assert await proxy.target("192.0.2.1", 444) == "closed"
            assert [await proxy.target(address, port) for port in (80, 443, 444)] == ["api"] * 3
            name = proxy.cluster("destination.pay-example")["name"]
            assert "8443" in str(proxy.held[xds.ENDPOINTS][name])
            assert gateway.cluster(name)["type"] == "LOGICAL_DNS"
            chains = (await gateway.listener("default:0.0.0.0:8443"))["filter_chains"]
            (chain,) = (candidate for candidate in chains if name in match_values(candidate, "server_names"))
            rules = chain["filters"][0]["typed_config"]["rules"]
            assert [is_allowed(rules, source, "/") for source in ("web", "api")] == [True, False]
            await intend(api, "pay", "deny")
            assert await proxy.target("192.0.2.9", 443, "pay.example") == "closed"

    simulate(scenario)


def test_plaintext_requires_permissive_and_transparent_mode():
    async def scenario(site):
        async def plain_ports():
            chains = (await proxy.listener(PUBLIC))["filter_chains"]
            return [match_values(chain, "destination_port") for chain in chains if "transport_socket" not in chain]

        api = await site.server(**ON)
        permissive = {"Kind": "service-defaults", "Name": "web", "MutualTLSMode": "permissive"}
        assert "AllowEnablingPermissiveMutualTLS=false" in (await api.said(CONFIG, permissive))[1]
        await api.ok(CONFIG, {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
        await api.ok(CONFIG, permissive)
        await api.ok(REGISTER, web())
        async with connect_proxy(site, api) as proxy:
            assert await plain_ports() == []
            await api.ok(REGISTER, web(Mode="transparent"))
            assert await plain_ports() == [[80]]
            await api.ok(REGISTER, web(Mode="transparent", LocalServicePort=21000))
            assert await plain_ports() == [], "the chain would take all connections of the mesh"
            await api.ok(REGISTER, web(Mode="transparent"))
            await api.ok(CONFIG, {**permissive, "EnvoyExtensions": [{"Name": "builtin/lua", "Required": True}]})
            assert (await plain_ports(), await proxy.listener()) == ([], None)
            await api.ok(CONFIG, {**permissive, "MutualTLSMode": "strict"})
            assert await plain_ports() == []

    simulate(scenario)


@pytest.mark.gate
def test_rebuilds_are_batched_for_proxy_with_many_upstreams(monkeypatch):
    rounds = []
    snapshot = ProxyWatch.snapshot
    monkeypatch.setattr(ProxyWatch, "snapshot", lambda *args: rounds.append(None) or snapshot(*args))

    async def scenario(site):
        async def register(number, port):
            proxy = {"DestinationServiceName": f"s{number}"}
            service = {"Kind": "connect-proxy", "Service": f"p{number}", "Port": port, "Proxy": proxy}
            await api.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.1.0.1", "Service": service})

        api = await site.server(**ON, default_intention_policy="allow")
        await api.ok(REGISTER, web(Mode="transparent"))
        for number in range(40):
            await register(number, 1000)
        async with connect_proxy(site, api) as proxy:
            rounds.clear()
            for number in range(40):
                await register(number, 2345)
            await asyncio.sleep(SETTLE_S)
            assert len(rounds) < 15
            assert str(proxy.held[xds.ENDPOINTS]).count("'port_value': 2345") == 40

    simulate(scenario)


async def set_health(api, number, status):
    """Register the proxy of a numbered service with a check."""
    proxy = {"DestinationServiceName": f"s{number}"}
    service = {"Kind": "connect-proxy", "Service": f"p{number}", "Port": 1000 + number, "Proxy": proxy}
    check = {"Name": f"c{number}", "ServiceID": f"p{number}", "Status": status}
    await api.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.1.0.1", "Service": service, "Check": check})


@pytest.mark.gate
@pytest.mark.parametrize("has_client", [False, True])
def test_health_change_rebuilds_only_affected_upstream(has_client):
    async def scenario(site):
        async def work_for_failure(number):
            """Return the number of snapshots, resolved upstreams and built upstreams."""
            with counted_calls() as calls:
                await set_health(server, number, "critical")
                await asyncio.sleep(1)
            functions = ProxyWatch.snapshot, ProxyWatch._upstream, clusters.resolver_resources
            return [
                sum(count for (_, code), count in calls.items() if code is function.__code__) for function in functions
            ]

        server = await site.server(**ON, default_intention_policy="allow")
        api = await site.client(server, **ON) if has_client else server
        await api.ok(REGISTER, web(Mode="transparent"))
        await intend(api, "s0", "deny")
        for number in range(20):
            await set_health(server, number, "passing")
        async with connect_proxy(site, api) as proxy:
            assert await work_for_failure(0) == [0, 0, 0]
            assert await work_for_failure(1) == [1, 1, 2], "the upstream is built with its old and its new health"
            assert str(proxy.held[xds.ENDPOINTS]).count("UNHEALTHY") == 1

    simulate(scenario)


@pytest.mark.gate
def test_incremental_health_updates_match_fresh_stream():
    async def scenario(site):
        api = await site.server(**ON, default_intention_policy="allow")
        await api.ok(REGISTER, web(Mode="transparent", Upstreams=[{"DestinationName": "s0", "LocalBindPort": 9000}]))
        await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "s1", "Failover": {"*": {"Service": "s0"}}})
        await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "s2", "Redirect": {"Service": "s0"}})
        for number in range(15):
            await set_health(api, number, "passing")
        async with connect_proxy(site, api) as proxy:
            for status in ("critical", "warning"):
                for number in range(3):
                    await set_health(api, number, status)
                    async with connect_proxy(site, api) as fresh_proxy:
                        assert proxy.held == fresh_proxy.held

    simulate(scenario)


@pytest.mark.gate
def test_agent_shows_the_virtual_ip_of_its_sidecar_after_a_full_sync():
    async def scenario(site):
        api = await site.server(**ON)
        await register_with_sidecar(api, "db")
        address = await virtual_ip(api, "db")
        before = await api.ok("GET /v1/agent/service/db-sidecar-proxy")
        rows = await api.ok("GET /v1/catalog/service/db-sidecar-proxy")
        await asyncio.sleep(180)
        services = await api.ok("GET /v1/agent/services")
        after = await api.ok("GET /v1/agent/service/db-sidecar-proxy")
        for sidecar in (services["db-sidecar-proxy"], after):
            assert sidecar["TaggedAddresses"]["consul-virtual"]["Address"] == address
        assert "consul-virtual" not in services["db"]["TaggedAddresses"]
        assert after["ContentHash"] == before["ContentHash"]
        assert await api.ok("GET /v1/catalog/service/db-sidecar-proxy") == rows, "it is not registered again"

    simulate(scenario)
