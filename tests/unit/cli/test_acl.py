"""Commands at an agent with default deny: what neither the recordings nor Consul 1.8.7 show."""

import io
import json
import shlex
from pathlib import Path

import pytest

from pyconsul_agent.cli.command_table import COMMANDS, load
from pyconsul_agent.cli.main import main
from tests.support.acl import DEFAULT_DENY, MANAGEMENT
from tests.support.addresses import worker_ip
from tests.support.issuer import Issuer
from tests.support.platforms import HAS_LOOPBACK_ADDRESSES, NO_LOOPBACK_ADDRESSES
from tests.support.processes import HTTP_PORT, OURS, AgentProcess, words_of
from tests.support.waiting import wait_for
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.golden_support import GOLDEN

ADDRESS = worker_ip("127.0.218.1")


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    if not HAS_LOOPBACK_ADDRESSES:
        pytest.skip(NO_LOOPBACK_ADDRESSES)
    folder = tmp_path_factory.mktemp("acl")
    words = words_of(
        OURS, "one", ADDRESS, folder, "-server", "-bootstrap", DEFAULT_DENY, "-hcl=connect { enabled = true }"
    )
    process = AgentProcess(words, ADDRESS, folder / "log").start()
    try:
        wait_for(lambda: process.call("GET", f"/v1/health/node/one?token={MANAGEMENT}").json(), timeout_s=60)
        yield process
    finally:
        process.kill()


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line, token=MANAGEMENT, stdin="", **environ):
    out, err = io.StringIO(), io.StringIO()
    environ |= {"CONSUL_HTTP_ADDR": f"{ADDRESS}:{HTTP_PORT}", "CONSUL_HTTP_TOKEN": token}
    code = main(shlex.split(line), out=out, err=err, stdin=io.BytesIO(stdin.encode()), environ=environ)
    return code, out.getvalue(), err.getvalue()


def acl(line, stdin=""):
    code, out, err = run(f"acl {line} -format json", stdin=stdin)
    assert (code, err) == (0, "")
    return json.loads(out)


def create_token_secret(name, rules):
    acl(f"policy create -name {name} -rules -", rules)
    return acl(f"token create -policy-name {name}")["SecretID"]


def test_acl_commands_support_all_recorded_flags():
    for name, recording in json.loads((GOLDEN / "flags.json").read_text()).items():
        if name.startswith(("acl", "log")) and COMMANDS[name].target:
            ours = {(flag.name, flag.kind != "bool") for flag in load(COMMANDS[name]).all_flags()}
            assert {(flag["name"], flag["takes_value"]) for flag in recording["flags"]} <= ours, name


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("bootstrap -format yaml", "Unknown format: yaml"),
        ("bootstrap -", "it is empty"),
        ("bootstrap none", "open none: no such file"),
        ("token create -templated-policy builtin/node -var name=a", "expected the form name:web"),
        ("token create -templated-policy builtin/node -var node:a", 'Unknown variable "node"'),
        ("auth-method create -name a -type jwt -config []", "expected an object"),
        ("templated-policy preview", "exactly one templated policy"),
    ],
)
def test_usage_error_exits_1_without_sending_request(line, text):
    code, out, err, requests = run_command(["acl", *line.split()])
    assert (code, out, requests) == (1, "", [])
    assert text in err


@pytest.mark.parametrize("content", [b"AccessorID: a\nSecretID: hidden\n", b"hidden\xff", b"hidden" * 20_000], ids=len)
def test_malformed_token_file_is_rejected_and_not_shown(content):
    Path("token").write_bytes(content)
    code, _, err, requests = run_command(["members"], CONSUL_HTTP_TOKEN_FILE="token")
    assert (code, requests) == (1, [])
    assert "pass only its SecretID" in err
    assert "hidden" not in err


def test_ambiguous_prefix_deletes_nothing():
    code, _, err, requests = run_command(
        ["acl", "role", "delete", "-id=a"], lambda *_: (200, [{"ID": "ab"}, {"ID": "ac"}])
    )
    assert (code, err, len(requests)) == (1, "Error determining role ID: Partial role ID is not unique\n", 1)


def test_token_is_not_lost_when_server_ignores_chosen_secret():
    code, out, err, _ = run_command(["acl", "bootstrap", "-"], lambda *_: (200, {"SecretID": "theirs"}), b"mine")
    assert code == 1
    assert "theirs" in out
    assert "do not accept a custom secret" in err


@pytest.mark.gate
def test_bootstrap_after_reset_accepts_chosen_secret(agent):
    index = run("acl bootstrap")[2].partition("reset index: ")[2].strip(")\n")
    agent.log_path.with_name("acl-bootstrap-reset").write_text(f"\ufeff{index}\r\n7\r\n")  # the first number counts
    secret = "c405e000-aaaa-4bbb-8ccc-000000000001"
    assert run("acl bootstrap -", "", f"{secret}\n")[0] == 0
    assert run("acl token list", secret)[0] == 0


def test_newer_update_flags_keep_other_fields(agent):
    accessor = acl("token create -service-identity a -node-identity n:dc1")["AccessorID"]
    for flags, services in (
        (f"-accessor-id {accessor} -description d", ["a"]),
        (f"-id {accessor} -append-service-identity b", ["a", "b"]),
        (f"-accessor-id {accessor} -service-identity c", ["c"]),
    ):
        token = json.loads(run(f"acl token update {flags} -format json")[1])
        assert [identity["ServiceName"] for identity in token["ServiceIdentities"]] == services
        assert token["NodeIdentities"] == [{"NodeName": "n", "Datacenter": "dc1"}]


@pytest.mark.gate
def test_legacy_token_is_upgraded_to_policy(agent):
    body = json.dumps({"ID": "old", "Rules": 'key "old/" { policy = "write" }'}).encode()
    assert agent.call("PUT", f"/v1/acl/create?token={MANAGEMENT}", body).status == 200
    accessor = wait_for(lambda: acl("token read -self -token old")["AccessorID"])
    rules = acl(f"policy create -name old -from-token {accessor}")["Rules"]
    assert run("acl translate-rules -token-secret -", "", "old\n")[1] == f"{rules}\n"
    assert "Rules" not in acl(f"token update -id {accessor} -upgrade-legacy -policy-name old")
    assert run("kv delete old/a", "old")[0] == 0


def test_templated_policies_are_listed_read_and_previewed(agent):
    assert "builtin/dns" in run("acl templated-policy list")[1].split()
    assert "Input variables: None" in run("acl templated-policy read -name builtin/dns")[1]
    assert "Name: String" in run("acl templated-policy read -name builtin/node")[1]
    assert 'node "n"' in acl("templated-policy preview -name builtin/node -var name:n")["Rules"]


@pytest.mark.parametrize(
    ("kind", "flags", "text"),
    [
        ("token", "", 'TemplatedPolicy "builtin/service" { Name = "a" }'),
        ("role", "-name t", '{"TemplatedPolicy": {"builtin/service": [{"Name": "a"}]}}'),
    ],
)
def test_templated_policies_can_be_set_appended_and_replaced(agent, kind, flags, text):
    Path("file").write_text(text)
    created = acl(f"{kind} create {flags} -templated-policy-file file")
    update = f"{kind} update -id {created.get('ID') or created['AccessorID']}"
    assert created["TemplatedPolicies"][0]["TemplateVariables"] == {"name": "a"}
    assert len(acl(f"{update} -append-templated-policy builtin/dns")["TemplatedPolicies"]) == 2
    out = run(f"acl {update} -replace-templated-policy builtin/node -var name:n")[1]
    assert out.endswith("Templated Policies:\n   builtin/node\n      Name: n\n      Datacenters: all\n\n")


def test_login_writes_private_file_only_on_success(agent):
    issuer, sink = Issuer(), Path("run/token")
    acl("auth-method create -name m -type jwt -config -", json.dumps(issuer.config))
    acl(
        "binding-rule create -method m -bind-type templated-policy "
        "-bind-name builtin/node -bind-vars name=${value.user}"
    )
    login = "login -method m -bearer-token-file jwt -token-sink-file"
    Path("jwt").write_text(issuer.jwt("bob"))
    before = acl("token list")
    assert "Error writing token to file sink" in run(f"{login} jwt/below")[2]
    assert acl("token list") == before
    assert run(f"{login} {sink}", CONSUL_HTTP_TOKEN_FILE=str(sink)) == (0, "", "")
    assert sink.stat().st_mode & 0o777 == 0o600
    assert "Name: bob" in run(f"acl token read -self -token-file {sink}")[1]
    Path("jwt").write_text("no JWT")
    assert run(f"{login} {sink}")[2].startswith("Error logging in: Unexpected response code: 500")
    assert list(sink.parent.iterdir()) == [sink]
    assert run("logout", CONSUL_HTTP_TOKEN_FILE=str(sink)) == (0, "", "")


def test_healthcheck_succeeds_without_token(agent):
    code, out, _ = run("healthcheck", "")
    assert (code, out.split()[1]) == (0, "200")


def test_troubleshoot_names_missing_acl_permission(agent):
    limited_token = create_token_secret("blind", 'agent "one" { policy = "read" }')
    assert run("troubleshoot", limited_token) == (
        1,
        "",
        "the token cannot list the members: it needs node:read on all nodes\n",
    )
    code, out, err = run("troubleshoot")
    assert (code, out.partition(",")[0]) == (0, "one is in a cluster of 1")
    assert "acl.tokens.dns" in err


def test_snapshot_agent_does_not_revive_deleted_token(agent):
    backup = create_token_secret("backup", 'acl = "write"')
    assert run("snapshot agent -interval 0", backup)[0] == 0
    assert run(f"acl token delete -id {acl(f'token read -self -token {backup}')['AccessorID']}")[0] == 0
    assert "so nothing is restored" in run("snapshot agent -interval 0 -restore")[1]
    assert "ACL not found" in run("snapshot agent -interval 0", backup)[2]


def test_watch_needs_only_read_permission(agent):
    assert run("watch -type key -key w", create_token_secret("watcher", 'key "w" { policy = "read" }')) == (
        0,
        "null\n",
        "",
    )


def test_expanded_token_shows_role_rules(agent):
    acl("policy create -name behind -rules -", 'operator = "read"')
    acl("role create -name front -policy-name behind")
    line = f"token read -expanded -id {acl('token create -role-name front')['AccessorID']}"
    assert [policy["Name"] for policy in acl(line)["ExpandedPolicies"]] == ["behind"]
    assert '   Rules:\n   operator = "read"\n\nAgentACLDefaultPolicy: deny\n' in run(f"acl {line} -meta")[1]
    assert "both -expanded and -self" in run("acl token read -self -expanded")[2]


def test_misspelled_rule_warns_on_write_and_read(agent):
    for verb in ("create -rules -", "update -description other", "read"):
        code, _, err = run(f"acl policy {verb} -name misspelt", stdin='key_prefx "a" { policy = "deny" }')
        assert (code, err) == (
            0,
            'Warning: unknown kind of rule "key_prefx" has no effect; did you mean "key_prefix"?\n',
        )


@pytest.mark.parametrize("content", [b"", b"\r\n", b"\xef\xbb\xbf", "\n".encode("utf-16")])
def test_empty_policy_or_token_input_is_rejected(agent, content):
    Path("empty").write_bytes(content)
    for line in (
        "policy create -name none -rules",
        "policy update -id global-management -rules",
        "set-agent-token dns",
    ):
        for source, name in (("@empty", "empty"), ("-", "standard input")):
            code, _, err = run(f"acl {line} {source}")
            assert (code, f"{name} is empty" in err) == (1, True)
    assert run("acl set-agent-token dns ''")[0] == 0


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_windows_encoded_policy_and_token_files_are_read(agent, encoding):
    Path("rules").write_bytes('# keys\r\nkey "größe" {\r\n  policy = "write"\r\n}\r\n'.encode(encoding))
    acl(f"policy create -name {encoding} -rules @rules")
    secret = acl(f"token create -policy-name {encoding}")["SecretID"]
    Path("token").write_bytes(f"SecretID:\r\n{secret}\r\n".encode(encoding))
    assert "line breaks" in run("acl set-agent-token default @token")[2]
    Path("token").write_bytes(f"{secret}\r\n".encode(encoding))
    try:
        assert run("acl set-agent-token default @token")[0] == 0
        assert run("kv put größe 1", token="")[0] == 0
    finally:
        run("acl set-agent-token default ''")


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        ("PUT acl/policy?ns=team", 400),
        ("GET acl/policy/name/global-management?ns=team", 400),
        ("GET acl/roles?ns=default", 400),
        ("GET acl/tokens?authmethod-ns=team", 400),
        ("DELETE acl/auth-method/absent?ns=team", 400),
        ("PUT agent/check/pass/absent?ns=team", 400),
        ("GET discovery-chain/web?ns=team", 400),
        ("GET acl/roles?ns=", 200),
        ("GET acl/token/self?ns=team", 200),
        ("GET catalog/nodes?ns=team", 200),
        ("GET query?ns=team", 200),
    ],
)
def test_namespace_is_refused_only_for_namespaced_objects(agent, request_line, status):
    method, path = request_line.split()
    response = agent.call(method, f"/v1/{path}&token={MANAGEMENT}")
    assert response.status == status
    assert (b"Enterprise feature" in response.body) == (status == 400)


def test_renaming_a_token_keeps_its_lists(agent):
    accessor = acl("token create -service-identity web")["AccessorID"]
    code, out, err = run(f"acl token update -id {accessor} -description renamed")
    assert code == 0
    assert "web (Datacenters: all)" in out
    assert err == ""


@pytest.mark.parametrize(
    ("kind", "created", "updated", "removed"),
    [
        ("token", "-service-identity a", "-service-identity b", "service identities: a (Datacenters: all)"),
        (
            "role",
            "-name moved -service-identity a:x",
            "-service-identity a:y",
            "service identities: a (Datacenters: x)",
        ),
        ("policy", "-name moved -valid-datacenter x", "-valid-datacenter y", "datacenters: x"),
    ],
)
def test_update_names_what_it_removed(agent, kind, created, updated, removed):
    row = json.loads(run(f"acl {kind} create {created} -format json")[1])
    code, _, err = run(f"acl {kind} update -id {row.get('ID') or row['AccessorID']} {updated}")
    assert code == 0
    assert err.endswith(f"Removed {removed}\n")


def notes_of(line, stdin=""):
    code, _, err = run(line, stdin=stdin)
    assert code == 0, err
    return err


def test_auth_method_update_names_removed_configuration_keys(agent):
    config = Issuer().config
    acl("auth-method create -name trimmed -type jwt -config -", json.dumps(config | {"ClockSkewLeeway": 5}))
    update = "acl auth-method update -name trimmed"
    assert notes_of(f"{update} -description renamed") == ""
    assert notes_of(f"{update} -config -", json.dumps(config)) == "Removed configuration keys: ClockSkewLeeway\n"


def test_binding_rule_update_names_removed_type_and_selector(agent):
    acl("auth-method create -name bound -type jwt -config -", json.dumps(Issuer().config))
    rule = acl("binding-rule create -method bound -bind-type role -bind-name a -selector value.user==bob")
    update = f"acl binding-rule update -id {rule['ID']}"
    assert notes_of(f"{update} -bind-type role -bind-name b") == ""
    assert notes_of(f"{update} -description renamed").startswith("Removed the bind type role")
    assert notes_of(f"{update} -no-merge -bind-name b") == "Removed the selector: value.user==bob\n"


def test_expose_names_removed_hosts(agent):
    notes_of("config write -", 'Kind = "service-defaults" Name = "shop" Protocol = "http"')
    expose = "connect expose -ingress-gateway edge -service shop -port 8080 -protocol http"
    assert notes_of(f"{expose} -host a.example -host b.example") == ""
    assert notes_of(f"{expose} -host b.example") == "Removed hosts: a.example\n"


def test_replacing_an_intention_names_removed_metadata(agent):
    notes_of("intention create -meta owner=ann -meta ticket=1 till stock")
    assert notes_of("intention create -replace -meta owner=bob till stock") == "Removed metadata: ticket\n"


def test_replacing_an_intention_names_removed_permissions(agent):
    notes_of("config write -", 'Kind = "service-defaults" Name = "books" Protocol = "http"')
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/public"}}
    entry = {"Kind": "service-intentions", "Name": "books", "Sources": [{"Name": "till", "Permissions": [permission]}]}
    notes_of("config write -", json.dumps(entry))
    assert notes_of("intention create -replace till books") == f"Removed permissions: {json.dumps(permission)}\n"
