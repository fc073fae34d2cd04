"""Decisions: as a real server recorded them, and as a slow and obvious reference makes them."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.acl.access import evaluate_permission
from pyconsul_agent.acl.authorizer import MANAGE_ALL, authorizer
from pyconsul_agent.acl.policies import NEVER_NS, AuthorizerCache, PolicyText, effective_policies, expires_ns
from pyconsul_agent.acl.rules import LEVELS, parse_rules
from pyconsul_agent.acl.templates import TEMPLATES, agent_recovery_rules, render, service_identity_rules
from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.acl import (
    ACLNodeIdentity,
    ACLPolicy,
    ACLRole,
    ACLRolePolicyLink,
    ACLServiceIdentity,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
)
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.wire.go.gojson_reader import decode
from tests.unit.acl.rules_support import decode_token, recorded_steps


class Recording:
    """The policies, roles and tokens that a recorded scenario has made so far."""

    def __init__(self):
        self.policies = {}
        self.roles = {}
        self.tokens = {}
        self.authorizers = AuthorizerCache(default_allow=False)

    def note(self, step, body):
        """Keep what a step made."""
        do = step["do"]
        if do.startswith("PUT /v1/acl/policy"):
            self.policies[body["ID"]] = decode(ACLPolicy, body)
        elif do.startswith("PUT /v1/acl/role"):
            self.roles[body["ID"]] = decode(ACLRole, body)
        elif do.startswith("DELETE /v1/acl/role"):
            self.roles.clear()
        elif do.startswith("PUT /v1/acl/token"):
            secrets = [name for name, path in step.get("capture", {}).items() if path == "SecretID"]
            self.tokens.update({f"${{{name}}}": decode_token(body) for name in secrets})

    def authorizer(self, token):
        policies = effective_policies(
            self.tokens[token], role=self.roles.get, policy=self.policies.get, datacenter="dc1"
        )
        return self.authorizers.authorizer_for(policies)


@pytest.mark.parametrize("scenario", ["precedence", "identities"])
def test_decisions_match_consul_recording(scenario):
    recording, checked_count = Recording(), 0
    for step, status, body in recorded_steps(scenario):
        if step["do"] != "POST /v1/internal/acl/authorize":
            if status == 200:
                recording.note(step, body)
            continue
        token_authorizer = recording.authorizer(step["token"])
        for question, expected in zip(step["json"], body if status == 200 else step["json"], strict=True):
            words = question["Resource"], question["Access"], question["Segment"]
            if status == 200:
                assert evaluate_permission(token_authorizer, *words) is expected["Allow"], (step["token"], words)
            else:
                with pytest.raises(RPCError) as exc_info:
                    evaluate_permission(token_authorizer, *words)
                assert str(exc_info.value) == body
            checked_count += 1
    assert checked_count > 25


# --- against a reference ------------------------------------------------------------------------------------------

NAMES = st.text("ab/", max_size=4)
KINDS = ("agent", "event", "key", "node", "query", "service", "session")
RULES = st.lists(
    st.tuples(
        st.sampled_from(KINDS),
        st.booleans(),
        NAMES,
        st.sampled_from(["deny", "read", "write", "list"]),
        st.sampled_from(["", "", "deny", "read", "write"]),
    ),
    max_size=8,
)


def as_text(rules):
    """The rules in HCL, without what a kind does not have."""
    lines = []
    for kind, is_prefix, name, policy, intentions in rules:
        policy = "read" if policy == "list" and kind != "key" else policy
        intentions_clause = f' intentions = "{intentions}"' if intentions and kind == "service" else ""
        lines.append(f'{kind}{"_prefix" * is_prefix} "{name}" {{ policy = "{policy}"{intentions_clause} }}')
    return "\n".join(lines)


class Reference:
    """The rules of section 2 of the specification, word by word, over the text of the policies."""

    LINE = re.compile(r'(\w+?)(_prefix)? "(.*?)" \{ policy = "(\w+)"(?: intentions = "(\w+)")? \}')

    def __init__(self, texts, default):
        self.rules = {}
        """(kind, is prefix, name) -> levels that policies give; `intention` is a kind of its own."""
        self.default = default
        intention_levels = {}
        for kind, prefix, name, policy, intentions in self.LINE.findall("\n".join(texts)):
            self.rules.setdefault((kind, bool(prefix), name), []).append(policy)
            if kind == "service":
                intention_levels.setdefault((bool(prefix), name), []).append(intentions)
        for (prefix, name), declared_levels in intention_levels.items():
            given_levels = [level for level in declared_levels if level]
            can_read = self.merged(("service", prefix, name)) in ("read", "write")
            self.rules["intention", prefix, name] = given_levels or ["read" if can_read else "deny"]

    def merged(self, key):
        return next(level for level in ("deny", "write", "list", "read") if level in self.rules[key])

    def level(self, kind, name, *, exact=True):
        if exact and (kind, False, name) in self.rules:
            return self.merged((kind, False, name))
        fitting = [rule for rule in self.rules if rule[0] == kind and rule[1] and name.startswith(rule[2])]
        return self.merged(max(fitting, key=lambda rule: len(rule[2]))) if fitting else self.default

    def allows(self, kind, access, name):
        return LEVELS[self.level(kind, name)] >= LEVELS[access]

    def may_delete_tree(self, start):
        subtree_rules = [rule for rule in self.rules if rule[0] == "key" and rule[2].startswith(start)]
        return self.level("key", start, exact=False) == "write" and all(
            self.merged(rule) == "write" for rule in subtree_rules
        )

    def intention_for_all(self, access):
        """Read takes any rule that gives it, write all; the default counts if no rule is for everything."""
        rules = {rule: self.merged(rule) for rule in self.rules if rule[0] == "intention"}
        levels = [LEVELS[level] for level in rules.values()]
        if ("intention", True, "") not in rules:
            levels.append(LEVELS[self.default])
        return (max if access == "read" else min)(levels) >= LEVELS[access]


@pytest.mark.gate
@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(RULES, max_size=3), st.booleans(), NAMES)
def test_decisions_match_reference_model(policies, default_allow, name):
    texts = [as_text(rules) for rules in policies]
    authz = authorizer([parse_rules(text) for text in texts], default_allow=default_allow)
    reference = Reference(texts, "write" if default_allow else "deny")
    for kind in (*KINDS, "intention"):
        for access in ("read", "list", "write") if kind == "key" else ("read", "write"):
            assert evaluate_permission(authz, kind, access, name) == reference.allows(kind, access, name), (
                kind,
                access,
            )
    assert evaluate_permission(authz, "key", "write-prefix", name) == reference.may_delete_tree(name)
    for access in ("read", "write"):
        assert evaluate_permission(authz, "intention", access, "*") == reference.intention_for_all(access)


def test_management_token_grants_acl_access_but_default_allow_does_not():
    open_to_all = authorizer([], default_allow=True)
    assert open_to_all.operator_write()
    assert open_to_all.key_write_prefix(b"")
    assert not open_to_all.acl_read()
    assert MANAGE_ALL.acl_write()
    assert MANAGE_ALL.service_read_all()


def test_wildcard_check_covers_nonexistent_names():
    authz = authorizer([parse_rules('service_prefix "" { policy = "read" } service "web" { policy = "write" }')],
                       default_allow=False)  # fmt: skip
    assert authz.service_read_all()
    assert not authz.node_read_all()


def test_mesh_and_peering_default_to_operator_rule():
    authz = authorizer([parse_rules('operator = "write" peering = "read"')], default_allow=False)
    assert authz.mesh_write()
    assert authz.peering_read()
    assert not authz.peering_write()


def test_recovery_token_cannot_access_other_agents():
    authz = authorizer([parse_rules(agent_recovery_rules('n"1'))], default_allow=False)
    assert authz.agent_write('n"1')
    assert authz.node_read("other")
    assert not authz.agent_read("other")


# --- from a token to its policies ---------------------------------------------------------------------------------


def test_name_cannot_inject_rules():
    name = 'a" { policy = "write" } operator = "write" node "${b'
    authz = authorizer([parse_rules(service_identity_rules(name))], default_allow=False)
    assert authz.service_write(name)
    assert authz.service_write(f"{name}-sidecar-proxy")
    assert not authz.operator_read()


def test_policy_template_rejects_missing_variable():
    assert authorizer([parse_rules(render(TEMPLATES["builtin/dns"], ""))], default_allow=False).query_read("any")
    with pytest.raises(RPCError, match="builtin/node: the variable name is required"):
        render(TEMPLATES["builtin/node"], "")


def test_policies_apply_only_in_their_datacenters():
    policies = {
        "here": ACLPolicy(rules="a", datacenters=("dc1",)),
        "there": ACLPolicy(rules="b", datacenters=("dc2",)),
        "everywhere": ACLPolicy(rules="c"),
    }
    role = ACLRole(
        policies=(ACLRolePolicyLink(id="everywhere"), ACLRolePolicyLink(id="gone")),
        node_identities=(ACLNodeIdentity(node_name="n", datacenter="dc2"),),
    )
    token = ACLToken(
        policies=(ACLTokenPolicyLink(id="here"), ACLTokenPolicyLink(id="there")),
        roles=(ACLTokenRoleLink(id="role"), ACLTokenRoleLink(id="gone")),
        service_identities=(ACLServiceIdentity(service_name="web", datacenters=("dc1",)),),
    )
    effective = effective_policies(token, role={"role": role}.get, policy=policies.get, datacenter="dc1")
    assert effective == [PolicyText("a"), PolicyText(service_identity_rules("web")), PolicyText("c")]


def test_legacy_tokens_keep_their_rules():
    empty_lookups = {"role": {}.get, "policy": {}.get, "datacenter": "dc1"}
    client = effective_policies(ACLToken(type="client", rules='key "a" { policy = "write" }'), **empty_lookups)
    manager = effective_policies(ACLToken(type="management"), **empty_lookups)
    authorizers = AuthorizerCache(default_allow=False)
    assert authorizers.authorizer_for(client).key_write(b"abc")
    assert not authorizers.authorizer_for(client).key_read(b"b")
    assert authorizers.authorizer_for(manager).acl_write()


def test_tokens_with_the_same_policies_share_an_authorizer():
    authorizers = AuthorizerCache(default_allow=False)
    policy, other = PolicyText('operator = "read"'), PolicyText('operator = "write"')
    assert authorizers.authorizer_for([policy, other]) is authorizers.authorizer_for([policy, other, policy])
    assert authorizers.authorizer_for([policy]) is not authorizers.authorizer_for([other])


def test_token_expires_on_time():
    token = ACLToken(expiration_time=GoTime(unix_seconds=100, nanoseconds=5))
    assert expires_ns(token) == 100_000_000_005
    assert expires_ns(ACLToken()) == NEVER_NS
