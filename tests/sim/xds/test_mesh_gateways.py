"""What mesh gateways and their sidecars are sent. Real Envoys: conformance/mesh/test_paths_gateways.py."""

import asyncio
import re

import pytest

from pyconsul_agent.agent.mesh import proxy_watch
from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire import peering as wire
from pyconsul_agent.wire import xds
from pyconsul_agent.xds.listeners import gateway_addresses
from tests.sim.peering_support import PeerSite, peer, simulate
from tests.sim.xds_support import ON, REGISTER, fetch_resources

CONFIG = "PUT /v1/config"
GATEWAY_PATH = "/gateway/mesh/"
THROUGH_GATEWAYS = {"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": True}}


async def fetch_site_resources(site, proxy, node=None):
    """Return the resources that a new Envoy gets, by type and name."""
    return await fetch_resources(site.lab.env.net, (node or site.leader).ip, proxy, token="")


def healthy_endpoints(resources, cluster):
    """Return the healthy `host:port` of a cluster."""
    assignment = resources[xds.CLUSTERS][cluster].get("load_assignment") or resources[xds.ENDPOINTS][cluster]
    rows = [row for group in assignment["endpoints"] for row in group.get("lb_endpoints", ())]
    places = [row["endpoint"]["address"]["socket_address"] for row in rows if row.get("health_status") != "UNHEALTHY"]
    return sorted(f"{address['address']}:{address['port_value']}" for address in places)


def chains_by_sni(resources):
    """Return the filter chains of a gateway by server name."""
    (listener,) = resources[xds.LISTENERS].values()
    return {
        "".join(chain.get("filter_chain_match", {}).get("server_names", ())): chain
        for chain in listener["filter_chains"]
    }


def tls_context(document):
    return document["transport_socket"]["typed_config"]


def validation(resources, document):
    """Return the secret with the roots that a cluster or filter chain trusts."""
    combined_context = tls_context(document)["common_tls_context"]["combined_validation_context"]
    return resources[xds.SECRETS][combined_context["validation_context_sds_secret_config"]["name"]][
        "validation_context"
    ]


async def get_root(site):
    reply = await site.ok("GET /v1/connect/ca/roots")
    return reply["TrustDomain"], reply["Roots"][0]["RootCert"]


async def add_gateway(site, wan, at=None):
    tagged_addresses = {"wan": {"Address": wan, "Port": 443}}
    await site.ok(
        REGISTER, {"Kind": "mesh-gateway", "Name": "gw", "Port": 8443, "TaggedAddresses": tagged_addresses}, at=at
    )


async def add_service(site, name, *upstreams, at=None):
    bound = [{**upstream, "LocalBindPort": 9000 + offset} for offset, upstream in enumerate(upstreams)]
    sidecar = {"Check": {"CheckID": name, "TTL": "9h", "Status": "passing"}, "Proxy": {"Upstreams": bound}}
    await site.ok(REGISTER, {"Name": name, "Port": 80, "Connect": {"SidecarService": sidecar}}, at=at)


def is_logged(site, text):
    return any(text in line and f" {site.leader.name} " in line for line in site.lab.log)


@pytest.mark.gate
def test_remote_failover_targets_have_own_sni_and_health():
    async def scenario(east, _):
        await east.ok(CONFIG, {"Kind": "proxy-defaults", "Name": "global", "MeshGateway": {"Mode": "local"}})
        federation_flags = {"datacenter": "dc2", "primary_datacenter": "dc1", "retry_join_wan": [east.leader.ip]}
        remote_server = east.lab.cluster.add("far", "10.3.0.1", server=True, bootstrap=True, **federation_flags, **ON)
        local_server = east.leader
        remote_server.start()
        await asyncio.sleep(30)
        resolver = {"Subsets": {"fit": {"OnlyPassing": True}}, "Failover": {"*": {"Datacenters": ["dc2"]}}}
        await east.ok(CONFIG, {"Kind": "service-resolver", "Name": "db", "DefaultSubset": "fit", **resolver})
        await add_gateway(east, "192.0.2.1")
        await add_gateway(east, "far.test", at=remote_server)
        await add_service(east, "db", at=remote_server)
        remote = {"DestinationName": "api", "Datacenter": "dc2", "MeshGateway": {"Mode": "remote"}}
        await add_service(east, "api", at=remote_server)
        await add_service(east, "web", {"DestinationName": "db"}, remote)
        domain, _ = await get_root(east)
        local_sni, other = (f"fit.db.default.{datacenter}.internal.{domain}" for datacenter in ("dc1", "dc2"))

        sidecar = await fetch_site_resources(east, "web-sidecar-proxy")
        members = sidecar[xds.CLUSTERS][local_sni]["cluster_type"]["typed_config"]["clusters"]
        assert [tls_context(sidecar[xds.CLUSTERS][member])["sni"] for member in members] == [local_sni, other]
        assert [healthy_endpoints(sidecar, member) for member in members] == [[], [f"{local_server.ip}:8443"]]
        (api,) = (name for name in sidecar[xds.CLUSTERS] if "api." in name)
        assert (sidecar[xds.CLUSTERS][api]["type"], healthy_endpoints(sidecar, api)) == ("STRICT_DNS", ["far.test:443"])
        gateway = await fetch_site_resources(east, "gw")
        assert set(chains_by_sni(gateway)) == {"", f"*.dc1.internal.{domain}", f"*.dc2.internal.{domain}"}
        assert "filters" not in chains_by_sni(gateway)[""], "an unknown name leads nowhere"
        assert healthy_endpoints(gateway, f"dc2.internal.{domain}") == ["far.test:443"]
        assert healthy_endpoints(await fetch_site_resources(east, "gw", remote_server), other) == ["10.3.0.1:21000"]

        await east.ok("PUT /v1/agent/check/warn/db", at=remote_server)
        assert healthy_endpoints(await fetch_site_resources(east, "web-sidecar-proxy"), members[1]) == []
        assert healthy_endpoints(await fetch_site_resources(east, "gw", remote_server), other) == []

    simulate(scenario, **ON)


@pytest.mark.gate
def test_exported_service_uses_gateways_and_peer_roots():
    async def scenario(east, west):
        await peer(east, west)
        await add_service(east, "db")
        await east.register("plain")
        await east.export("west", "db", "plain")
        await add_service(west, "web", {"DestinationName": "db", "DestinationPeer": "east"})
        (domain, root), (west_domain, west_root) = await get_root(east), await get_root(west)
        cluster, name = f"db.default.east.external.{domain}", f"db.default.default.west.external.{domain}"
        assert healthy_endpoints(await fetch_site_resources(west, "web-sidecar-proxy"), cluster) == []
        assert is_logged(west, "or the peer has no mesh gateway")

        await add_gateway(east, "192.0.2.1")
        caller = await fetch_site_resources(west, "web-sidecar-proxy")
        assert healthy_endpoints(caller, cluster) == ["192.0.2.1:443"]
        assert tls_context(caller[xds.CLUSTERS][cluster])["sni"] == name
        assert validation(caller, caller[xds.CLUSTERS][cluster])["trusted_ca"]["inline_string"] == root
        assert {row[0] for row in west.imports()[1].values()} == {"db", "db-sidecar-proxy", "plain"}
        assert "transport_socket" not in chains_by_sni(await fetch_site_resources(east, "gw"))[name]
        db_resources = await fetch_site_resources(east, "db-sidecar-proxy")
        (public,) = db_resources[xds.LISTENERS].values()
        context = validation(db_resources, public["filter_chains"][0])
        trust_domains = context["custom_validator_config"]["typed_config"]["trust_domains"]
        assert "trusted_ca" not in context
        assert {
            trust_domain["name"]: trust_domain["trust_bundle"]["inline_string"] for trust_domain in trust_domains
        } == {
            domain: root,
            west_domain: west_root,
        }

        await east.ok(CONFIG, {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        gateway = await fetch_site_resources(east, "gw")
        terminating_chain = chains_by_sni(gateway)[name]
        assert terminating_chain["filters"][0]["typed_config"]["forward_client_cert_details"] == "SANITIZE_SET"
        trust_domains = validation(gateway, terminating_chain)["custom_validator_config"]["typed_config"][
            "trust_domains"
        ]
        assert [trust_domain["name"] for trust_domain in trust_domains] == [west_domain]
        assert "db?peer=east" in (await fetch_site_resources(west, "web-sidecar-proxy"))[xds.ROUTES]

        await east.ok("PUT /v1/agent/service/maintenance/gw?enable=true")
        assert healthy_endpoints(await fetch_site_resources(west, "web-sidecar-proxy"), cluster) == []
        await east.export("west", "plain")
        assert name not in chains_by_sni(await fetch_site_resources(east, "gw"))
        assert GATEWAY_PATH not in str((await fetch_site_resources(east, "db-sidecar-proxy"))[xds.LISTENERS])
        assert {row[0] for row in west.imports()[1].values()} == {"plain"}

    simulate(scenario, **ON)


@pytest.mark.gate
def test_central_config_selects_route_to_peer_upstream():
    async def scenario(east, west):
        await peer(east, west)
        await add_gateway(east, "192.0.2.1")
        await add_gateway(west, "192.0.2.2")
        for name in ("db", "api"):
            await add_service(east, name)
        await east.export("west", "*")
        override = {"Name": "api", "Peer": "east", "MeshGateway": {"Mode": "remote"}}
        config = {"Defaults": {"MeshGateway": {"Mode": "local"}}, "Overrides": [override]}
        await west.ok(CONFIG, {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": config})
        at_peer = ({"DestinationName": name, "DestinationPeer": "east"} for name in ("db", "api"))
        await add_service(west, "web", *at_peer, {"DestinationName": "db"})
        domain, _ = await get_root(east)
        caller = await fetch_site_resources(west, "web-sidecar-proxy")
        assert healthy_endpoints(caller, f"db.default.east.external.{domain}") == [f"{west.leader.ip}:8443"]
        assert healthy_endpoints(caller, f"api.default.east.external.{domain}") == ["192.0.2.1:443"]
        assert healthy_endpoints(
            await fetch_site_resources(west, "gw"), f"db.default.default.west.external.{domain}"
        ) == ["192.0.2.1:443"]

    simulate(scenario, **ON)


def test_gateway_routes_to_mixed_case_proxy_only_service():
    async def scenario(east, _):
        await add_gateway(east, "192.0.2.1")
        proxy = {"Kind": "connect-proxy", "Name": "front", "Port": 7, "Proxy": {"DestinationServiceName": "Shop"}}
        await east.ok(REGISTER, proxy)
        domain, _ = await get_root(east)
        assert healthy_endpoints(await fetch_site_resources(east, "gw"), f"shop.default.dc1.internal.{domain}") == [
            f"{east.leader.ip}:7"
        ]

    simulate(scenario, **ON)


def test_gateway_honors_legacy_bind_keys():
    config = {
        "envoy_mesh_gateway_no_default_bind": True,
        "envoy_mesh_gateway_bind_addresses": {"own": {"Address": "10.0.0.9", "Port": 1}},
    }
    assert gateway_addresses(NodeService(port=2, proxy=ConnectProxyConfig(config=config))) == [("own", "10.0.0.9", 1)]


def test_peer_intention_applies_only_to_peer_while_exported():
    async def scenario(east, west):
        await peer(east, west)
        await add_service(east, "db")
        sources = [{"Name": "web", "Peer": "west", "Action": "allow"}]
        await east.ok(CONFIG, {"Kind": "service-intentions", "Name": "db", "Sources": sources})

        async def policies():
            (public,) = (await fetch_site_resources(east, "db-sidecar-proxy"))[xds.LISTENERS].values()
            return set(public["filter_chains"][0]["filters"][0]["typed_config"]["rules"].get("policies", ()))

        assert await policies() == set()
        await east.ok(CONFIG, {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "db"}})
        await east.export("west", "alias")
        assert await policies() == {"consul-intentions-layer4-peer-west"}

    simulate(scenario, default_intention_policy="deny", **ON)


@pytest.mark.gate
def test_shared_trust_domain_blocks_mesh_traffic_with_reason():
    async def scenario(east, _):
        west = PeerSite(east.lab, "twin", 3)
        west.add(server=True, bootstrap=True, datacenter="dc2", **flags)
        await west.wait_for_leader()
        await peer(east, west)
        await add_gateway(east, "192.0.2.1")
        await add_service(east, "db")
        await east.export("twin", "db")
        await add_service(west, "web", {"DestinationName": "db", "DestinationPeer": "east"})
        caller = await fetch_site_resources(west, "web-sidecar-proxy")
        assert [healthy_endpoints(caller, name) for name in caller[xds.ENDPOINTS]] == [[]]
        assert not [name for name in chains_by_sni(await fetch_site_resources(east, "gw")) if ".external." in name]
        assert is_logged(east, "the same trust domain")
        assert is_logged(west, "the same trust domain")

    connect = {"enabled": True, "ca_config": {"cluster_id": "11111111-2222-3333-4444-555555555555"}}
    flags = ON | {"connect": connect}
    simulate(scenario, **flags)


@pytest.mark.gate
def test_peering_through_gateways_uses_their_addresses_and_routes():
    async def scenario(east, west):
        for site in (east, west):
            await site.ok(CONFIG, THROUGH_GATEWAYS)
        status, text = await east.said("POST /v1/peering/token", {"PeerName": "west"})
        assert (status, "no mesh gateway is registered" in text) == (500, True)
        await add_gateway(east, "192.0.2.1")
        await add_gateway(west, "192.0.2.2")
        await asyncio.sleep(3)
        token = await east.token_for("west")
        assert wire.decode_token(token).server_addresses == ("192.0.2.1:443",)

        # No Envoy runs here, so the exchange fails at the west's gateway and at the east's.
        status, text = await west.said("POST /v1/peering/establish", {"PeerName": "east", "PeeringToken": token})
        assert (status, f"our mesh gateway {west.leader.ip}:8443" in text, "192.0.2.1:443" in text) == (500, True, True)
        assert await west.ok("GET /v1/peerings") == []

        direct = f"{east.leader.ip}:8503"
        token_reply = await east.ok("POST /v1/peering/token", {"PeerName": "west", "ServerExternalAddresses": [direct]})
        await west.ok("POST /v1/peering/establish", {"PeerName": "east", **token_reply})
        name = wire.decode_token(token).server_name
        for site in (east, west):
            gateway = await fetch_site_resources(site, "gw")
            assert (name in chains_by_sni(gateway), healthy_endpoints(gateway, name)) == (True, [direct])
        assert (await west.ok("GET /v1/peering/east"))["PeerServerAddresses"] == ["192.0.2.1:443"]

    simulate(scenario, **ON)


async def export_db(east, west, *upstreams):
    """Export `db` from the east through a gateway, and give the west a `web` with these upstreams."""
    await peer(east, west)
    await add_gateway(east, "192.0.2.1")
    await add_service(east, "db")
    await east.export("west", "db")
    await add_service(west, "web", *upstreams)


@pytest.mark.gate
def test_restart_and_root_rotation_change_only_secrets():
    async def scenario(east, west):
        await export_db(east, west, {"DestinationName": "db", "DestinationPeer": "east"})
        await east.ok(CONFIG, {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        await add_service(east, "api")
        await east.export("west", "db", "api")
        proxies = (east, "gw"), (east, "db-sidecar-proxy"), (west, "web-sidecar-proxy")
        before = [await fetch_site_resources(site, proxy) for site, proxy in proxies]
        for site in (east, west):
            config = {"PrivateKey": issuing.key_pem(issuing.make_key())}
            await site.ok("PUT /v1/connect/ca/configuration", {"Provider": "consul", "Config": config})
            server = site.leader
            server.kill()
            server.start()
            await site.wait_for_leader()
        await asyncio.sleep(30)
        for old, (site, proxy) in zip(before, proxies, strict=True):
            new = await fetch_site_resources(site, proxy)
            assert (new[xds.LISTENERS], new[xds.CLUSTERS]) == (old[xds.LISTENERS], old[xds.CLUSTERS])
            assert new[xds.SECRETS].keys() == old[xds.SECRETS].keys()
            assert all(new[xds.SECRETS][name] != secret for name, secret in old[xds.SECRETS].items())

    simulate(scenario, **ON)


def test_gateway_keeps_http_exports_during_ca_outage(monkeypatch):
    async def unsigned(*_):
        raise RPCError("Vault is sealed")

    async def scenario(east, west):
        await east.ok(CONFIG, {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        await export_db(east, west)
        monkeypatch.setattr(
            proxy_watch.ProxyWatch, "_leaf", lambda watch, name: watch._reads.follow(0, "leaf", unsigned)
        )
        gateway = await fetch_site_resources(east, "gw")
        assert any(name.startswith("db.") for name in chains_by_sni(gateway))
        assert "leaf" not in gateway[xds.SECRETS]
        assert is_logged(east, "the CA has not signed the gateway's certificate")

    simulate(scenario, **ON)


def test_peer_gateway_is_ejected_only_with_healthy_failover():
    async def scenario(east, west):
        targets = [{"Peer": "east"}, {"Service": "spare"}]
        await west.ok(CONFIG, {"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Targets": targets}}})
        await export_db(east, west, {"DestinationName": "db"})
        await add_service(west, "spare")
        at_peer = f"failover-target~1~db.default.dc1.internal.{(await get_root(west))[0]}"

        async def ejected_percent():
            cluster = (await fetch_site_resources(west, "web-sidecar-proxy"))[xds.CLUSTERS][at_peer]
            return cluster["outlier_detection"]["max_ejection_percent"]

        assert await ejected_percent() == 100
        await west.ok("PUT /v1/agent/check/fail/spare")
        assert await ejected_percent() == 0

    simulate(scenario, **ON)


def test_peer_service_is_unhealthy_while_chain_target_is_down():
    async def scenario(east, west):
        await east.ok(CONFIG, {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        await export_db(east, west, {"DestinationName": "db", "DestinationPeer": "east"})
        cluster = f"db.default.east.external.{(await get_root(east))[0]}"
        await east.ok("PUT /v1/agent/check/fail/db")
        assert healthy_endpoints(await fetch_site_resources(west, "web-sidecar-proxy"), cluster) == []
        await add_service(east, "db2")
        await east.ok(CONFIG, {"Kind": "service-resolver", "Name": "db", "Redirect": {"Service": "db2"}})
        assert healthy_endpoints(await fetch_site_resources(west, "web-sidecar-proxy"), cluster) == ["192.0.2.1:443"]
        await east.ok("PUT /v1/agent/service/deregister/db2")
        assert healthy_endpoints(await fetch_site_resources(west, "web-sidecar-proxy"), cluster) == []

    simulate(scenario, **ON)


@pytest.mark.gate
def test_metric_names_include_peer_and_partition():
    prefixes = {
        "upstream_peered.db.default.east",
        "upstream.api.default.default.dc1",
        "mesh_gateway_local.default",
        "mesh_gateway_local_peered.db.default.default.dc1",
    }

    async def scenario(east, west):
        await export_db(east, west, {"DestinationName": "db", "DestinationPeer": "east"}, {"DestinationName": "api"})
        listeners = [
            (await fetch_site_resources(site, proxy))[xds.LISTENERS]
            for site, proxy in ((east, "gw"), (west, "web-sidecar-proxy"))
        ]
        assert prefixes <= set(re.findall(r"'stat_prefix': '([^']*)'", str(listeners)))

    simulate(scenario, **ON)
