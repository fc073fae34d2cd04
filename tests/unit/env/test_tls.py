"""Whom we trust as a TLS client: what Go accepts, whatever the Python."""

import asyncio
import contextlib
import ipaddress
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from pyconsul_agent.agent.watch_post import HTTPPoster
from pyconsul_agent.cli.flags import SetupError
from pyconsul_agent.cli.http_api import build_api
from pyconsul_agent.env import machine_cas
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.env.real import real_env
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.tls.client import client_context, system_trust_context
from pyconsul_agent.tls.contexts import CheckTLS, TLSMaterial, TLSSettings
from pyconsul_agent.watch.handler import HTTP
from tests.support.certificates import Authority, p256_key
from tests.support.checks import make_client, outcome
from tests.support.loops import run_async
from tests.unit.env.tls_support import LOCAL, certificate, connect, private


class Authorities:
    """Files: `root`, `middle` signed by it, and `server`, signed by `middle` as a short openssl command does it."""

    def __init__(self, folder):
        self.root, self.middle, self.server = (str(folder / name) for name in ("root.pem", "middle.pem", "server.pem"))
        keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(3)]
        authority = x509.BasicConstraints(ca=True, path_length=None)
        address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(LOCAL))])
        root = certificate("root", keys[0], "root", keys[0], authority)
        middle = certificate("middle", keys[1], "root", keys[0], authority)
        server = certificate("server", keys[2], "middle", keys[1], address)
        for path, pem in ((self.root, root), (self.middle, middle), (self.server, private(keys[2]) + server + middle)):
            with open(path, "wb") as file:
                file.write(pem)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return Authorities(tmp_path_factory.mktemp("tls"))


def shake_hands(client, files, name=LOCAL):
    """Both sides in memory; raises what the client has against the server."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files.server)
    connect(client, server, name)


@pytest.mark.parametrize("anchor", ["root", "middle"])
def test_intermediate_ca_and_ca_without_key_ids_are_trusted(files, anchor):
    shake_hands(trusting_context(getattr(files, anchor)), files)


def trusting_context(path):
    return client_context([ssl.PEM_cert_to_DER_cert(Path(path).read_text())])


def test_wrong_ca_or_name_is_rejected(files, tmp_path):
    with pytest.raises(ssl.SSLCertVerificationError, match="signature failure"):
        shake_hands(trusting_context(Authorities(tmp_path).root), files)
    with pytest.raises(ssl.SSLCertVerificationError, match="IP address mismatch"):
        shake_hands(trusting_context(files.root), files, "127.0.0.2")


def _cli_context(flags):
    return build_api({"http-addr": "https://localhost", **flags}, {}, None).connection.tls


def test_cli_loads_all_files_in_ca_path(files, tmp_path):
    """However they are named and saved; OpenSSL itself knows only names made of hashes."""
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "ca.txt").write_text(Path(files.root).read_text(), encoding="utf-8-sig")
    shake_hands(_cli_context({"ca-path": str(tmp_path)}), files)


@pytest.mark.parametrize(
    ("name", "text"),
    [("ca-file", "open /none: no such file or directory"), ("ca-path", "open /none: no such file or directory")],
)
def test_missing_ca_file_or_path_raises_setup_error(name, text):
    with pytest.raises(SetupError, match=f"Error loading CA File: {text}"):
        _cli_context({name: "/none"})


@pytest.mark.parametrize("anchor", ["root", "middle"])
def test_cli_trust_matches_go(files, anchor):
    flags = {"ca-file": getattr(files, anchor)}
    shake_hands(_cli_context(flags), files)


@pytest.mark.parametrize(("anchor", "uvloop"), [("root", True), ("middle", False)])
def test_check_and_watch_trust_matches_go(files, anchor, uvloop, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", getattr(files, anchor))
    system_trust_context.cache_clear()
    shake_hands(system_trust_context("h2"), files)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files.server)

    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi")
        await writer.drain()
        await reader.read()
        writer.close()

    class Secured:
        def __init__(self, net):
            self._net = net

        async def listen(self, factory, host, port):
            return await self._net.listen(factory, host, port, tls=server)

    async def test():
        env = real_env()
        listener = await serve_streams(Secured(env.net), answer, LOCAL, 0)
        url = f"https://{LOCAL}:{listener.local[1]}/"
        try:
            async with asyncio.timeout(60):
                result = await outcome(env, CheckType(http=url))
                assert (result.status, result.output[-2:]) == ("passing", "hi"), result.output
                assert await HTTPPoster(make_client(env)).post(HTTP(url), [], b"{}") == (200, b"hi")
        finally:
            await listener.close()
            await env.blocking.close()
            system_trust_context.cache_clear()

    run_async(test(), uvloop=uvloop)


@pytest.mark.parametrize("uvloop", [False, True])
def test_tls_works_through_proxy(files, uvloop, monkeypatch):
    """It sees nothing but the server's name."""
    monkeypatch.setenv("SSL_CERT_FILE", files.root)
    system_trust_context.cache_clear()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files.server)
    connect_heads = []

    async def proxy(reader, writer):
        connect_heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        memory = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls_object, request = server.wrap_bio(*memory, server_side=True), b""
        while not request:
            data = await reader.read(65536)
            assert data, "the client has gone"
            memory[0].write(data)
            with contextlib.suppress(ssl.SSLWantReadError):
                tls_object.do_handshake()
                request = tls_object.read()
                tls_object.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi")
            writer.write(memory[1].read())
        await reader.read(65536)  # the client's farewell
        writer.close()

    async def test():
        env = real_env()
        listener = await serve_streams(env.net, proxy, LOCAL, 0)
        environ = {"HTTPS_PROXY": f"http://{LOCAL}:{listener.local[1]}"}
        try:
            check = CheckType(http="https://192.0.2.1/", tls_server_name=LOCAL)
            result = await outcome(env, check, environ=environ)
            assert (result.status, result.output[-2:]) == ("passing", "hi"), result.output
            assert connect_heads[0].startswith(b"CONNECT 192.0.2.1:443 HTTP/1.1\r\n")
        finally:
            await listener.close()
            await env.blocking.close()
            system_trust_context.cache_clear()

    run_async(test(), uvloop=uvloop)


def test_skip_verify_accepts_any_certificate(files):
    shake_hands(system_trust_context("http/1.1", verify=False), files, "other.example")


def material(authority, key=None):
    leaf, key = authority.sign(LOCAL, key=key)
    return TLSMaterial(TLSSettings(), [ssl.PEM_cert_to_DER_cert(authority.pem)], [ssl.PEM_cert_to_DER_cert(leaf)], key)


@pytest.mark.parametrize("curve", [ec.SECP384R1, ec.SECP521R1])
def test_certificates_on_larger_curves_work_with_tls_1_2(curve):
    tls_material = material(Authority(make_key=lambda: ec.generate_private_key(curve())))
    server = tls_material.server(verify=True)
    server.maximum_version = ssl.TLSVersion.TLSv1_2
    connect(tls_material.client(check_hostname=True), server)


def test_outgoing_calls_accept_other_curves():
    authority = Authority(make_key=p256_key)
    server = material(authority, ec.generate_private_key(ec.SECP384R1())).server(verify=True)
    server.maximum_version = ssl.TLSVersion.TLSv1_2
    connect(CheckTLS(material(authority)).context("", verify=True), server)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("curve", [ec.SECP384R1, ec.SECP521R1])
def test_client_may_have_a_key_on_another_curve_than_the_server(curve, version):
    authority = Authority(make_key=p256_key)
    client = material(authority, ec.generate_private_key(curve())).client(check_hostname=True)
    client.maximum_version = version
    connect(client, material(authority).server(verify=True))


@pytest.mark.parametrize("group", ["X25519", "P-256", "P-384", "P-521"])
def test_any_group_is_served_unless_the_settings_name_others(group):
    plain = material(Authority(make_key=p256_key))
    restricted = replace(plain, settings=TLSSettings(groups=(group,)))
    other = replace(plain, settings=TLSSettings(groups=("P-384" if group == "X25519" else "X25519",)))
    connect(restricted.client(check_hostname=True), plain.server(verify=True))
    connect(plain.client(check_hostname=True), restricted.server(verify=True))
    with pytest.raises(ssl.SSLError, match=r"NO_SUITABLE_KEY_SHARE|HANDSHAKE_FAILURE|NO_SHARED_GROUPS"):
        connect(restricted.client(check_hostname=True, any_curve=True), other.server(verify=True))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """An empty machine with a `bundle` and a directory `certs`, and a Python whose own list is `own`."""
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    for name in ("certs", "listed"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(machine_cas, "BUNDLES", [str(tmp_path / name) for name in ("absent", "bundle", "second")])
    monkeypatch.setattr(machine_cas, "DIRECTORIES", [str(tmp_path / name) for name in ("absent", "certs")])
    (tmp_path / "bundle").touch()
    (tmp_path / "own").write_text(Authority(make_key=p256_key).pem)
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda self: self.load_verify_locations(tmp_path / "own"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("path", "environ", "is_trusted"),
    [
        ("own", {}, True),
        ("bundle", {}, True),
        ("second", {}, False),
        ("certs/any name", {}, True),
        ("named", {"SSL_CERT_FILE": "named"}, True),
        ("bundle", {"SSL_CERT_FILE": "named"}, False),
        ("certs/ca.crt", {"SSL_CERT_FILE": "named"}, True),
        ("listed/ca.crt", {"SSL_CERT_DIR": "absent:listed"}, True),
        ("certs/ca.crt", {"SSL_CERT_DIR": "listed"}, False),
        ("bundle", {"SSL_CERT_DIR": "listed"}, True),
    ],
)
def test_machines_cas_are_found_as_go_finds_them(machine, files, monkeypatch, path, environ, is_trusted):
    Path(path).write_text(f"# Z\u00fcrich\n{Path(files.root).read_text()}", encoding="utf-8")
    Path("certs/damaged").write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    for context in (client_context(), TLSMaterial(TLSSettings()).client(check_hostname=True)):
        with contextlib.nullcontext() if is_trusted else pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(context, files)


def test_configured_ca_stays_the_only_one(machine, files):
    Path("bundle").write_text(Path(files.root).read_text())
    other = material(Authority(make_key=p256_key))
    for context in (client_context(other.authorities), other.client(check_hostname=True)):
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(context, files)
