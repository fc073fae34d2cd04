"""Commands read only the secret files that they need, and `validate` only warns of a missing one."""

import json

from tests.unit.cli.commands_support import run_command


def write_config(tmp_path, **keys):
    path = tmp_path / "a.json"
    path.write_text(json.dumps(keys))
    return str(path)


def test_validate_warns_of_missing_files_and_refuses_an_empty_one(tmp_path):
    secret = tmp_path / "hidden"
    config = write_config(
        tmp_path,
        data_dir="/d",
        bind_addr="10.0.0.1",
        encrypt_file=str(secret),
        notifications=[{"url_file": str(secret)}],
        heartbeat={"url_file": str(secret)},
    )
    code, out, err, _ = run_command(["validate", config])
    assert (code, "hidden" in out + err) == (0, False)
    for key in ("encrypt_file", "notifications[0].url_file", "heartbeat.url_file"):
        assert f"{config}: {key}: the file does not exist" in err
    assert run_command(["configtest", f"-config-file={config}"])[0] == 0
    secret.touch()
    code, _, err, _ = run_command(["validate", config])
    assert (code, "encrypt_file: the file is empty" in err) == (1, True)


def test_services_register_sends_the_token_and_no_path(tmp_path):
    secret = tmp_path / "hidden"
    secret.write_text("from-file\n")
    sidecar = {"sidecar_service": {"token_file": str(secret)}}
    services = [{"name": "a", "token_file": str(secret), "connect": sidecar}, {"name": "b", "token": "inline"}]
    config = write_config(tmp_path, services=services, encrypt_file=str(tmp_path / "not needed"))
    tokens = []

    def answer(method, target, body, headers):
        tokens.append(headers["X-Consul-Token"])
        return 200, None

    code, _, _, requests = run_command(["services", "register", config], answer, CONSUL_HTTP_TOKEN="own")
    assert (code, tokens) == (0, ["from-file", "own"])
    assert json.loads(requests[0][2]) == {
        "Name": "a",
        "Token": "from-file",
        "Connect": {"SidecarService": {"Token": "from-file"}},
    }


def test_missing_token_file_stops_register_but_not_deregister(tmp_path):
    config = write_config(tmp_path, service={"name": "a", "token_file": str(tmp_path / "hidden")})
    error = f"Error: failed to parse {config}: service.token_file: the file does not exist\n"
    assert run_command(["services", "register", config]) == (1, "", error, [])
    assert run_command(["services", "deregister", config])[:3] == (0, "Deregistered service: a\n", "")
