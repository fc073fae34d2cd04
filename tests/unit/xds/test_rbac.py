"""RBAC rules, which have no order, decide as intentions do by their precedence."""

import itertools

import pytest

from pyconsul_agent.structs.intention import Intention, IntentionHTTPPermission, IntentionPermission
from pyconsul_agent.xds.invalid_rules import sanitize_permissions
from pyconsul_agent.xds.rbac import rules

PRECEDENCES = (("web", "db", 9), ("*", "db", 8), ("web", "*", 6), ("job", "*", 6), ("*", "*", 5))


def permission_fields(*pairs):
    rows = (
        IntentionPermission(action=action, http=IntentionHTTPPermission(path_prefix=path)) for action, path in pairs
    )
    return {"permissions": tuple(rows)}


CHOICES = (
    None,
    {"action": "allow"},
    {"action": "deny"},
    permission_fields(("allow", "/a/b/c"), ("deny", "/a/b"), ("allow", "/a")),
)


def rule_matches(rule, uri, path):
    kind, inner = next(iter(rule.items()))
    return {
        "any": lambda: inner,
        "not_id": lambda: not rule_matches(inner, uri, path),
        "not_rule": lambda: not rule_matches(inner, uri, path),
        "or_ids": lambda: any(rule_matches(child, uri, path) for child in inner["ids"]),
        "and_rules": lambda: all(rule_matches(child, uri, path) for child in inner["rules"]),
        "authenticated": lambda: uri.endswith(inner["principal_name"]["suffix"]),
        "or_rules": lambda: any(rule_matches(child, uri, path) for child in inner["rules"]),
        "url_path": lambda: rule_matches(inner["path"], uri, path),
        "prefix": lambda: path.startswith(inner),
        "contains": lambda: inner in path,
    }[kind]()


def is_call_allowed(rbac_rules, source, path="/"):
    assert rbac_rules["action"] == "ALLOW"
    uri = f"spiffe://x.consul/ns/default/dc/dc1/svc/{source}"
    return any(
        all(any(rule_matches(rule, uri, path) for rule in policy[side]) for side in ("principals", "permissions"))
        for policy in rbac_rules["policies"].values()
    )


def expected_decision(intentions, source, path, default_allow, is_http):
    exact_match = next((intention for intention in intentions if intention.source_name == source), None)
    if default_allow and exact_match is not None and exact_match.action == "deny":
        return False
    first = next((intention for intention in intentions if intention.source_name in (source, "*")), None)
    if first is None:
        return default_allow
    if not first.permissions:
        return first.action == "allow"
    matching = (
        permission.action == "allow" for permission in first.permissions if path.startswith(permission.http.path_prefix)
    )
    return is_http and next(matching, default_allow)


@pytest.mark.gate
@pytest.mark.parametrize(("default_allow", "is_http"), list(itertools.product((False, True), repeat=2)))
def test_rbac_matches_intentions_for_all_combinations(default_allow, is_http):
    for combination in itertools.product(CHOICES, repeat=len(PRECEDENCES)):
        intentions = [
            Intention(source_name=source, destination_name=destination, precedence=precedence, **fields)
            for (source, destination, precedence), fields in zip(PRECEDENCES, combination, strict=True)
            if fields
        ]
        rbac_rules = rules(intentions[::-1], default_allow=default_allow, is_http=is_http)
        for call in itertools.product(("web", "job", "cobweb"), ("/", "/a", "/a/b", "/a/b/c")):
            assert is_call_allowed(rbac_rules, *call) == expected_decision(intentions, *call, default_allow, is_http), (
                intentions,
                call,
            )


@pytest.mark.parametrize(
    ("default_allow", "to_all", "from_all", "is_allowed"),
    [
        (True, "deny", "allow", False),
        (True, "allow", "deny", False),
        (False, "deny", "allow", True),
        (False, "allow", "deny", False),  # Consul 1.16.4 allows this call, and agrees on the others
    ],
)
def test_conflicting_wildcards_are_no_more_permissive_than_consul(default_allow, to_all, from_all, is_allowed):
    intentions = [
        Intention(source_name="*", destination_name="web", action=from_all, precedence=8),
        Intention(source_name="api", destination_name="*", action=to_all, precedence=6),
    ]
    rbac_rules = rules(intentions, default_allow=default_allow, is_http=False)
    assert (is_call_allowed(rbac_rules, "api"), is_call_allowed(rbac_rules, "job")) == (is_allowed, from_all == "allow")


@pytest.mark.parametrize("path", ["//admin", "/%2fadmin", "/x/..%5cadmin"])
def test_ambiguous_path_cannot_bypass_deny(path):
    intention = Intention(source_name="web", **permission_fields(("deny", "/admin")))
    rbac_rules = rules([intention], default_allow=True, is_http=True)
    assert (is_call_allowed(rbac_rules, "web", path), is_call_allowed(rbac_rules, "web", "/shop")) == (False, True)


def test_source_pattern_matches_certificate_encoding():
    rbac_rules = rules([Intention(source_name="a b.c", action="deny")], default_allow=True, is_http=False)
    assert (is_call_allowed(rbac_rules, "a%20b.c"), is_call_allowed(rbac_rules, "a%20bxc")) == (False, True)


@pytest.mark.parametrize(
    ("action", "regex", "allowed"),
    [("deny", "/admin/(.*", ["/public"]), ("deny", "(/admin|/public", []), ("allow", "/x(", ["/admin/a", "/public"])],
)
def test_invalid_regex_denies_only_affected_requests(action, regex, allowed):
    invalid = IntentionPermission(action=action, http=IntentionHTTPPermission(path_regex=regex))
    web = Intention(source_name="web", permissions=(invalid, *permission_fields(("allow", "/"))["permissions"]))
    rbac_rules = rules([web, Intention(source_name="job", action="allow")], default_allow=False, is_http=True)
    assert [path for path in ("/admin/a", "/public") if is_call_allowed(rbac_rules, "web", path)] == allowed
    assert is_call_allowed(rbac_rules, "job", "/admin/a")


@pytest.mark.parametrize("regex", [r"\C*admin", r"/\pL{1,200}"])
def test_regex_valid_only_for_envoy_is_kept(regex):
    permission = IntentionPermission(action="deny", http=IntentionHTTPPermission(path_regex=regex))
    assert list(sanitize_permissions([permission])) == [permission]
