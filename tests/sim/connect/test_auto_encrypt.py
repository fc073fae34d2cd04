"""`auto_encrypt` between a server and a client of ours, with ACLs and everything verified."""

import asyncio
import json
import sys
import time

import pytest
from cryptography import x509

from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.server.calls.anonymous import AgentCertificates
from pyconsul_agent.sim.certificates import TLS_FILES, TLS_SETTINGS, enable_tls
from pyconsul_agent.structs.connect_ca import CASignRequest
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire.netrpc import FirstByte
from tests.sim.connect_ca_support import CONFIGURE, LEAF, active, builtin
from tests.sim.source_address_support import record_sources
from tests.support.acl_cluster import API, ROOT, rule, simulate


async def started(site, node_name="client", name="client", cloud=None):
    """A server, and a client whose token may write `node_name`."""
    server = await site.server()
    acl = {"enabled": True, "tokens": {"agent": await server.token(rule("node", node_name, "write"))}}
    client = site.cluster.add(name, "10.0.0.12", retry_join=[server.node.ip], acl=acl, auto_encrypt={"tls": True})
    if cloud:
        client.flags["retry_join"], client.host.commands[sys.executable] = ["provider=aws tag_key=role"], cloud
    await server.node.stop()
    enable_tls(site.cluster)
    client.flags = {key: value for key, value in client.flags.items() if key not in TLS_SETTINGS}
    client.flags["ca_file"] = TLS_FILES["ca_file"]
    server.node.flags["auto_encrypt"] = {"allow_tls": True}
    for node in (server.node, client):
        # OpenSSL judges certificates by the real clock.
        node.host.wall_offset_s += time.time() - 3600 - site.env.clock.wall_ns() / 1e9
        node.start()
    await asyncio.sleep(20)
    return server, API(site.env.net, client)


@pytest.mark.heavy
def test_client_is_accepted_after_root_rotation():
    async def scenario(site):
        server, client = await started(site)
        assert await client.ok("PUT /v1/kv/x", "1")
        await server.ok(CONFIGURE, {**builtin(PrivateKeyBits=384), "ForceWithoutCrossSigning": True})
        await asyncio.sleep(45)
        tls = client.node.agent._tls
        x509.load_der_x509_certificate(tls.now.rpc_certificate).verify_directly_issued_by(await active(server))
        reader, writer = await ServerDialer(site.env.net, tls=tls, datacenter="dc1").open(
            FirstByte.RAFT, server.node.ip, 8300
        )
        assert await reader.read() == b""
        writer.close()
        assert any("refusing a raft connection with a certificate from the Connect CA" in line for line in site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_client_renews_certificate_after_server_address_changes():
    async def scenario(site):
        server, client = await started(site)
        await server.node.stop()
        site.cluster.readdress({server.node.name: "10.0.0.77"})
        server.node.start()
        await asyncio.sleep(20)
        await client.ok("PUT /v1/agent/join/10.0.0.77")
        await server.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        await asyncio.sleep(90)
        certificate = x509.load_der_x509_certificate(client.node.agent._tls.now.rpc_certificate)
        certificate.verify_directly_issued_by(await active(server))

    simulate(scenario)


def test_expiry_warning_appears_only_when_renewal_is_overdue():
    async def scenario(site):
        _, client = await started(site)
        for hours, is_warned in ((0, False), (70, True)):
            client.node.host.wall_offset_s += hours * 3600
            client.node.agent._certificates.log_findings()
            assert any("expires soon" in line and ".agnt." in line for line in site.log) == is_warned

    simulate(scenario)


@pytest.mark.gate
def test_client_renews_quickly_when_restore_removes_root():
    async def scenario(site):
        server, client = await started(site)
        archive = (await server.ask("GET /v1/snapshot")).body
        await server.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        await asyncio.sleep(45)
        await server.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(3)
        certificate = x509.load_der_x509_certificate(client.node.agent._tls.now.rpc_certificate)
        certificate.verify_directly_issued_by(await active(server))

    simulate(scenario)


@pytest.mark.heavy
def test_client_with_unknown_root_gets_new_certificate():
    async def scenario(site):
        server, client = await started(site)
        archive = (await server.ask("GET /v1/snapshot")).body
        await server.ok(CONFIGURE, {**builtin(PrivateKeyBits=384), "ForceWithoutCrossSigning": True})
        await asyncio.sleep(45)
        site.cluster.isolate(client.node)
        await server.ok("PUT /v1/snapshot", archive)
        await server.node.stop()
        server.node.start()
        site.cluster.heal()
        await asyncio.sleep(150)
        assert any("unknown authority" in line for line in site.log)
        assert await client.ok("PUT /v1/kv/x", "1")

    simulate(scenario)


def test_certificate_for_other_identity_is_denied():
    async def scenario(site):
        server, client = await started(site, "other")
        assert any("AutoEncrypt.Sign RPC failed" in line and "Permission denied" in line for line in site.log)
        assert not client.node.running
        client.node.kill()
        certificates = AgentCertificates(server.node.server.call, server.node.agent._tls, "dc1")
        csr = issuing.signing_request(issuing.make_key(), (await server.ok(LEAF))["ServiceURI"])
        for datacenter, reason in (("dc1", "must be an agent ID"), ("dc2", "mismatched datacenter")):
            with pytest.raises(RPCError, match=reason):
                await certificates.sign(CASignRequest(datacenter=datacenter, token=ROOT, csr=csr))

    simulate(scenario)


def test_node_name_needing_uri_escapes_gets_certificate():
    async def scenario(site):
        name = "build host #7 (100%)?"
        _, client = await started(site, name, name)
        assert await client.ok("PUT /v1/kv/x", "1")

    simulate(scenario)


def test_client_without_server_addresses_fails_to_start():
    async def scenario(site):
        client = site.cluster.add("client", "10.0.0.12", auto_encrypt={"tls": True})
        enable_tls(site.cluster)
        client.start()
        await asyncio.sleep(1)
        assert client.exit_codes == [1]
        assert any("auto_encrypt.tls needs retry_join" in line for line in site.log)

    simulate(scenario)


def test_first_certificate_uses_cloud_auto_join():
    async def scenario(site):
        failures = [(1, b"RequestLimitExceeded")]

        async def cloud(*_):
            return failures.pop() if failures else (0, json.dumps([site.cluster.servers[0].ip]).encode())

        _, client = await started(site, cloud=cloud)
        assert await client.ok("PUT /v1/kv/x", "1")

    simulate(scenario)


@pytest.mark.gate
def test_certificate_is_requested_from_the_bind_address(monkeypatch):
    sources = record_sources(monkeypatch)

    async def scenario(site):
        server, client = await started(site)
        assert client.node.started
        assert sources[8300] - {server.node.ip} == {client.node.ip}

    simulate(scenario)


def test_dead_join_addresses_do_not_delay_a_restart():
    async def scenario(site):
        server, client = await started(site)
        await client.node.stop()
        client.node.flags["retry_join"] = ["10.0.0.98", "10.0.0.99", server.node.ip]
        started_at = site.env.clock.monotonic()
        client.node.start()
        await site.cluster.until("the client runs", lambda: client.node.running, 30)
        assert await client.ok("PUT /v1/kv/x", "1")
        assert site.env.clock.monotonic() - started_at < 2

    simulate(scenario)
