"""Tokens that the state store refuses, whatever an endpoint has checked before the command was committed."""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import acl
from pyconsul_agent.state.acl import TokenRules
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.acl import ACLPolicy, ACLToken, ACLTokenPolicyLink

TOKEN = ACLToken(accessor_id="11111111-2222-4333-8444-555555555555", secret_id="secret")
POLICY = ACLPolicy(id="22222222-2222-4333-8444-555555555555", name="policy")


@pytest.fixture
def txn():
    return Store().begin(1, 0.0)


@pytest.mark.parametrize(
    ("token", "rules", "problem"),
    [
        (replace(TOKEN, secret_id=""), TokenRules(), "Missing ACL Token SecretID"),
        (replace(TOKEN, accessor_id=""), TokenRules(), "Missing ACL Token AccessorID"),
        (replace(TOKEN, local=True), TokenRules(from_replication=True), "Cannot replicate local tokens"),
        (replace(TOKEN, auth_method="deleted"), TokenRules(), "No such auth method"),
    ],
)
def test_invalid_token_is_not_stored(txn, token, rules, problem):
    with pytest.raises(RPCError, match=problem):
        acl.put_token(txn, token, rules)
    assert not txn.tables.acl_tokens.rows


def test_legacy_write_cannot_make_a_modern_token_a_management_token(txn):
    acl.put_token(txn, TOKEN, TokenRules())
    legacy_token = ACLToken(secret_id=TOKEN.secret_id, type="management")
    with pytest.raises(RPCError, match="cannot use legacy endpoint to modify a non-legacy token"):
        acl.put_token(txn, legacy_token, TokenRules(legacy=True))


def test_login_token_needs_a_policy_that_still_exists(txn):
    token = replace(TOKEN, policies=(ACLTokenPolicyLink(id=POLICY.id),))
    rules = TokenRules(allow_missing_links=True, prohibit_unprivileged=True)
    with pytest.raises(RPCError, match="Token has no privileges"):
        acl.put_token(txn, token, rules)
    acl.put_policy(txn, POLICY)
    acl.put_token(txn, token, rules)
    assert len(txn.tables.acl_tokens.rows) == 1
