"""Names in certificates count as in Go's crypto/x509, in every context that the agent and its clients call with."""

import contextlib
import socket
import ssl
import threading

import pytest
from cryptography import x509

from pyconsul_agent.api.connection import from_environment
from pyconsul_agent.env.net_errors import tls_reason
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.tls.client import client_context, system_trust_context
from pyconsul_agent.tls.contexts import IssuedCertificate, TLSMaterial, TLSSettings, load_contexts
from pyconsul_agent.tls.pem import certificates, load_key_pair
from tests.support.certificates import SERVER, Authority, p256_key
from tests.unit.env.tls_support import certificate, connect, private

CA, MESH = Authority(), Authority("Connect")
TRUSTED_ROOTS = certificates(CA.pem)


def make_server_context(chain, key):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_key_pair(context, certificates(chain), key)
    return context


@pytest.mark.parametrize(
    ("name", "host", "is_good"),
    [
        ("web.test", "web.test", True),
        ("Web.Test", "wEB.test.", True),
        ("web.test.", "web.test", False),
        ("web.test.", "web.test.", True),
        ("*.apps.test", "my_app.apps.test", True),
        ("*.my_apps.test", "web.my_apps.test", True),
        ("*.test", "web.test", True),
        ("*.apps.test", "apps.test", False),
        ("*.apps.test", "a.b.apps.test", False),
        ("*.apps.test", "-a.apps.test", False),
        ("w*.apps.test", "web.apps.test", False),
        ("web.*.test", "web.apps.test", False),
        ("*.0.0.1", "10.0.0.1", False),
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("fd00::1", "[FD00:0::1]", True),
        ("xn--bcher-kva.test", "bücher.test", True),
    ],
)
def test_name_matching_follows_go(name, host, is_good):
    with contextlib.nullcontext() if is_good else pytest.raises(ssl.SSLCertVerificationError, match="not valid for"):
        connect(client_context(TRUSTED_ROOTS), make_server_context(*CA.sign(name)), host)


@pytest.mark.parametrize("maker", ["rpc", "checks", "commands", "python client"])
def test_common_name_without_san_is_rejected(maker, tmp_path, monkeypatch):
    key = p256_key()
    pem = certificate(SERVER, key, SERVER, key, x509.BasicConstraints(ca=True, path_length=None)).decode()
    (tmp_path / "ca.pem").write_text(pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    system_trust_context.cache_clear()
    client = {
        "rpc": lambda: TLSMaterial(TLSSettings(), certificates(pem)).client(check_hostname=True),
        "checks": lambda: system_trust_context("h2"),
        "commands": client_context,
        "python client": lambda: from_environment({}, "https://consul.test").tls,
    }[maker]()
    system_trust_context.cache_clear()
    with pytest.raises(ssl.SSLCertVerificationError) as exc_info:
        connect(client, make_server_context(pem, private(key).decode()), SERVER)
    assert tls_reason(exc_info.value) == "x509: certificate relies on legacy Common Name field, use SANs instead"


def test_sni_omits_trailing_dot():
    server, sni_names = make_server_context(*CA.sign("web.test")), []
    server.sni_callback = lambda _, name, __: sni_names.append(name)
    connect(client_context(TRUSTED_ROOTS), server, "web.test.")
    assert set(sni_names) == {"web.test"}


@pytest.mark.parametrize("host", [None, ".test", "a..test", "a\0.test"])
def test_invalid_name_is_rejected_before_handshake(host):
    with pytest.raises(ssl.SSLError) as exc_info:
        connect(client_context(TRUSTED_ROOTS), make_server_context(*CA.sign("web.test")), host)
    assert tls_reason(exc_info.value) == "tls: invalid server name"


@pytest.mark.parametrize("at_once", [True, False])
def test_implicit_handshake_verifies_name_before_sending(at_once):
    client_socket, server_socket = socket.socketpair()
    received = []

    def serve():
        with (
            contextlib.suppress(OSError),
            make_server_context(*CA.sign("other.test")).wrap_socket(server_socket, True) as tls_socket,
        ):
            received.append(tls_socket.recv(100))

    thread = threading.Thread(target=serve)
    thread.start()
    client = client_context(TRUSTED_ROOTS)
    with (
        pytest.raises(ssl.SSLCertVerificationError),
        client.wrap_socket(client_socket, do_handshake_on_connect=at_once, server_hostname="web.test") as tls_socket,
    ):
        tls_socket.sendall(b"token")
    thread.join()
    assert not any(received)


@pytest.fixture
def auto_encrypted(tmp_path):
    """The contexts of a client agent whose certificate is of Connect's CA."""
    (tmp_path / "ca.pem").write_text(CA.pem)
    chain, key = MESH.sign("localhost")
    issued = IssuedCertificate(certificates(chain), key, TRUSTED_ROOTS, True, certificates(MESH.pem))
    settings = TLSSettings(
        ca_file=str(tmp_path / "ca.pem"), verify_incoming=True, verify_outgoing=True, use_auto_cert=True
    )
    return load_contexts(RealFiles(), settings, settings, issued_certificate=issued, is_issued=True, grpc=settings)


@pytest.mark.parametrize("port", ["https", "grpc"])
def test_auto_encrypt_client_rejects_service_leaf_as_client(auto_encrypted, port):
    def call(authority):
        client = client_context(certificates(MESH.pem))
        chain, key = authority.sign("web")
        load_key_pair(client, certificates(chain), key)
        connect(client, getattr(auto_encrypted, port), "localhost")

    call(CA)
    with pytest.raises(ssl.SSLCertVerificationError):
        call(MESH)


def test_auto_encrypt_client_rejects_leaf_with_server_name(auto_encrypted):
    connect(auto_encrypted.rpc_calls, make_server_context(*CA.sign(SERVER)), SERVER)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(auto_encrypted.rpc_calls, make_server_context(*MESH.sign(SERVER)), SERVER)
