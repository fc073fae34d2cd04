"""Calls through mesh gateways with real Envoys: each path against each kind of intention.

The long forms put Consul 1.16.4 at one end, or among the agents of a site.
"""

from __future__ import annotations

import datetime
from concurrent.futures import ThreadPoolExecutor

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from conformance.mesh.sites import CLOSED, LAN_PORT, PROXY_PORT, WAN_PORT, Site, fetch, wait_until_stable
from tests.support.processes import OURS
from tests.support.tiers import in_ci, in_full
from tests.support.waiting import wait_for

DB, API, DIRECT, SPARE = 9001, 9002, 9003, 9004
DENIED_RESULTS = (CLOSED, "403")
ALLOW, DENY = {"Action": "allow"}, {"Action": "deny"}
SIGNS_ONLY = x509.KeyUsage(True, *[False] * 8)
"""Without a key usage, Envoy takes a certificate for that of a CA."""
PEER_TABLE = [
    # The sources of the intentions, and the sites whose `web` may call.
    ([{"Name": "web", "Peer": "shop", **ALLOW}], {"shop"}),
    ([{"Name": "web", **ALLOW}], {"office"}),
    ([{"Name": "web", "Peer": "rival", **ALLOW}], {"rival"}),
    ([{"Name": "*", **ALLOW}], {"office"}),
    ([{"Name": "*", "Peer": "shop", **ALLOW}, {"Name": "web", **DENY}], {"shop"}),
    ([], set()),
    (
        [{"Name": "*", "Peer": "shop", **ALLOW}, {"Name": "web", "Peer": "shop", **DENY}, {"Name": "web", **ALLOW}],
        {"office"},
    ),
]


@pytest.fixture
def site_of(lab, request):
    """Make a site of a kind such as `ours`, or `ours+consul` for our server with a client agent of Consul."""

    def program(kind):
        return OURS if kind == "ours" else request.getfixturevalue("real_116")

    def make(name, kind, **config):
        server, _, client = kind.partition("+")
        return Site(lab, name, program(server), client=program(client) if client else None, **config)

    return make


def encode_key_pem(key):
    no_encryption = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, no_encryption)


def peer_upstreams(peer):
    return {DB: {"DestinationName": "db", **peer}, API: {"DestinationName": "api", **peer}}


class Peers:
    """The office exports `db` (TCP) and `api` (HTTP) to the shop and to a rival. All three have a `web`."""

    def __init__(self, site_of, office_kind, shop_kind):
        self.rival_key = ec.generate_private_key(ec.SECP256R1())
        own_ca = {"enabled": True, "ca_config": {"private_key": encode_key_pem(self.rival_key).decode()}}
        self.office = office = site_of("office", office_kind)
        self.shop = shop = site_of("shop", shop_kind)
        self.rival = rival = site_of("rival", "ours", connect=own_ca)
        office.entry("service-defaults", "api", Protocol="http")
        shop.entry("proxy-defaults", "global", MeshGateway={"Mode": "local"})
        for site in (office, shop):
            site.entry("mesh", "mesh", Peering={"PeerThroughMeshGateways": True})
            site.add_gateway()
        office.add("db")
        office.add("api")
        office.add("web", peer_upstreams({}))
        shop.add("web", peer_upstreams({"DestinationPeer": "office"}) | {SPARE: {"DestinationName": "spare"}})
        rival.add("web", peer_upstreams({"DestinationPeer": "office"}))
        office.peer_with(shop)
        office.peer_with(rival)
        office.export(["db", "api"], "shop", "rival")

    def intend(self, sources, callers):
        """Set the intentions of both services, and wait until exactly the `web` of these sites gets through."""
        for service in ("db", "api"):
            self.office.intend(service, *sources)
        sites = (self.office, self.shop, self.rival)
        expected = {
            site.name: ("db@office", "api@office") if site.name in callers else DENIED_RESULTS for site in sites
        }
        wait_until_stable(
            str(sources), lambda: {site.name: (site.call(DB), site.call(API)) for site in sites}, expected
        )

    def table(self):
        for sources, callers in PEER_TABLE:
            self.intend(sources, callers)
        assert self.shop.count("gateway", "cluster.db.*external.*upstream_cx_total") > 0, "the mode is local"
        assert self.office.count("gateway", "cluster.server.*peering.*upstream_cx_total") > 0

    def permissions(self):
        rules = [{**DENY, "HTTP": {"PathPrefix": "/admin"}}, {**ALLOW, "HTTP": {"PathPrefix": "/"}}]
        self.office.intend("api", {"Name": "web", "Peer": "shop", "Permissions": rules})
        wait_until_stable(
            "permissions", lambda: (self.shop.call(API), self.shop.call(API, "/admin")), ("api@office", "403")
        )
        first_entry = self.shop.call(API, "/caller").partition(",By=")[0]
        assert first_entry.endswith(f";URI={web_identity(self.shop)}"), "the application learns who calls"

    def failover(self):
        """The shop has no `spare`. It fails over to the office's `db`, and is then redirected there."""
        self.intend(*PEER_TABLE[0])
        targets = [{"Peer": "nobody"}, {"Service": "db", "Peer": "office"}]
        self.shop.entry("service-resolver", "spare", Failover={"*": {"Targets": targets}})
        wait_until_stable("failover to a peer", lambda: self.shop.call(SPARE), "db@office")
        self.shop.api("DELETE /v1/config/service-resolver/spare")
        wait_until_stable("without the resolver", lambda: self.shop.call(SPARE), CLOSED)
        self.shop.entry("service-resolver", "spare", Redirect={"Service": "db", "Peer": "office"})
        wait_until_stable("a redirect to a peer", lambda: self.shop.call(SPARE), "db@office")

    def exported_chain(self):
        """The gateway applies the office's router, which leads to a service that is not exported."""
        office = self.office
        office.entry("service-defaults", "admin", Protocol="http")
        office.add("admin")
        route = {"Match": {"HTTP": {"PathPrefix": "/admin"}}, "Destination": {"Service": "admin"}}
        office.entry("service-router", "api", Routes=[route])
        wait_until_stable("a route without an intention", lambda: self.shop.call(API, "/admin"), "403")
        office.intend("admin", {"Name": "web", "Peer": "shop", **ALLOW})
        wait_until_stable(
            "the route", lambda: (self.shop.call(API, "/admin"), self.shop.call(API)), ("admin@office", "api@office")
        )

    def external(self):
        """An HTTP service behind a terminating gateway is exported, and the shop reaches it by a redirect."""
        office, shop = self.office, self.shop
        office.entry("service-defaults", "legacy", Protocol="http")
        office.add_external("legacy")
        office.export(["db", "api", "legacy"], "shop", "rival")
        shop.entry("service-resolver", "spare", Redirect={"Service": "legacy", "Peer": "office"})
        for peer, expected in (("shop", "legacy@office"), ("rival", "403")):
            office.intend("legacy", {"Name": "web", "Peer": peer, **ALLOW})
            wait_until_stable(f"an external service that {peer} may call", lambda: shop.call(SPARE), expected)

    def certificate(self, uris, organization="web", dns_names=()):
        """Return a file with a certificate that the rival's CA has signed, and with its key."""
        root = x509.load_pem_x509_certificate(self.rival.roots["Roots"][0]["RootCert"].encode())
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
        names = [*map(x509.UniformResourceIdentifier, uris), *map(x509.DNSName, dns_names)]
        subject = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, organization)]
        hour = datetime.timedelta(hours=1)
        builder = x509.CertificateBuilder(
            root.subject, x509.Name(subject), key.public_key(), x509.random_serial_number(), now - hour, now + hour
        )
        builder = builder.add_extension(SIGNS_ONLY, True)
        leaf = builder.add_extension(x509.SubjectAlternativeName(names), False).sign(self.rival_key, hashes.SHA256())
        file = self.rival.lab.directory / f"{leaf.serial_number}.pem"
        file.write_bytes(leaf.public_bytes(serialization.Encoding.PEM) + encode_key_pem(key))
        return file

    def at_gateway(self, file, service, peer="rival", **headers):
        name = f"{service}.default.default.{peer}.external.{self.office.domain}"
        return fetch(self.office.hosts["gateway"], WAN_PORT, tls=(file, name), headers=headers)

    def impostors(self):
        """The rival's CA signs any name. It gets in as the rival only."""
        office, rival_identity, shop = self.office, web_identity(self.rival), web_identity(self.shop)
        honest = self.certificate([rival_identity])
        self.intend(*PEER_TABLE[2])
        assert (self.at_gateway(honest, "db"), self.at_gateway(honest, "api")) == ("db@office", "api@office")
        self.intend([{"Name": "web", "Peer": "shop", **ALLOW}, {"Name": "web", **ALLOW}], {"office", "shop"})
        gateway = f"spiffe://{office.domain}/gateway/mesh/dc/dc1"
        claim = {"x-forwarded-client-cert": f"By={gateway};Hash=1;URI={shop}"}
        files = {
            "its own name": honest,
            "the shop's name": self.certificate([shop]),
            "a local name": self.certificate([web_identity(office)]),
            "the gateway's name": self.certificate([gateway]),
            "the shop's name second": self.certificate([rival_identity, shop]),
            "the shop's name first": self.certificate([shop, rival_identity]),
            "a local name second": self.certificate([rival_identity, web_identity(office)]),
            "the shop's name in the subject": self.certificate([rival_identity], f"x;URI={shop},By=spiffe://x"),
            "the shop's name in the URI": self.certificate([f"{rival_identity};URI={shop}"]),
            "the shop's name as a DNS name": self.certificate([rival_identity], dns_names=[shop, f"x;URI={shop}"]),
        }
        for description, file in files.items():
            for service in ("db", "api"):
                results = [self.at_gateway(file, service, peer, **claim) for peer in ("rival", "shop")]
                results.append(fetch(office.hosts[service], PROXY_PORT, tls=(file, service), headers=claim))
                assert set(results) <= set(DENIED_RESULTS), f"{description} at {service}"
        leaf, local = office.api("GET /v1/agent/connect/ca/leaf/job"), office.lab.directory / "job.pem"
        local.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        assert fetch(office.hosts["api"], PROXY_PORT, tls=(local, "api"), headers=claim) == "403"

    def hidden_clusters(self):
        """A server name leads neither to the agent nor to a cluster that shows the gateway's certificate."""
        office, file = self.office, self.certificate([web_identity(self.rival)])
        counters = "cluster.(local_agent|exported).*upstream_cx_total"
        before = office.count("gateway", counters)
        for name in ("local_agent", f"exported~api.default.dc1.internal.{office.domain}"):
            assert fetch(office.hosts["gateway"], WAN_PORT, tls=(file, name)) == CLOSED
        assert office.count("gateway", counters) == before

    def check_sanitizing(self):
        self.office.entry("mesh", "mesh", HTTP={"SanitizeXForwardedClientCert": True})
        wait_until_stable("the application gets no header", lambda: self.shop.call(API, "/caller"), "None")

    def rotation(self):
        """Each end gets a new root, and with it new leaves."""
        envoys = ((self.shop, "web"), (self.office, "gateway"), (self.office, "db"), (self.office, "api"))
        old_serials = {(site, name): site.leaf_serials(name) for site, name in envoys}
        old_caller = self.shop.call(API, "/caller").partition(",By=")[0]
        for site in (self.office, self.shop):
            config = {"PrivateKey": encode_key_pem(ec.generate_private_key(ec.SECP256R1())).decode()}
            site.api("PUT /v1/connect/ca/configuration", {"Provider": "consul", "Config": config})

        def have_new_leaves():
            return all(site.leaf_serials(name) - old for (site, name), old in old_serials.items())

        def presents_new_leaf():
            # A rotation keeps the pooled HTTP connection open. Concurrent calls make Envoy open further ones.
            with ThreadPoolExecutor(16) as pool:
                callers = list(pool.map(lambda _: self.shop.call(API, "/caller"), range(16)))
            return any("By=" in caller and not caller.startswith(old_caller) for caller in callers)

        wait_for(have_new_leaves, "new leaves", timeout_s=90)
        wait_for(presents_new_leaf, "a call with the new leaf")
        self.intend(*PEER_TABLE[2])
        self.intend(*PEER_TABLE[0])

    def restart(self):
        for site in (self.office, self.shop):
            site.agent.kill()
        assert (self.shop.call(DB), self.shop.call(API)) == ("db@office", "api@office")
        for site in (self.office, self.shop):
            site.agent.start()
        self.intend(*PEER_TABLE[2])
        self.intend(*PEER_TABLE[0])

    def end_of_export(self):
        self.office.export(["api"], "shop")
        wait_until_stable("an ended export", lambda: (self.shop.call(DB), self.shop.call(API)), (CLOSED, "api@office"))
        self.office.api("DELETE /v1/peering/shop")
        wait_until_stable("a deleted peering", lambda: self.shop.call(API) in (CLOSED, "503"), True)


def web_identity(site):
    return f"spiffe://{site.domain}/ns/default/dc/dc1/svc/web"


@pytest.mark.gate
@pytest.mark.parametrize("short", [in_ci(True), in_full(False)])
def test_intention_admits_only_named_peer(short, site_of):
    peers = Peers(site_of, "ours", "ours")
    peers.table()
    peers.permissions()
    peers.impostors()
    peers.hidden_clusters()
    peers.failover()
    if not short:
        peers.exported_chain()
        peers.external()
        peers.rotation()
        peers.restart()
        peers.check_sanitizing()
    peers.end_of_export()
    for site in (peers.office, peers.shop):
        assert sum(site.count(name, "update_rejected") for name in site.hosts) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("office", "shop"),
    [("ours", "consul"), ("consul", "ours"), ("ours+consul", "ours+consul"), ("consul+ours", "consul+ours")],
)
def test_calls_between_peers_work_with_consul_at_either_end(office, shop, site_of):
    peers = Peers(site_of, office, shop)
    peers.table()
    peers.permissions()
    peers.failover()
    peers.exported_chain()
    peers.end_of_export()


@pytest.mark.long
def test_peering_through_gateway_survives_leader_changes(site_of):
    office, shop = site_of("office", "ours", servers=3), site_of("shop", "ours")
    for site in (office, shop):
        site.entry("mesh", "mesh", Peering={"PeerThroughMeshGateways": True})
        site.add_gateway()
    office.peer_with(shop)
    for name in ("one", "two", "three"):
        office.export([name], "shop")
        wait_until_stable(
            "the export", lambda: shop.api("GET /v1/peering/office")["StreamStatus"]["ImportedServices"], [name]
        )
        wait_for(lambda: office.api("POST /v1/operator/raft/transfer-leader"), "another leader")
    assert shop.count("gateway", "cluster.server.*peering.*upstream_cx_total") > 0


@pytest.mark.parametrize(
    ("near", "far"),
    [in_ci("ours", "ours"), in_full("ours", "consul", id="to-consul"), in_full("consul", "ours", id="from-consul")],
)
def test_calls_between_datacenters_follow_modes_intentions_and_health(near, far, site_of):
    one = site_of("one", near, primary_datacenter="dc1")
    wan_options = {"retry_join_wan": [one.server.ip], "retry_interval_wan": "1s"}
    two = site_of("two", far, datacenter="dc2", primary_datacenter="dc1", **wan_options)
    one.entry("proxy-defaults", "global", MeshGateway={"Mode": "local"})
    one.entry("service-defaults", "api", Protocol="http")
    for site in (one, two):
        site.add_gateway()
    for name in ("db", "api"):
        two.add(name)
    one.entry("service-resolver", "alias", Redirect={"Service": "db"})
    remote = {"DestinationName": "alias", "Datacenter": "dc2", "MeshGateway": {"Mode": "remote"}}
    one.add("web", peer_upstreams({"Datacenter": "dc2"}) | {DIRECT: remote, SPARE: {"DestinationName": "spare"}})
    allowed, denied = ("db@two", "api@two", "db@two"), (CLOSED, "403", CLOSED)
    web = {"Name": "web"}
    for sources, expected in (
        ([web | ALLOW], allowed),
        ([web | DENY, {"Name": "*", **ALLOW}], denied),
        ([{"Name": "*", **ALLOW}], allowed),
        ([], denied),
        ([web | ALLOW], allowed),
    ):
        for service in ("db", "api"):
            one.intend(service, *sources)
        wait_until_stable(str(sources), lambda: (one.call(DB), one.call(API), one.call(DIRECT)), expected)

    two.add("db", identity="db2")
    subsets = {name: {"Filter": f"Service.Meta.id == {name}", "OnlyPassing": True} for name in ("db", "db2")}
    one.entry("service-resolver", "db", Subsets=subsets, DefaultSubset="db")
    targets = [{"Service": "db", "ServiceSubset": name, "Datacenter": "dc2"} for name in ("db2", "db")]
    one.entry("service-resolver", "spare", Failover={"*": {"Targets": targets}})
    wait_until_stable("the first failover target", lambda: one.call(SPARE), "db2@two")
    two.api("PUT /v1/agent/check/warn/db2")
    wait_until_stable("the second failover target", lambda: one.call(SPARE), "db@two")

    assert two.count("gateway", f"listener.*_{LAN_PORT}.downstream_cx_total") == 0, "other sites use the WAN address"
    one.lab.envoys["one-gateway"].kill()
    wait_until_stable(
        "only the mode local needs the own gateway", lambda: (one.call(DB), one.call(DIRECT)), (CLOSED, "db@two")
    )
    one.lab.envoys["two-gateway"].kill()
    wait_until_stable("the mode remote needs the other gateway", lambda: one.call(DIRECT), CLOSED)
