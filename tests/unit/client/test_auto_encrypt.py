"""A client agent that gets its certificate from the servers, and gets it again in time."""

import asyncio
import itertools
import random
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from conformance.vectors.check_rpc_connections import World
from pyconsul_agent.client.auto_encrypt import AutoEncrypt, CertificateRequest
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.errors import ConfigError, NetError, RPCError
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.connect_ca import CARoot, CASignRequest, IndexedCARoots, IssuedCert, SignedResponse
from pyconsul_agent.tls.contexts import AgentTLS, TLSSettings, load_contexts
from pyconsul_agent.wire import msgpack
from tests.support.certificates import Authority, p256_key
from tests.support.memory_files import MemoryFiles
from tests.support.memory_net import run
from tests.unit.config.tls_support import INTERFACES
from tests.unit.runtime.rpc_tls_support import CA, FILES, VERIFYING_TLS, query_leader

CONNECT = Authority("Connect CA", make_key=p256_key)
LIFE_S = 72 * 3600


class Servers:
    """Signs, as servers with `auto_encrypt.allow_tls` do; refuses as often as told."""

    def __init__(self, clock, refusals=0):
        self.clock = clock
        self.refusals = refusals
        self.asked = []

    async def serve(self, method_name, body, peer):
        request = msgpack.decode(CASignRequest, body)
        self.asked.append((self.clock.monotonic(), method_name, request))
        if self.refusals:
            self.refusals -= 1
            raise RPCError("AutoEncrypt.AllowTLS must be enabled in order to use this endpoint")
        csr = x509.load_pem_x509_csr(request.csr.encode())
        now = datetime.now(UTC)
        names = csr.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(csr.subject)
            .issuer_name(CONNECT.name)
            .public_key(csr.public_key())
            .serial_number(1)
            .not_valid_before(now - timedelta(minutes=1))
            .not_valid_after(now + timedelta(seconds=LIFE_S))
            .add_extension(names.value, critical=True)
            .sign(CONNECT.key, csr.signature_hash_algorithm)
        )
        expires_at = GoTime(int(self.clock.wall_ns() / 1e9) + LIFE_S)
        return msgpack.encode(
            SignedResponse(
                issued_cert=IssuedCert(
                    cert_pem=certificate.public_bytes(Encoding.PEM).decode(), valid_before=expires_at
                ),
                connect_ca_roots=IndexedCARoots(roots=(CARoot(root_cert=CONNECT.pem),)),
                manual_ca_roots=(CA.pem,),
                verify_server_hostname=True,
            )
        )


class Names:
    """Knows one name."""

    async def resolve(self, host):
        if host in ("127.0.0.1", "servers.example"):
            return ["127.0.0.1"]
        raise NetError(f"lookup {host}: no such host")


def make_client(world, certificates, servers=("127.0.0.1:8301",), ca="ca"):
    """What asks, of an agent that has nothing but a CA."""
    tls = AgentTLS(load_contexts(FILES, TLSSettings(ca_file=ca, verify_outgoing=True), TLSSettings(), is_issued=True))
    request = CertificateRequest("Node-7", "dc1", ["seven.example"], ["10.0.0.7"], servers, 8300)
    dialer = ServerDialer(world.net, tls=tls, datacenter="dc1")
    return AutoEncrypt(
        request, dialer, Names(), world.clock, random.Random(1), world.log, certificates.append, lambda: "secret"
    )


def with_servers(test, refusals=0):
    """Run `test(world, servers)`."""

    async def main():
        servers = Servers(None, refusals)
        async with World(tls=VERIFYING_TLS, datacenter="dc1", anonymous_service=servers) as world:
            servers.clock = world.clock
            return await test(world, servers)

    return run(main())


def test_certificate_is_requested_and_presented():
    async def test(world, servers):
        certificates = []
        await make_client(world, certificates, ["no.example", "servers.example:9999"]).obtain()
        [issued] = certificates
        settings = TLSSettings(ca_file="ca", verify_outgoing=True)
        contexts = load_contexts(FILES, settings, TLSSettings(), issued_certificate=issued, is_issued=True)
        return servers.asked, issued, contexts, await query_leader(world, AgentTLS(contexts))

    [(_, method, request)], issued, contexts, answer = with_servers(test)
    assert (method, request.datacenter, request.token) == ("AutoEncrypt.Sign", "dc1", "secret")
    csr = x509.load_pem_x509_csr(request.csr.encode())
    names = csr.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    assert uris == ["spiffe://unknown/agent/client/dc/dc1/id/Node-7"]
    assert names.get_values_for_type(x509.DNSName) == ["localhost", "seven.example"]
    assert [str(ip) for ip in names.get_values_for_type(x509.IPAddress)] == ["127.0.0.1", "::1", "10.0.0.7"]
    assert ssl.PEM_cert_to_DER_cert(CONNECT.pem) in issued.mesh_authorities
    assert contexts.rpc_settings.verify_server_hostname, "the servers' own setting is taken over"
    assert contexts.https is not None, "HTTPS has it too where there are no files"
    assert "unknown certificate authority" in answer, "it was shown; these servers do not trust Connect's CA"


def test_certificate_request_is_retried():
    async def test(world, servers):
        certificates = []
        await make_client(world, certificates).obtain()
        return [timestamp for timestamp, _, _ in servers.asked], certificates, world.log.messages("error")

    times, certificates, errors = with_servers(test, refusals=5)
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert len(certificates) == 1
    assert pauses[0] < 0.1
    for pause, min_pause in zip(pauses[1:], (1, 2, 4, 8), strict=True):
        assert min_pause <= pause < 1.3 * min_pause
    assert errors.count("No servers successfully responded to the auto-encrypt request") == 5


def test_certificate_is_renewed_in_last_third_of_lifetime():
    async def test(world, servers):
        certificates = []
        source = make_client(world, certificates)
        await source.obtain()
        task = asyncio.ensure_future(source.run())
        await asyncio.sleep(3 * LIFE_S)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return [timestamp for timestamp, _, _ in servers.asked]

    times = with_servers(test)
    assert len(times) >= 4
    for before, after in itertools.pairwise(times):
        assert 0.6 * LIFE_S - 2 < after - before < 0.9 * LIFE_S + 2


def test_first_responder_is_not_implicitly_trusted():
    async def test(world, servers):
        certificates = []
        task = asyncio.ensure_future(make_client(world, certificates, ca="other-ca").obtain())
        await asyncio.sleep(5)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return certificates, servers.asked, [pairs.get("error") for _, _, pairs in world.log.lines]

    certificates, requests, errors = with_servers(test)
    assert (certificates, requests) == ([], [])
    assert "x509: certificate signed by unknown authority" in errors


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ('retry_join = ["x"]', "auto_encrypt.tls needs ca_file"),
        ('ca_file = "x" node_name = "a/b"', "node_name cannot contain '/' with auto_encrypt.tls"),
        ('ca_file = "x" retry_join = ["x"] server = true', "auto_encrypt.tls can only be used on a client."),
    ],
)
def test_missing_prerequisites_are_reported_at_startup(keys, text):
    sources = Sources(flags={"data_dir": "/d"}, fragments=[keys, "auto_encrypt { tls = true }"])
    with pytest.raises(ConfigError) as exc_info:
        configure(sources, files=MemoryFiles(), interfaces=INTERFACES, hostname="h")
    assert text in str(exc_info.value)
