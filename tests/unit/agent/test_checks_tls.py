"""Checks over TLS: whom they trust, which name they expect, and when they show the agent's certificate."""

import ssl

import pytest

from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.env.real import real_env
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.tls.client import system_trust_context
from pyconsul_agent.tls.contexts import AgentTLS, TLSMaterial, TLSSettings, load_contexts
from tests.support.addresses import worker_ip
from tests.support.certificates import Authority
from tests.support.checks import outcome
from tests.support.loops import run_async, until_clean
from tests.support.memory_files import MemoryFiles
from tests.support.platforms import needs_loopback_addresses
from tests.unit.agent.checks_http2_support import OK, grpc_server, message

CA, PUBLIC = Authority("ours"), Authority("public")
pytestmark = needs_loopback_addresses

HOST = worker_ip("127.0.25.1")
AGENT, AGENT_KEY = CA.sign("client.dc1.consul")
FILES = MemoryFiles({"ca": CA.pem, "agent": AGENT, "agent-key": AGENT_KEY})
SETTINGS = TLSSettings(ca_file="ca", cert_file="agent", key_file="agent-key")


@pytest.fixture(autouse=True)
def public_authority(tmp_path, monkeypatch):
    """What the system trusts."""
    path = tmp_path / "system.pem"
    path.write_text(PUBLIC.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    system_trust_context.cache_clear()
    yield
    system_trust_context.cache_clear()


async def http(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    await writer.drain()
    await reader.read()
    writer.close()


async def silent(reader, writer):
    assert await reader.read() == b""
    writer.close()


KINDS = {
    "http": (http, lambda port: {"http": f"https://{HOST}:{port}/"}, "http/1.1"),
    "tcp": (silent, lambda port: {"tcp": f"{HOST}:{port}", "tcp_use_tls": True}, ""),
    "grpc": (
        grpc_server({"": (message(1), OK)}, "https"),
        lambda port: {"grpc": f"{HOST}:{port}", "grpc_use_tls": True},
        "h2",
    ),
    "h2ping": (grpc_server({}), lambda port: {"h2ping": f"{HOST}:{port}"}, "h2"),
}


def run_tls_check(kind, authority, names, *, as_agent="", asks=False, **fields):
    """(status, output) of a check against a server with a certificate; `asks` for one of ours."""
    handler, target, protocol = KINDS[kind]
    certificate, key = authority.sign(*names)
    material = TLSMaterial(
        TLSSettings(), [ssl.PEM_cert_to_DER_cert(CA.pem)], [ssl.PEM_cert_to_DER_cert(certificate)], key
    )
    context = material.server(verify=asks, alpn=(protocol,) if protocol else ())

    async def main():
        env = real_env()
        agent = AgentTLS(load_contexts(FILES, SETTINGS, TLSSettings(), as_agent))

        class Secured:
            async def listen(self, factory, host, port):
                return await env.net.listen(factory, host, port, tls=context)

        listener = await serve_streams(Secured(), handler, HOST, 0)
        check = CheckType(timeout=duration(60), **target(listener.local[1]), **fields)
        try:
            result = await outcome(env, check, tls=agent)
            await until_clean()
            return result.status, result.output
        finally:
            await listener.close()
            await env.blocking.close()

    return run_async(main())


@pytest.mark.parametrize("kind", KINDS)
def test_check_verifies_host_with_system_cas(kind):
    assert run_tls_check(kind, PUBLIC, [HOST])[0] == "passing"
    for authority, name in ((CA, HOST), (PUBLIC, "other.example")):
        status, output = run_tls_check(kind, authority, [name])
        assert status == "critical"
        assert "certificate" in output.lower()


@pytest.mark.parametrize("kind", KINDS)
def test_check_supports_server_name_and_skip_verify(kind):
    assert run_tls_check(kind, PUBLIC, ["web.example"], tls_server_name="web.example")[0] == "passing"
    assert run_tls_check(kind, CA, ["other.example"], tls_skip_verify=True)[0] == "passing"


@pytest.mark.parametrize("kind", KINDS)
def test_agent_tls_supplies_cas_and_server_name(kind):
    """The name is that of `server_name` or of the node, not the host of the URL, as in Consul."""
    assert run_tls_check(kind, CA, ["node1"], as_agent="node1", asks=True)[0] == "passing"
    assert run_tls_check(kind, CA, ["web"], as_agent="node1", asks=True, tls_server_name="web")[0] == "passing"
    assert run_tls_check(kind, CA, ["x"], as_agent="node1", asks=True, tls_skip_verify=True)[0] == "passing"
    assert run_tls_check(kind, CA, [HOST], as_agent="node1")[0] == "critical"
    assert run_tls_check(kind, PUBLIC, ["node1"], as_agent="node1")[0] == "critical"


def test_agent_certificate_is_not_sent_by_default():
    assert run_tls_check("http", PUBLIC, [HOST], asks=True)[0] == "critical"
