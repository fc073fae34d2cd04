"""Texts of policies: what a real server took, refused, and with which words (conformance/golden/http, acl/*)."""

import base64

import pytest

from pyconsul_agent.acl.rules import CHARACTERS_MAX, parse_rules
from pyconsul_agent.acl.translate import translate
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.state.acl import policy_hash, role_hash, token_hash
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole
from pyconsul_agent.structs.acl_builtin import NEWER_MANAGEMENT_POLICY, READ_ONLY_POLICY
from pyconsul_agent.wire.go.gojson_reader import decode
from tests.unit.acl.rules_support import decode_token, recorded_steps

RECORDED_RULES = [
    (step["json"]["Rules"], status, body)
    for name in ("precedence", "policies")
    for step, status, body in recorded_steps(name)
    if step["do"].startswith("PUT /v1/acl/policy") and step.get("json", {}).get("Rules") and "token" in step
]


@pytest.mark.parametrize(
    ("rules", "status", "body"), RECORDED_RULES, ids=[rules[:40] for rules, _, _ in RECORDED_RULES]
)
def test_rule_parsing_matches_recording(rules, status, body):
    if status == 200:
        parse_rules(rules)
    else:
        with pytest.raises(RPCError) as exc_info:
            parse_rules(rules)
        assert str(exc_info.value) == body


def test_json_and_hcl_rules_are_equivalent():
    hcl = """
        key_prefix "a/" { policy = "write" }
        key_prefix "b/" { policy = "read" }
        service "web" { policy = "read" intentions = "write" }
        operator = "read"
    """
    objects = """{"key_prefix": {"a/": {"policy": "write"}, "b/": {"policy": "read"}},
                  "service": {"web": {"policy": "read", "intentions": "write"}}, "operator": "read",}"""
    lists = """{"key_prefix": [{"a/": [{"policy": "write"}]}, {"b/": {"policy": "read"}}],
                "service": [{"web": {"policy": "read", "intentions": "write"}}], "operator": "read"}"""
    expected = parse_rules(hcl)
    for text in (objects, lists):
        parsed = parse_rules(text)
        assert parsed.unnamed == expected.unnamed
        assert {kind: sorted(map(_rule_tuple, rules)) for kind, rules in parsed.named.items()} == {
            kind: sorted(map(_rule_tuple, rules)) for kind, rules in expected.named.items()
        }


def _rule_tuple(rule):
    return rule.name, rule.policy, rule.intentions


def parse_rule_tuples(text, kind, **options):
    return [_rule_tuple(rule) for rule in parse_rules(text, **options).named.get(kind, ())]


def test_file_formatting_does_not_change_rules():
    assert parse_rule_tuples('\ufeffKEY_Prefix "A/" {\r\n  Policy = "read"\r\n}\r\n', "key_prefix") == [
        ("A/", "read", "")
    ]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('{"key": {"a": {"policy": "read"}}', "At 1:34"),
        ('{"a":' * 100_000 + "1" + "}" * 100_000, "CHARACTERS"),
        ('{"a":' * 5_000 + "1" + "}" * 5_000, "nested too deeply"),
        ("a { " * 5_000, "nested too deeply"),
        ("#" * (CHARACTERS_MAX + 1), "CHARACTERS"),
        ('{"key": [["a"]]}', "a rule needs a name"),
        ('key "a" { policy = ["read"] }', "At 1:20: root.key[0].Policy: unknown type for string"),
    ],
)
def test_excessive_rule_text_is_rejected(text, words):
    words = words.replace("CHARACTERS", f"characters long, but the limit is {CHARACTERS_MAX}")
    with pytest.raises(RPCError, match=r"^Failed to parse ACL rules: ") as exc_info:
        parse_rules(text)
    assert words in str(exc_info.value)


def test_legacy_rules_are_prefix_rules():
    """Measured with 1.8.7: kinds that such tokens did not have are ignored, whatever they say."""
    text = 'key "a" { policy = "read" } key_prefix "b" { policy = "nonsense" } acl = "nonsense" operator = "read"'
    parsed = parse_rules(text, legacy=True)
    assert [_rule_tuple(rule) for rule in parsed.named["key_prefix"]] == [("a", "read", "")]
    assert "key" not in parsed.named
    assert parsed.unnamed == {"operator": "read"}
    with pytest.raises(RPCError, match=r'^Invalid key policy: &acl.KeyRule\{Prefix:"x", Policy:"nope", EnterpriseRule'):
        parse_rules('key "x" { policy = "nope" }', legacy=True)


RECORDED_TRANSLATIONS = [
    (step["body"], status, body)
    for step, status, body in recorded_steps("legacy")
    if step["do"] == "POST /v1/acl/rules/translate" and "token" in step
]


@pytest.mark.parametrize(("rules", "status", "body"), RECORDED_TRANSLATIONS)
def test_legacy_rule_translation_matches_recording(rules, status, body):
    if status == 200:
        assert translate(rules) == (body or "")
    else:
        with pytest.raises(DecodeError) as exc_info:
            translate(rules)
        assert f"Bad request: Failed to parse rules: {exc_info.value}" == body


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (
            '# all\nservice "" {\n policy = "write"\n intentions = "read" # some\n}\nkeyring = "read"\noperator="read"',
            '# all\nservice_prefix "" {\n  policy     = "write"\n  intentions = "read" # some\n}\n\n'
            'keyring = "read"\n\noperator = "read"',
        ),
        ('{"key": {"x": {"policy": "read"}}}', 'key_prefix "x" {\n  policy = "read"\n}'),
        ('key "{ # }" {} other "x" {}', 'key_prefix "{ # }" {}\n\nother "x" {}'),
    ],
)
def test_translation_formats_rules_and_keeps_comments(rules, expected):
    """Measured with 1.8.7."""
    assert translate(rules) == expected
    assert translate(expected) == expected


def test_newer_rule_kinds_are_validated():
    assert parse_rules('mesh = "read" peering = "write"').unnamed == {"mesh": "read", "peering": "write"}
    with pytest.raises(RPCError, match='Invalid mesh policy: "list"'):
        parse_rules('mesh = "list"')


def test_builtin_policies_match_consul():
    (policy,) = [
        body
        for step, _, body in recorded_steps("bootstrap")
        if step["do"] == f"GET /v1/acl/policy/{NEWER_MANAGEMENT_POLICY.id}"
    ]
    assert (NEWER_MANAGEMENT_POLICY.name, NEWER_MANAGEMENT_POLICY.description, NEWER_MANAGEMENT_POLICY.rules) == (
        policy["Name"],
        policy["Description"],
        policy["Rules"],
    )
    assert base64.b64encode(policy_hash(NEWER_MANAGEMENT_POLICY)).decode() == policy["Hash"]
    assert parse_rules(READ_ONLY_POLICY.rules).unnamed == dict.fromkeys(
        ("acl", "keyring", "operator", "mesh", "peering"), "read"
    )


def test_hashes_match_consul():
    checked_kinds = set()
    for name in ("identities", "policies", "precedence", "tokens"):
        for step, status, body in recorded_steps(name):
            if status != 200 or not isinstance(body, dict) or not body.get("Hash"):
                continue
            if step["do"].startswith("PUT /v1/acl/policy"):
                assert policy_hash(decode(ACLPolicy, body)) == base64.b64decode(body["Hash"])
            elif step["do"].startswith("PUT /v1/acl/role"):
                assert role_hash(decode(ACLRole, body)) == base64.b64decode(body["Hash"])
            elif step["do"] == "PUT /v1/acl/token":
                assert token_hash(decode_token(body)) == base64.b64decode(body["Hash"])
            else:
                continue
            checked_kinds.add(step["do"].split("/")[3])
    assert checked_kinds == {"policy", "role", "token"}
