"""`tls quickstart`: what it makes is what agents and the command line can use at once."""

import io
import os
import stat

import pytest
from cryptography import x509

from pyconsul_agent.app.settings import tls_settings
from pyconsul_agent.cli.certificates import make_authority
from pyconsul_agent.cli.http_api import build_api
from pyconsul_agent.cli.main import main
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.tls.certificates import read_certificate
from pyconsul_agent.tls.contexts import load_contexts
from tests.support.platforms import needs_proc

INTERFACES = [InterfaceAddress("eth0", "10.0.0.1", is_loopback=False, is_default_route=True)]


def quickstart(*arguments):
    out, err = io.StringIO(), io.StringIO()
    code = main(["tls", "quickstart", *arguments], out=out, err=err, stdin=io.BytesIO(), environ={})
    return code, out.getvalue(), err.getvalue()


@pytest.fixture
def made(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, out, err = quickstart("-dc=dc7")
    assert (code, err) == (0, "")
    assert len(out.splitlines()) < 24, "it must fit on a screen"
    return tmp_path / "consul-tls"


def load_tls_contexts(folder):
    sources = Sources(flags={"data_dir": "/d", "datacenter": "dc7", "server": True}, paths=[str(folder / "tls.hcl")])
    options = configure(sources, files=RealFiles(), interfaces=INTERFACES, hostname="h")
    assert options.warnings == ()
    assert options.ports.https == 8501
    return load_contexts(RealFiles(), *tls_settings(options))


def test_generated_settings_give_mutual_tls(made):
    for kind in ("server", "client"):
        tls_contexts = load_tls_contexts(made / kind)
        assert tls_contexts.rpc_settings.verify_incoming
        assert tls_contexts.rpc_settings.verify_server_hostname
        assert f"{kind}.dc7.consul" in read_certificate(tls_contexts.rpc_certificate).names


def test_key_files_are_private(made):
    modes = {path.relative_to(made): stat.S_IMODE(path.stat().st_mode) for path in made.rglob("*") if path.is_file()}
    assert {str(path): mode for path, mode in modes.items() if path.name == "key.pem"} == dict.fromkeys(
        ["ca/key.pem", "server/key.pem", "client/key.pem", "cli/key.pem"], 0o600
    )
    assert {mode for path, mode in modes.items() if path.name != "key.pem"} == {0o644}
    assert stat.S_IMODE((made / "ca").stat().st_mode) == 0o700


def test_cli_variables_are_generated(made):
    lines = [line.removeprefix("export ") for line in (made / "cli/env").read_text().splitlines() if "export" in line]
    api = build_api({}, dict(line.split("=", 1) for line in lines), io.StringIO())
    assert (api.scheme, api.host) == ("https", "127.0.0.1:8501")


def test_certificates_are_regenerated_only_on_request_with_same_ca(made):
    names = ("ca/ca.pem", "ca/key.pem", "server/cert.pem", "server/key.pem", "client/cert.pem")
    before = {name: (made / name).read_bytes() for name in names}
    code, _, err = quickstart("-dc=dc7")
    assert code == 1
    assert "-renew to create new certificates in it" in err
    assert {name: (made / name).read_bytes() for name in names} == before
    assert quickstart("-dc=dc7", "-renew", "-days=9")[0] == 0
    after = {name: (made / name).read_bytes() for name in names}
    assert [name for name in names if after[name] == before[name]] == ["ca/ca.pem", "ca/key.pem"]
    load_tls_contexts(made / "server")
    assert not [name for name in os.listdir(made / "server") if name.startswith("tmp")]


def test_generated_settings_refer_to_installed_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, out, _ = quickstart("-installed=/etc/consul tls", "-out=x y", "-additional-dnsname=node1.example")
    assert code == 0
    assert "/etc/consul tls/tls.hcl" in out
    assert 'ca_file   = "/etc/consul tls/ca.pem"' in (tmp_path / "x y/server/tls.hcl").read_text()
    assert "x y/cli/ca.pem'" in (tmp_path / "x y/cli/env").read_text()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["-renew"], "consul-tls/ca/ca.pem: no such file or directory"),
        (["-additional-ipaddress=nonsense"], "failed to parse certificate"),
        (["-days=999999999"], "exceeds the maximum validity"),
        pytest.param(["-out=/proc/x"], "no such file or directory", marks=needs_proc),
    ],
)
def test_invalid_input_gives_one_line_error(tmp_path, monkeypatch, arguments, text):
    monkeypatch.chdir(tmp_path)
    code, out, err = quickstart(*arguments)
    assert (code, out) == (1, "")
    assert text in err
    assert err.count("\n") == 1
    assert os.listdir(tmp_path) == []


def test_utf16_ca_files_can_sign(made):
    for path in (made / "ca").glob("*.pem"):
        path.write_text(path.read_text(), "utf-16", newline="\r\n")
    before = load_tls_contexts(made / "server").rpc_certificate
    assert quickstart("-dc=dc7", "-renew")[::2] == (0, "")
    assert load_tls_contexts(made / "server").rpc_certificate != before


def test_renewal_keeps_names_and_paths(tmp_path, monkeypatch):
    def state():
        folders = [tmp_path / "consul-tls" / kind for kind in ("server", "client")]
        certificates = [x509.load_pem_x509_certificate((folder / "cert.pem").read_bytes()) for folder in folders]
        names = [
            certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            for certificate in certificates
        ]
        return names, [(folder / "tls.hcl").read_text() for folder in folders]

    monkeypatch.chdir(tmp_path)
    extra_flags = "-additional-dnsname=a.example", "-additional-ipaddress=10.0.0.1"
    assert quickstart("-dc=dc7", "-domain=corp.example", "-installed=/etc/tls", *extra_flags)[0] == 0
    before = state()
    assert quickstart("-renew")[0] == 0
    assert state() == before
    assert quickstart("-renew", "-additional-dnsname=b.example", "-installed=/opt/tls")[0] == 0
    names, settings = state()
    assert names[0].get_values_for_type(x509.DNSName) == ["b.example", "server.dc7.corp.example", "localhost"]
    assert "/opt/tls/cert.pem" in settings[0]


def test_renewal_reports_ca_expiry_and_rejects_expired_ca(made):
    def renewed(days):
        certificate, key = make_authority(days=days, domain="consul")
        (made / "ca/ca.pem").write_bytes(certificate)
        (made / "ca/key.pem").write_bytes(key)
        return x509.load_pem_x509_certificate(certificate).not_valid_after_utc.astimezone(), *quickstart("-renew")

    expires_at, code, out, _ = renewed(40)
    assert code == 0 and f"They expire on {expires_at.date()}" in out and "Their CA expires on the same date" in out
    expires_at, code, _, err = renewed(0)
    assert code == 1 and f"the CA expired on {expires_at.date()}" in err
