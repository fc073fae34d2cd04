"""What the author of a policy is refused and warned of, and that stored policies keep their meaning."""

import pytest

from pyconsul_agent.acl.review import WARNINGS_MAX, lint_policy
from pyconsul_agent.acl.templates import node_identity_rules, service_identity_rules
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.endpoints.acl import policies
from pyconsul_agent.structs.acl_builtin import MANAGEMENT_POLICY, READ_ONLY_POLICY
from tests.support.acl_cluster import rule, simulate

TWO_LEVELS = 'key "a" { policy = "deny" policy = "write" }'


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (TWO_LEVELS, 'key "a" sets policy twice, to "deny" and to "write"'),
        ('key "a" { policy = "deny" Policy = "write" }', 'key "a" sets policy twice'),
        ('{"key": {"a": {"policy": "deny", "policy": "write"}}}', 'key "a" sets policy twice'),
        ('service "s" { policy = "read" intentions = "deny" intentions = "" }', 'service "s" sets intentions twice'),
        ('acl = "deny"\nACL = "write"', 'acl sets its level twice, to "deny" and to "write"'),
    ],
)
def test_rule_setting_policy_twice_is_rejected_but_only_warns_if_stored(text, words):
    with pytest.raises(RPCError, match=words):
        lint_policy(text)
    (warning,) = lint_policy(text, is_stored=True)
    assert words in warning


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (rule("key_prefx", "a", "deny"), 'unknown kind of rule "key_prefx" has no effect; did you mean "key_prefix"?'),
        ('{"namespace": {"a": {"acl": "read"}}}', 'unknown kind of rule "namespace" has no effect'),
        (
            'service "s" { policy = "write" intention = "deny" }',
            'unknown attribute "intention" of service "s" has no effect; did you mean "intentions"?',
        ),
        (
            'node "n" { policy = "read" intentions = "deny" }',
            'unknown attribute "intentions" of node "n" has no effect',
        ),
        (
            'key_prefix { policy = "deny" }',
            'a key_prefix block without a name is a rule for the name "policy"; write key_prefix "NAME" { ... }',
        ),
        (rule("key", "a", "read") + rule("key", "a", "write"), 'key "a" is given twice: "write" overrides "read"'),
        ('operator = "DENY"', 'operator = "DENY" has no effect; write "deny"'),
        (rule("key", "a", "Deny"), '"Deny" in key "a" is overridden by any other rule; write "deny"'),
    ],
)
def test_misleading_rules_produce_warnings(text, warning):
    assert lint_policy(text) == [warning]


def test_ordinary_policies_have_no_warnings():
    texts = (
        MANAGEMENT_POLICY.rules,
        READ_ONLY_POLICY.rules,
        service_identity_rules("web"),
        node_identity_rules("n"),
        "",
    )
    duplicate_rules = 'acl = "read"\nacl = "read"\n' + rule("key", "a", "read") * 2
    assert [lint_policy(text) for text in (*texts, duplicate_rules)] == [[]] * 6


def test_policy_warnings_are_limited_in_count_and_length():
    warnings = lint_policy("".join(f'{"k" * 1000}{number} = "read"\n' for number in range(100)))
    assert (len(warnings), warnings[-1]) == (WARNINGS_MAX + 1, "and more")
    assert max(map(len, warnings)) < 200


def test_stored_invalid_policy_still_works_and_can_be_renamed(monkeypatch):
    async def scenario(site):
        api = await site.server()
        with monkeypatch.context() as earlier_version:
            earlier_version.setattr(policies, "lint_policy", lambda text, is_stored: [])
            secret = await api.token(TWO_LEVELS)
        await api.ok("PUT /v1/snapshot", (await api.ask("GET /v1/snapshot")).body)
        assert await api.ok("PUT /v1/kv/a", token=secret) is True
        stored = await api.ok("GET /v1/acl/policy/name/server-1?warnings")
        assert stored.pop("Warnings") == ['key "a" sets policy twice, to "deny" and to "write"; the last value is used']
        assert stored == await api.ok("GET /v1/acl/policy/name/server-1")
        await api.ok(f"PUT /v1/acl/policy/{stored['ID']}", {"Name": "renamed", "Rules": TWO_LEVELS})
        for line, body in (
            ("PUT /v1/acl/policy", {"Name": "new", "Rules": TWO_LEVELS}),
            (f"PUT /v1/acl/policy/{stored['ID']}", {"Name": "renamed", "Rules": TWO_LEVELS + "\n"}),
            ("PUT /v1/acl/create", {"Rules": TWO_LEVELS}),
        ):
            status, text = await api.said(line, body)
            assert (status, 'key "a" sets policy twice' in text) == (500, True)
        await api.token(rule("key_prefx", "a", "deny"))
        await api.ok("PUT /v1/acl/create", {"Rules": rule("key_prefix", "a", "deny")})
        assert sum("unknown kind of rule" in line for line in site.log) == 2

    simulate(scenario)


def test_legacy_api_rejects_redacted_secret_placeholder():
    async def scenario(site):
        api = await site.server()
        for line in ("PUT /v1/acl/create", "PUT /v1/acl/update"):
            status, text = await api.said(line, {"ID": "<hidden>", "Type": "management"})
            assert (status, "Invalid ACL ID" in text) == (500, True)
        assert await api.said("GET /v1/agent/self", token="<hidden>") == (403, "ACL not found")

    simulate(scenario)
