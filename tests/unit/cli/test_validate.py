"""`validate` says what a start would, and ordinary mistakes name their file."""

import base64
import io
import json

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.tls.certificates import forbidden_names
from pyconsul_agent.tls.pem import certificates
from tests.support.certificates import DAY, Authority, p256_key

CA = Authority(make_key=p256_key)
TLS = {"ca_file": "ca.pem", "cert_file": "cert.pem", "key_file": "key.pem", "verify_server_hostname": True}


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    """Runs a command among these files; gives its exit code and its errors."""
    monkeypatch.chdir(tmp_path)

    def command(line, **files):
        for name, text in files.items():
            (tmp_path / f"{name}.pem").write_text(text)
        return main(line.split(), stdin=io.BytesIO(), environ={}), capsys.readouterr().err

    return command


@pytest.fixture
def validate(run, tmp_path):
    def command(keys, **files):
        (tmp_path / "a.json").write_text(json.dumps({"data_dir": "/d", "bind_addr": "10.0.0.1", **keys}))
        return run("validate a.json", **files)

    return command


def test_auto_encrypt_without_retry_join_is_valid_with_warning(validate):
    code, output = validate({"ca_file": "ca.pem", "auto_encrypt": {"tls": True}}, ca=CA.pem)
    assert (code, "auto_encrypt.tls needs retry_join or -retry-join" in output) == (0, True)


def test_validate_detects_exhausted_sidecar_ports_and_disabled_scripts(validate):
    def services(*sidecars):
        return [
            {"name": f"s{n}", "port": 80, "connect": {"sidecar_service": sidecar}} for n, sidecar in enumerate(sidecars)
        ]

    ports = {"sidecar_min_port": 21000, "sidecar_max_port": 21000}
    assert validate({"ports": ports, "services": services({}, {"port": 9})}) == (0, "")
    code, output = validate({"ports": ports, "services": services({}, {})})
    assert code == 1 and "none left in the configured range" in output
    assert "Scripts are disabled" in validate({"services": services({"check": {"args": ["x"], "interval": "1s"}})})[1]


def test_expected_status_may_be_single_code(validate):
    check = {"name": "c", "http": "http://10.0.0.1/", "interval": "1s", "expect": {"status": 200}}
    assert validate({"check": check, "service": {"name": "web", "check": check}}) == (0, "")


def test_ignored_option_warns_that_it_has_no_effect(validate):
    assert validate({"protocol": 3}) == (0, "protocol is set, but has no effect in this version\n")


def test_missing_tls_key_only_warns_but_mismatched_key_fails_validation(validate):
    certificate, key = CA.sign("a", valid=(-DAY, 90 * DAY))
    missing = "open key.pem: no such file or directory: an agent cannot start without it\n"
    assert validate(TLS, ca=CA.pem, cert=certificate) == (0, missing)
    assert validate(TLS, key=key) == (0, "")
    code, output = validate(TLS, key=CA.sign("b")[1])
    assert (code, "private key does not match public key (cert.pem, key.pem)" in output) == (1, True)


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ({"log_file": "logs/"}, "log_file: there is no directory logs: an agent cannot start without it"),
        ({"pid_file": "run/pid"}, "pid_file: there is no directory run: an agent cannot start without it"),
        (
            {"addresses": {"http": "unix://run/s"}},
            "addresses.http: there is no directory run: an agent cannot start without it",
        ),
        ({"log_file": "./", "pid_file": "pid", "addresses": {"https": "unix://unused/s"}}, ""),
        ({"ports": {"https": 8501}}, "ports.https refuses connections: tls.https has no certificate"),
        ({"ports": {"grpc_tls": 8503}}, "ports.grpc_tls refuses connections: tls.grpc has no certificate"),
        ({**TLS, "ports": {"https": 8501, "grpc_tls": 8503}}, ""),
        (
            {"service": {"name": "web", "address": "::"}},
            'service "web" will not be added to the catalog: no client can connect to ::',
        ),
    ],
)
def test_validate_warns_about_missing_directories_certificates_and_bad_address(validate, keys, warning):
    certificate, key = CA.sign("a", valid=(-DAY, 90 * DAY))
    code, output = validate(keys, ca=CA.pem, cert=certificate, key=key)
    assert (code, output.strip()) == (0, warning)


def test_file_as_data_dir_is_rejected(validate):
    code, output = validate({"data_dir": "a.json"})
    assert (code, 'data_dir "a.json" is not a directory' in output) == (1, True)


def test_non_pem_file_error_describes_actual_format(validate, tmp_path):
    certificate, key = CA.sign("a")
    output = validate(TLS, ca=CA.pem, cert=certificate, key=base64.b64encode(key.encode()).decode())[1]
    assert "key.pem contains no private key in PEM form: the file is base64-encoded PEM" in output
    (tmp_path / "cert.pem").write_bytes(certificates(certificate)[0])
    assert "cert.pem contains no certificate in PEM form: the file is binary" in validate(TLS, key=key)[1]


def test_expired_certificate_error_names_file(validate):
    certificate, key = CA.sign("a", valid=(-2 * DAY, -DAY))
    expected_output = 'this agent\'s certificate has expired certificate="CN=a" file="cert.pem"\n'
    assert validate(TLS, ca=CA.pem, cert=certificate, key=key) == (0, expected_output)


def test_certificate_names_forbidden_by_ca_constraints_give_warning(validate):
    authority = Authority(make_key=p256_key, permitted_domains=["consul"])
    certificate, key = authority.sign("client.dc1.consul", "db.example.com", "10.0.0.1", valid=(-DAY, 90 * DAY))
    code, output = validate(TLS, ca=authority.pem, cert=certificate, key=key)
    assert code == 0
    assert 'name constraints forbid names in this agent\'s certificate names="db.example.com"' in output


def test_root_constraints_apply_through_intermediate():
    root = Authority("root", permitted_domains=["Consul", ".example.com"])
    middle = Authority("middle", signed_by=root)
    leaf, _ = middle.sign("consul", "a.consul", "notconsul", "example.com", "a.example.com")
    forbidden = forbidden_names(certificates(leaf)[0], certificates(CA.pem + root.pem + middle.pem))
    assert forbidden == ["notconsul", "example.com"]


def test_certificate_creation_honors_ca_constraints(run, tmp_path):
    assert run("tls ca create -name-constraint")[0] == 0
    code, output = run("tls cert create -server -additional-dnsname=db.example.com")
    assert (code, "name constraints forbid db.example.com" in output) == (1, True)
    assert not list(tmp_path.glob("dc1-*"))
    assert run("tls cert create -server")[0] == 0


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("AccessorID: a\nSecretID: HUSH\n", "token.pem: the token must be one short line of text"),
        ('{"SecretID": "HUSH"}', "token.pem: the token must be one short line of text"),
        ("export CONSUL_HTTP_TOKEN=HUSH\n", "token.pem: the token must be one short line of text"),
        (f'"{"HUSH" * 9}"\n', "token.pem has quotes around the token"),
    ],
)
def test_malformed_token_file_is_rejected_without_showing_secret(run, text, cause):
    code, output = run("members -http-addr=unix://none -token-file=token.pem", token=text)
    assert (code, cause in output, "HUSH" in output) == (1, True, False)


def test_unstartable_config_is_invalid(validate, capsys):
    validate({"pid_file": "run/pid"})
    assert main(["validate", "a.json"], stdin=io.BytesIO(), environ={}) == 0
    assert "cannot start with it" in capsys.readouterr().out
