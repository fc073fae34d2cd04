"""The certificates that pyconsul issues pass the strict X.509 checks that Python applies by default."""

import asyncio
import ssl
import time

import pytest

from pyconsul_agent.cli import certificates as tls_command
from pyconsul_agent.ops.cluster.enrollment.machine import certificates as enrollment
from pyconsul_agent.structs.enrollment import Trust
from pyconsul_agent.tls import issuing
from tests.sim.connect_ca_support import CONFIGURE, LEAF, ON, active, builtin
from tests.support.acl_cluster import ROOT, simulate
from tests.support.certificates import Authority

NO_CHECK_TIME = 0x200000
"""OpenSSL's flag to ignore validity periods, which are in virtual time here."""


@pytest.fixture
def verify(tmp_path):
    """Complete a handshake in which one side strictly verifies the other's chain. Raises ssl.SSLError."""

    def verify(chain, key, root, *, as_client=False):
        (tmp_path / "identity.pem").write_text(chain + key)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        client.verify_mode = ssl.CERT_NONE
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        for context in (client, server):
            context.load_cert_chain(tmp_path / "identity.pem")
        verifier = server if as_client else client
        verifier.verify_mode = ssl.CERT_REQUIRED
        verifier.verify_flags |= ssl.VERIFY_X509_STRICT | NO_CHECK_TIME
        verifier.load_verify_locations(cadata=root)

        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client_end = client.wrap_bio(to_client, to_server)
        server_end = server.wrap_bio(to_server, to_client, server_side=True)
        for end in (client_end, server_end):
            with pytest.raises(ssl.SSLWantReadError):
                end.do_handshake()
        client_end.do_handshake()
        server_end.do_handshake()

    return verify


def test_certificate_without_key_identifiers_fails_strict_checks(verify):
    authority = Authority()
    with pytest.raises(ssl.SSLCertVerificationError, match="Key Identifier"):
        verify(*authority.sign("localhost"), authority.pem)


@pytest.mark.parametrize("permitted_domains", [(), ("consul", "localhost")])
@pytest.mark.parametrize("kind", ["server", "client", "cli"])
def test_certificates_of_the_tls_command_pass(kind, permitted_domains, verify):
    root, root_key = tls_command.make_authority(days=1, domain="consul", permitted_domains=permitted_domains)
    certificate, key = tls_command.sign(kind, root, root_key, days=1, datacenter="dc1", domain="consul")
    for as_client in (False, True):
        verify(certificate.decode(), key.decode(), root.decode(), as_client=as_client)


@pytest.mark.parametrize("role", ["server", "client"])
def test_enrolled_machine_passes_under_its_ca_and_the_previous_one(role, verify):
    now = int(time.time())
    previous = enrollment.make_authority(now, now)
    current = enrollment.make_authority(now, now)
    trust = Trust(datacenter="dc1", domain="consul", begins=now, authorities=(current,))
    key = issuing.make_key()
    certificate = enrollment.sign(trust, role, key.public_key(), now + 3600)
    cross_signed = enrollment.cross_sign_successor(current, previous)
    for as_client in (False, True):
        verify(certificate, issuing.key_pem(key), current.certificate, as_client=as_client)
        verify(certificate + cross_signed, issuing.key_pem(key), previous.certificate, as_client=as_client)


@pytest.mark.gate
def test_mesh_leaves_pass_in_both_datacenters_before_and_after_a_rotation(verify):
    async def scenario(site):
        primary = await site.server(connect=ON)
        flags = {"datacenter": "dc2", "retry_join_wan": [primary.node.ip], "tokens": {"replication": ROOT}}
        secondary = await site.server("secondary", connect=ON, **flags)

        async def verify_leaves(name, root):
            for api in (primary, secondary):
                leaf = await api.ok(f"{LEAF}-{name}")
                for as_client in (False, True):
                    verify(leaf["CertPEM"], leaf["PrivateKeyPEM"], issuing.certificate_pem(root), as_client=as_client)

        old_root = await active(primary)
        await verify_leaves("before", old_root)
        await primary.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        await asyncio.sleep(5)
        await verify_leaves("after", old_root)
        await verify_leaves("after", await active(primary))

    simulate(scenario)
