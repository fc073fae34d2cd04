"""Commands that read keys say when ACLs are in the way."""

import json
import signal
from types import SimpleNamespace

import pytest

from pyconsul_agent.cli.commands import watch
from pyconsul_agent.sync import Agent
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.golden_support import case, replay
from tests.unit.cli.versioned_support import consul

ROOT = "00000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}
READS_ALL = 'key_prefix "" { policy = "read" }'
TREES = [("export", "-partial"), ("get", "-recurse"), ("get", "-keys")]
INCOMPLETE_WARNING = "Warning: the result may be incomplete: "


def token_for(agent, rules):
    acl = agent.client.acl
    policy = acl.create_policy(f"p{len(acl.policies(token=ROOT))}", rules, token=ROOT)
    return acl.create_token(policies=[policy.name], token=ROOT).secret


def kv(agent, *words, token=""):
    return consul(str(agent.http), "kv", *words, CONSUL_HTTP_TOKEN=token)


def with_keys(**config):
    with Agent(**config) as agent:
        for key in ("app/a", "secret/b"):
            assert kv(agent, "put", key, "1", token=ROOT)[0] == 0
        yield agent


@pytest.fixture(scope="module")
def agent():
    yield from with_keys(acl=ACL)


@pytest.fixture(scope="module")
def later():
    yield from with_keys(acl={**ACL, "default_policy": "allow"})


@pytest.mark.parametrize("command", TREES)
def test_recursive_read_without_token_warns_keys_may_be_hidden(agent, command):
    code, out, err = kv(agent, *command)
    assert (code, out) == (0, "[]\n" if command[0] == "export" else "")
    assert err == f"{INCOMPLETE_WARNING}no token was given, and ACLs do not allow reading all keys\n"


def test_output_matches_recording_except_warning(agent):
    run = case("kv", "denied-kv-get-recurse")
    assert replay(run, str(agent.http))[:2] == (run["exit"], run["stdout"])


@pytest.mark.parametrize("command", TREES)
def test_hidden_keys_warning_appears_only_for_partly_readable_prefix(agent, command):
    token = token_for(agent, 'key_prefix "app/" { policy = "read" } key "secret" { policy = "read" }')
    code, out, err = kv(agent, *command, token=token)
    assert (code, "app/" in out, "secret" in out) == (0, True, False)
    assert err.endswith(" incomplete: ACLs hide some keys from the token\n")
    err = kv(agent, *command, "secret/c", token=token)[2]
    assert err == "" if command[0] == "export" else err.endswith('all keys that begin with "secret/c"\n')
    assert kv(agent, *command, "app/", token=token)[2] == ""


def test_full_read_token_gets_no_warning(agent):
    for token in (ROOT, token_for(agent, READS_ALL)):
        code, out, err = kv(agent, "export", token=token)
        assert (code, len(json.loads(out)), err) == (0, 2, "")


@pytest.mark.parametrize("command", TREES)
def test_warning_does_not_reveal_hidden_keys(agent, command):
    code, out, err = kv(agent, *command, "secret/")
    assert (code, out, err.replace("secret/", "absent/")) == kv(agent, *command, "absent/")


@pytest.mark.parametrize("command", TREES)
@pytest.mark.parametrize("prefix", ["", "sec"])
def test_newer_version_warns_about_nested_deny_rule(later, command, prefix):
    token = token_for(later, 'key_prefix "secret/" { policy = "deny" }')
    code, _, err = kv(later, *command, prefix, token=token)
    assert code == 0 and err.endswith(" incomplete: ACLs hide some keys from the token\n")


def test_export_of_a_denied_prefix_succeeds_only_while_it_is_empty(later):
    token = token_for(later, 'key_prefix "absent/" { policy = "deny" } key_prefix "secret/" { policy = "deny" }')
    assert kv(later, "export", "absent/", token=token) == (0, "[]\n", "")
    assert kv(later, "export", "secret/", token=token)[:2] == (1, "")


READS_APP = 'key_prefix "app/" { policy = "read" }'
READS_CATALOG = ' node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


@pytest.mark.parametrize("prefix", ["app", "/app", "ap"])
@pytest.mark.parametrize("rules", [READS_APP, READS_APP + READS_CATALOG, 'key "app/a" { policy = "read" }'])
def test_export_succeeds_if_no_key_is_hidden(agent, rules, prefix):
    code, out, err = kv(agent, "export", prefix, token=token_for(agent, rules))
    assert (code, [row["key"] for row in json.loads(out)], err) == (0, ["app/a"], "")


def test_anonymous_token_is_not_told_what_is_hidden_so_export_and_status_fail():
    with Agent(acl=ACL) as agent:
        kv(agent, "put", "app/a", "1", token=ROOT)
        rules = READS_APP + ' node_prefix "" { policy = "read" } service "consul" { policy = "read" }'
        rules += ' agent_prefix "" { policy = "read" }'
        agent.client.acl.create_policy("guest", rules, token=ROOT)
        words = "acl", "token", "update", "-id=00000000-0000-0000-0000-000000000002", "-policy-name=guest"
        assert consul(str(agent.http), *words, CONSUL_HTTP_TOKEN=ROOT)[0] == 0
        assert kv(agent, "export", "app/")[0] == 0
        assert kv(agent, "export", "app")[:2] == kv(agent, "export", "app", token="anonymous")[:2] == (1, "")
        code, out, _ = consul(str(agent.http), "status")
        assert code == 1 and "ACLs hide" in out
        agent.send(
            "PUT", f"/v1/agent/token/default?token={ROOT}", json.dumps({"Token": token_for(agent, rules)}).encode()
        )
        assert kv(agent, "export", "app")[0] == 0
        assert consul(str(agent.http), "status")[0] == 0


@pytest.mark.parametrize("servers", [[], [{"ServiceMeta": {"version": "1.10.11"}}]])
def test_export_cannot_find_out_from_servers_that_never_tell(servers):
    def answer(method, target, *_):
        return 200, [{"Allow": False}] if method == "POST" else servers if "catalog" in target else []

    code, out, err, _ = run_command(["kv", "export", "-token=t", "app"], answer)
    assert (code, out) == (1, "") and "the token may not read all keys" in err


def test_status_fails_only_if_it_cannot_see_what_it_was_asked_for():
    with Agent(acl=ACL) as agent:
        for name in ("web", "db"):
            agent.send(
                "PUT",
                f"/v1/catalog/register?token={ROOT}",
                json.dumps({"Node": "n", "Address": "192.0.2.1", "Service": {"Service": name}}).encode(),
            )
        narrow = token_for(agent, 'node_prefix "" { policy = "read" } service "web" { policy = "read" }')
        code, out, _ = consul(str(agent.http), "status", CONSUL_HTTP_TOKEN=narrow)
        assert code == 1 and "ACLs hide" in out
        assert consul(str(agent.http), "status", "web", CONSUL_HTTP_TOKEN=narrow)[0] == 0
        assert consul(str(agent.http), "status", CONSUL_HTTP_TOKEN=token_for(agent, READS_CATALOG))[0] == 0


@pytest.mark.parametrize(
    "rules", ["", 'key_prefix "app/" { policy = "read" }', READS_ALL + ' key "secret/b" { policy = "deny" }']
)
def test_export_that_may_be_incomplete_fails_and_prints_no_key(agent, rules):
    code, out, err = kv(agent, "export", token=rules and token_for(agent, rules))
    assert (code, out) == (1, "") and "Pass -partial" in err


def test_export_fails_if_it_cannot_find_out_what_the_token_may_read():
    answers = {"GET": (404, b""), "POST": (500, b"why")}
    code, out, err, _ = run_command(["kv", "export", "-token=t"], lambda method, *_: answers[method])
    assert (code, out) == (1, "") and "permissions could not be determined: Unexpected response code: 500 (why)" in err


@pytest.mark.parametrize("flags", [(), ("-recurse",), ("-keys",)])
def test_denied_read_shows_reason(agent, flags):
    refusal = "Error querying Consul agent: Unexpected response code: 403 (ACL not found)\n"
    assert kv(agent, "get", *flags, "app/a", token="unknown") == (1, "", refusal)


@pytest.fixture
def refused_watch(monkeypatch):
    """The log of a watch with an unknown token, which is interrupted in its first pause."""
    handlers = {}
    monkeypatch.setattr(signal, "signal", handlers.__setitem__)
    monkeypatch.setattr(watch, "time", SimpleNamespace(sleep=lambda _: handlers[signal.SIGINT](signal.SIGINT, None)))
    return lambda agent, *flags: consul(str(agent.http), "watch", "-token=unknown", *flags)[2]


@pytest.mark.parametrize("flags", [("-type=key", "-key=a"), ("-type=keyprefix", "-prefix=a")])
def test_denied_watch_shows_reason_and_retry(agent, refused_watch, flags):
    assert refused_watch(agent, *flags).endswith('error="Unexpected response code: 403 (ACL not found)" retry=5s\n')


def test_exec_shows_why_it_cannot_read_a_result(monkeypatch):
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    listings = [(500, b"the end"), (200, ["_rexec/s/n1/exit"])]

    def answer(method, target, *_):
        if method == "GET" and target.startswith("/v1/kv/"):
            return listings.pop() if "keys" in target else (403, b"why")
        return 200, True if "acquire" in target else {"ID": "s", "Config": {"Datacenter": "dc1", "NodeName": "n1"}}

    err = run_command(["exec", "-wait=60s", "-wait-repl=1ms", "true"], answer)[2]
    assert "Failed to read key '_rexec/s/n1/exit': Unexpected response code: 403 (why)\n" in err


def test_read_without_token_warns_of_anonymous_deny_rule_under_default_allow():
    with Agent(acl={**ACL, "default_policy": "allow"}) as agent:
        assert kv(agent, "put", "secret/b", "1")[0] == 0
        assert kv(agent, "get", "-keys") == (0, "secret/\n", "")
        agent.client.acl.create_policy("hide", 'key_prefix "secret/" { policy = "deny" }', token=ROOT)
        words = "acl", "token", "update", "-id=00000000-0000-0000-0000-000000000002", "-policy-name=hide"
        assert consul(str(agent.http), *words, CONSUL_HTTP_TOKEN=ROOT)[0] == 0
        warning = f"{INCOMPLETE_WARNING}no token was given, and ACLs do not allow reading all keys\n"
        assert kv(agent, "get", "-keys") == kv(agent, "get", "-recurse") == (0, "", warning)


@pytest.mark.parametrize("config", [{}, {"http_config": {"allow_write_http_from": ["192.0.2.0/24"]}}])
def test_read_without_acls_gets_no_warning(config):
    with Agent(**config) as agent:
        assert kv(agent, "get", "-recurse") == (0, "", "")
        assert kv(agent, "export") == (0, "[]\n", "")


@pytest.mark.parametrize("prefix", [".", "app/.."])
def test_export_explains_a_prefix_that_no_url_can_name(agent, prefix):
    code, out, err = kv(agent, "export", prefix, token=ROOT)
    assert (code, out) == (1, "") and "an agent redirects any name" in err


def test_history_tells_a_reader_that_earlier_values_need_a_permission():
    with Agent(acl=ACL) as agent:
        for value in ("first", "second"):
            assert kv(agent, "put", "app/a", value, token=ROOT)[0] == 0
        reader = token_for(agent, READS_ALL)
        for flags in ((), ("-diff",)):
            out = kv(agent, "history", *flags, "app/a", token=reader)[1]
            assert "(needs key:write)" in out and "second" in out and "not kept" not in out
        first = agent.client.kv.history("app/a", token=ROOT)[0]
        assert first.value == b"first"
        assert "lacks key:write" in kv(agent, "rollback", "app/a", str(first.index), token=reader)[2]
