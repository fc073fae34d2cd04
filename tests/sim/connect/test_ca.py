"""Connect's built-in CA on whole agents, in virtual time."""

import asyncio
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.ca import csr as requests
from pyconsul_agent.structs.connect_ca import RATE_LIMITED, CASignRequest
from pyconsul_agent.structs.methods import CONNECT_CA_SIGN, INTERNAL_INTENTION_UPSTREAMS
from pyconsul_agent.structs.requests import ServiceSpecificRequest
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.contexts import AgentTLS
from tests.sim.connect_ca_support import CONFIGURE, LEAF, ON, ROOTS, WEB, active, builtin, chain
from tests.support.acl_cluster import ROOT, denial, rule, simulate

HOURLY = {**ON, "ca_config": {"leaf_cert_ttl": "1h"}}
QUIET = {name: {"gossip_interval": "30s", "probe_interval": "60s"} for name in ("gossip_lan", "gossip_wan")}


def read_request(text):
    return requests.parse_leaf_csr(text, AgentTLS().server_name)


async def sign(api, uri, token=ROOT):
    csr = issuing.signing_request(issuing.make_key(), uri)
    return await api.node.server.call(CONNECT_CA_SIGN, CASignRequest(datacenter="dc1", token=token, csr=csr))


async def successor(api, leaf):
    for _ in range(80):
        if (current := await api.ok(f"{LEAF}?index={leaf['ModifyIndex']}&wait=50s")) != leaf:
            return current
    raise AssertionError("never renewed")


def test_client_caches_leaf_per_token_while_authorized():
    async def scenario(site):
        server = await site.server(connect=ON)
        client = await site.client(server)
        token = await server.token(rule("service", "web", "write"))
        first, second = await asyncio.gather(*(client.ok(LEAF, token=token) for _ in range(2)))
        assert first == second != await client.ok(LEAF)
        chain(first)[0].verify_directly_issued_by(await active(client))
        assert issuing.load_key(first["PrivateKeyPEM"]).public_key() == chain(first)[0].public_key()
        await server.change(token, rule("service", "web", "read"))
        await asyncio.sleep(40)
        assert denial(await client.said(LEAF, token=token)) == (403, "Permission denied")
        assert "PRIVATE" not in (await client.said(ROOTS))[1] + "".join(site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_leaf_is_renewed_near_expiry():
    async def scenario(site):
        api = await site.server(connect=HOURLY, **QUIET)
        old = await api.ok(LEAF)
        new = await successor(api, old)
        age = chain(new)[0].not_valid_before_utc - chain(old)[0].not_valid_before_utc
        assert 0.6 * 3600 - 61 <= age.total_seconds() <= 0.9 * 3600

    simulate(scenario)


def test_leaf_is_served_during_outage_until_expiry():
    async def scenario(site):
        server = await site.server(connect=HOURLY)
        client = await site.client(server)
        leaf = await client.ok(LEAF)
        server.node.kill()
        client.node.host.wall_offset_s += 3300
        assert await client.ok(LEAF) == leaf
        client.node.host.wall_offset_s += 300
        assert (await client.said(LEAF))[0] == 500

    simulate(scenario)


def is_valid_now(site, leaf):
    now = datetime.fromtimestamp(site.env.clock.wall_ns() / 1e9, UTC)
    return chain(leaf)[0].not_valid_before_utc <= now < chain(leaf)[0].not_valid_after_utc


@pytest.mark.parametrize("is_client_ahead_too", [False, True])
def test_future_dated_leaf_is_replaced_after_clock_correction(is_client_ahead_too):
    async def scenario(site):
        server = await site.server(connect=ON)
        client = await site.client(server)
        skewed_agents = [server, client] if is_client_ahead_too else [server]
        for agent in skewed_agents:
            agent.node.host.wall_offset_s += 7200
        leaf = await client.ok(LEAF)
        assert await client.ok(f"{LEAF}?index={leaf['ModifyIndex']}&wait=40s") == leaf
        for agent in skewed_agents:
            agent.node.host.wall_offset_s -= 7200
        assert not is_valid_now(site, leaf)
        assert is_valid_now(site, await client.ok(f"{LEAF}?index={leaf['ModifyIndex']}&wait=35s"))

    simulate(scenario)


def test_future_dated_leaf_is_not_served_until_current_leaf_expires():
    async def scenario(site):
        server = await site.server(connect=ON)
        client = await site.client(server)
        leaf = await client.ok(LEAF)
        client.node.host.wall_offset_s += 66 * 3600
        server.node.host.wall_offset_s += 68 * 3600
        assert await client.ok(LEAF) == leaf
        server.node.host.wall_offset_s += 4 * 3600
        await asyncio.sleep(31)
        assert await client.ok(LEAF) != leaf

    simulate(scenario)


def test_leaf_fetched_with_fast_clock_is_renewed_in_time():
    async def scenario(site):
        server = await site.server(connect=HOURLY)
        client = await site.client(server)
        client.node.host.wall_offset_s += 86400
        leaf = await client.ok(LEAF)
        client.node.host.wall_offset_s -= 86400
        assert await client.ok(LEAF) == leaf
        for agent in (server, client):
            agent.node.host.wall_offset_s += 3300
        assert await client.ok(LEAF) != leaf

    simulate(scenario)


@pytest.mark.parametrize(("kind", "bits"), [("ec", 384), ("rsa", 2048)])
def test_key_type_change_rotates_root_with_cross_signing(kind, bits):
    async def scenario(site):
        api = await site.server(connect=ON)
        old, leaf = await active(api), await api.ok(LEAF)
        watch = asyncio.create_task(api.ok(f"{LEAF}?index={leaf['ModifyIndex']}&wait=35s"))
        await asyncio.sleep(1)
        await api.ok(CONFIGURE, builtin(PrivateKeyType=kind, PrivateKeyBits=bits))
        new, renewed_leaf = await active(api), await watch
        certificate, cross = chain(renewed_leaf)
        for child, parent in ((certificate, new), (certificate, cross), (cross, old)):
            child.verify_directly_issued_by(parent)
        assert (new.public_key().key_size, renewed_leaf["ServiceURI"]) == (bits, leaf["ServiceURI"])
        (row,) = api.node.server.machine.store.tables.ca_provider.scan()
        assert row.id.startswith("07:80:c8:de:"), "where recorded servers keep a generated key"
        assert issuing.load_key(row.private_key).public_key() == new.public_key()

    simulate(scenario)


def test_leaf_renewal_wakes_other_watchers():
    async def scenario(site):
        api = await site.server(connect=ON)
        lines = {f"{LEAF}{n}": (await api.ok(f"{LEAF}{n}"))["ModifyIndex"] for n in range(4)}
        watches = asyncio.gather(*(api.ok(f"{line}?index={index}") for line, index in lines.items()))
        await api.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        await asyncio.sleep(0.1)
        renewed_leaves = [await api.ok(line) for line in lines]
        assert await asyncio.wait_for(watches, 0.1) == renewed_leaves

    simulate(scenario)


def test_forced_rotation_accepts_snake_case():
    async def scenario(site):
        api = await site.server(connect=ON)
        await api.ok(CONFIGURE, builtin(PrivateKeyBits=384) | {"force_without_cross_signing": True})
        assert [bool(root["IntermediateCerts"]) for root in (await api.ok(ROOTS))["Roots"]] == [False, False]

    simulate(scenario)


def test_restore_refreshes_roots_and_leaves_quickly():
    async def scenario(site):
        server = await site.server(connect=ON)
        client = await site.client(server)
        saved_root, archive = await active(server), (await server.ask("GET /v1/snapshot")).body
        await server.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        lines = [f"{LEAF}{n}?index={(await client.ok(f'{LEAF}{n}'))['ModifyIndex']}" for n in range(4)]
        lines.append(f"GET /v1/agent/connect/ca/roots?index={server.node.raft.applied_index}")
        watches = asyncio.gather(*map(client.ok, lines))
        await asyncio.sleep(1)
        await server.ok("PUT /v1/snapshot", archive)
        *leaves, roots = await asyncio.wait_for(watches, 3)
        assert [issuing.load_certificate(root["RootCert"]) for root in roots["Roots"]] == [saved_root]
        for leaf in leaves:
            chain(leaf)[0].verify_directly_issued_by(saved_root)

    simulate(scenario)


@pytest.mark.heavy
def test_old_root_is_pruned_after_two_leaf_ttls():
    async def scenario(site):
        api = await site.server(connect=ON, **QUIET)
        await api.ok(CONFIGURE, builtin(PrivateKeyBits=384, LeafCertTTL="1h"))
        for count in (2, 1):
            await asyncio.sleep(3600)
            assert len((await api.ok(ROOTS))["Roots"]) == count
            api.node.host.wall_offset_s += 60

    simulate(scenario)


@pytest.mark.heavy
def test_root_expiry_is_logged_daily_for_last_four_weeks():
    async def scenario(site):
        api = await site.server(connect={**ON, "ca_config": {"root_cert_ttl": "720h"}}, **QUIET)
        for days in (1, 1, 28):
            api.node.host.wall_offset_s += days * 86400
            await asyncio.sleep(130)
        soon, expired = (line for line in site.log if "The Connect CA root" in line)
        assert ("days=27" in soon, "has expired" in expired) == (True, True)
        await api.ok(CONFIGURE, builtin() | {"ForceWithoutCrossSigning": True})
        await api.ok(LEAF)

    simulate(scenario)


@pytest.mark.gate
def test_rejected_config_changes_nothing():
    async def scenario(site):
        api = await site.server(connect=ON)
        before, leaf = await api.ok(ROOTS), await api.ok(LEAF)
        key = leaf["PrivateKeyPEM"]
        for body, reason in (
            (builtin(PrivateKey=key, RootCert=before["Roots"][0]["RootCert"]), "key does not match the root"),
            (builtin(PrivateKey=key, RootCert=leaf["CertPEM"]), "not a CA certificate"),
            (builtin(PrivateKey=key[:80]), "malformed"),
            (builtin(PrivateKeyBits=7), "key length"),
            (builtin(LeafCertTTL=[1, 2]), "LeafCertTTL"),
            (builtin(PrivateKeyFile="key.pem"), "send the file's content as PrivateKey"),
            ({"Provider": "vault"}, "must provide a Vault Address"),
            ({"Provider": "aws-pca"}, '"aws-pca" is not supported'),
        ):
            status, text = await api.said(CONFIGURE, body)
            assert (status, reason in text) == (500, True), text
        assert await api.ok(ROOTS) == before
        await api.ok(f"{LEAF}2")

    simulate(scenario)


def custom_root_config(*extensions, curve=ec.SECP256R1):
    key, name = ec.generate_private_key(curve()), issuing.common_name("own")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1)
    builder = builder.not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
    builder = builder.not_valid_after(datetime(2200, 1, 1, tzinfo=UTC))
    for extension in (x509.BasicConstraints(ca=True, path_length=None), *extensions):
        builder = builder.add_extension(extension, critical=True)
    root = issuing.certificate_pem(builder.sign(key, hashes.SHA256()))
    return builtin(PrivateKey=issuing.key_pem(key), RootCert=root)


def test_root_with_unverifiable_leaves_is_rejected():
    async def scenario(site):
        api = await site.server(connect=ON)
        before = await api.ok(ROOTS)
        names, dns, uri = x509.NameConstraints, x509.DNSName, x509.UniformResourceIdentifier
        for body, reason in (
            (custom_root_config(curve=ec.SECP256K1), "is secp256k1"),
            (custom_root_config(x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH])), "serverAuth and clientAuth"),
            (custom_root_config(names([dns("example.com"), dns("sul")], None)), "forbid the DNS name"),
            (custom_root_config(names(None, [dns("consul")])), "forbid the DNS name"),
            (custom_root_config(names([uri("consul")], None)), f"forbid the URI host {before['TrustDomain']}"),
            (custom_root_config(names([x509.DirectoryName(issuing.common_name("own"))], None)), "forbid the subject"),
        ):
            status, text = await api.said(CONFIGURE, body)
            assert (status, reason in text) == (500, True), text
        assert await api.ok(ROOTS) == before
        for extension in (
            x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH, x509.OID_CLIENT_AUTH]),
            names([dns("localhost"), dns("Consul"), uri(".consul")], [dns("example.com")]),
            names([uri(before["TrustDomain"])], None),
        ):
            await api.ok(CONFIGURE, custom_root_config(extension))

    simulate(scenario)


def test_new_leader_keeps_stored_ca_config():
    async def scenario(site):
        api = await site.server(connect=ON)
        before, first = await api.ok(ROOTS), await api.ok(LEAF)
        await api.node.stop()
        api.node.flags["connect"] = {**ON, "ca_config": {"private_key_bits": 384}}
        api.node.start()
        await asyncio.sleep(15)
        assert await api.ok(ROOTS) == before
        (leaf,) = chain(await api.ok(LEAF))
        leaf.verify_directly_issued_by(await active(api))
        assert leaf.serial_number > chain(first)[0].serial_number

    simulate(scenario)


@pytest.mark.parametrize("broken", [{"ca_provider": "vault"}, {"ca_config": {"private_key": "x"}}])
def test_leader_with_failed_ca_can_be_reconfigured(broken):
    async def scenario(site):
        api = await site.server(connect={**ON, **broken})
        await api.ok("GET /v1/catalog/nodes?consistent")
        assert any("Failed to initialize Connect CA" in line for line in site.log)
        index = api.node.raft.applied_index
        for _ in range(20):
            assert (await api.said(ROOTS, token=""))[0] == 500
        assert api.node.raft.applied_index < index + 20, "reads must not fill the log"
        await api.ok(CONFIGURE, builtin())
        await api.ok(LEAF)

    simulate(scenario)


def test_servers_sign_only_authorized_local_identities():
    async def scenario(site):
        api = await site.server(connect=ON)
        token = await api.token(rule("service", "web", "write") + rule("node", "n1", "write"))
        base = f"spiffe://{(await api.ok(ROOTS))['TrustDomain']}"
        for uri, reason in (
            (f"{base}/ns/default/dc/dc1/svc/n1", "Permission denied"),
            (f"{base}/agent/client/dc/dc1/id/web", "Permission denied"),
            (f"{base}/ns/default/dc/dc2/svc/web", "different datacenter"),
            (f"{base}/agent/client/dc/dc2/id/n1", "different datacenter"),
            (f"{base}/ns/default/dc/dc1/svc/web%2Fdb", "expected format"),
            (WEB, "different trust domain"),
            (base, "must be a service or agent ID"),
        ):
            with pytest.raises(RPCError, match=reason):
                await sign(api, uri, token)
        path = "/agent/client/dc/dc1/id/n1"
        assert (await sign(api, f"spiffe://unknown{path}", token)).agent_uri == base + path

    simulate(scenario)


def test_signing_is_rate_limited_and_agents_retry():
    async def scenario(site):
        api = await site.server(connect={**ON, "ca_config": {"csr_max_per_second": 1}})
        uri = (await api.ok(LEAF))["ServiceURI"]
        with pytest.raises(RPCError, match=RATE_LIMITED):
            await sign(api, uri)
        assert (await api.ok(f"{LEAF}2"))["Service"] == "web2"

    simulate(scenario)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (x509.UniformResourceIdentifier(WEB + "2"), "number of URIs: 2"),
        (x509.DNSName(WEB + "2"), "invalid name"),
        (x509.RFC822Name("a@example.com"), "may only contain"),
        (x509.DNSName("Server.dc1.consul"), "reserved for servers"),
        (x509.DNSName("server.dc2.consul."), "reserved for servers"),
        (x509.DNSName("*.dc2.consul"), "reserved for servers"),
        (x509.DNSName("web,server.dc1.consul"), "invalid name"),
    ],
)
def test_csr_with_two_identities_is_rejected(name, reason):
    with pytest.raises(ValueError, match=reason):
        read_request(issuing.signing_request(issuing.make_key(), WEB, [name]))


def test_csr_requires_identity_and_valid_signature():
    builder = x509.CertificateSigningRequestBuilder().subject_name(issuing.common_name("original"))
    csr = builder.sign(issuing.make_key(), hashes.SHA256())
    with pytest.raises(ValueError, match="number of URIs: 0"):
        read_request(csr.public_bytes(Encoding.PEM).decode())
    tampered_csr = x509.load_der_x509_csr(csr.public_bytes(Encoding.DER).replace(b"original", b"modified"))
    with pytest.raises(ValueError, match="invalid signature"):
        read_request(tampered_csr.public_bytes(Encoding.PEM).decode())


def test_topology_honors_redirects_intentions_and_acls():
    async def scenario(site):
        api = await site.server(connect=ON)
        proxies = {
            "web": {"Upstreams": [{"DestinationName": "store", "LocalBindPort": 9000}]},
            "job": {"Mode": "transparent"},
            "db": {},
        }
        for name, proxy in proxies.items():
            service = {"Name": name, "Port": 80, "Connect": {"SidecarService": {"Proxy": proxy}}}
            await api.ok("PUT /v1/agent/service/register", service)
        await api.ok("PUT /v1/config", {"Kind": "service-resolver", "Name": "store", "Redirect": {"Service": "db"}})
        await api.ok("PUT /v1/connect/intentions/exact?source=job&destination=db", {"Action": "allow"})

        async def side(name, which, token=ROOT):
            topology = await api.ok(f"GET /v1/internal/ui/service-topology/{name}?kind=", token=token)
            assert topology["FilteredByACLs"] == (token != ROOT)
            return {row["Name"]: (row["Source"], row["Intention"]["Allowed"]) for row in topology[which]}

        from_registration, from_intention = ("proxy-registration", False), ("specific-intention", True)
        assert await side("web", "Upstreams") == {"db": from_registration}
        assert await side("job", "Upstreams") == {"db": from_intention}
        assert await side("db", "Downstreams") == {"web": from_registration, "job": from_intention}
        assert await side("db", "Downstreams", await api.token(rule("service", "db", "read"))) == {}

    simulate(scenario)


def test_upstreams_are_filtered_by_intentions_and_acls():
    async def scenario(site):
        async def upstreams(token=ROOT):
            request = ServiceSpecificRequest(datacenter="dc1", service_name="web", token=token)
            return [
                service.name for service in (await api.node.server.call(INTERNAL_INTENTION_UPSTREAMS, request)).services
            ]

        api = await site.server(connect=ON)
        for name in ("web", "db", "api", "admin"):
            await api.ok("PUT /v1/agent/service/register", {"Name": name, "Connect": {"SidecarService": {}}})
        assert await upstreams() == []
        for name, action in (("*", "allow"), ("admin", "deny")):
            await api.ok(f"PUT /v1/connect/intentions/exact?source=web&destination={name}", {"Action": action})
        assert await upstreams() == ["api", "db"]
        reader = await api.token(rule("service", "web", "read") + rule("service", "db", "read"))
        assert await upstreams(reader) == ["db"]

    simulate(scenario)
