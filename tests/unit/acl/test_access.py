"""What methods ask of their callers: all declare it, and it is enforced in one way."""

import pytest

from pyconsul_agent.acl.access import ANY_VALID_TOKEN, ANYONE, enforce, needs
from pyconsul_agent.acl.authorizer import MANAGE_ALL, authorizer
from pyconsul_agent.acl.filters import FILTERS, filter_reply
from pyconsul_agent.acl.methods import ACCESS_BY_METHOD, KEY_LIST_POLICY
from pyconsul_agent.acl.rules import parse_rules
from pyconsul_agent.errors import PermissionDenied
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.intention_requests import IntentionMatchEntry, IntentionQueryMatch, IntentionQueryRequest
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import DCSpecificRequest, KeyRequest, KVSRequest, ServiceSpecificRequest

KNOWN_METHODS = methods.METHODS
DENY_ALL = authorizer([], default_allow=False)
WRITER = authorizer(
    [parse_rules('key_prefix "a/" { policy = "write" } key "a/x" { policy = "deny" }')], default_allow=False
)


def test_every_method_declares_its_access():
    assert sorted(KNOWN_METHODS.keys() - ACCESS_BY_METHOD.keys()) == []


def test_filtered_methods_have_filters():
    without = [
        name
        for name, access in {**ACCESS_BY_METHOD, **KEY_LIST_POLICY}.items()
        if access.filter is filter_reply and name in KNOWN_METHODS and KNOWN_METHODS[name].reply not in FILTERS
    ]
    assert without == []


def test_declarations_resolve_fields_of_real_requests():
    """A path that a request does not have would only show when somebody calls."""
    checked_count = 0
    for name, access in ACCESS_BY_METHOD.items():
        if name in KNOWN_METHODS and access.allows is not None:
            request = KNOWN_METHODS[name].request()
            assert access.allows(MANAGE_ALL, request) is True, name
            checked_count += 1
    assert checked_count > 25


def test_invalid_declarations_fail_early():
    with pytest.raises(ValueError, match="service:read: a name is missing"):
        needs("service:read")
    with pytest.raises(ValueError, match="operator:read: a name is not allowed"):
        needs("operator:read", on="name")
    with pytest.raises(AttributeError):
        needs("operator:list")


def test_enforce_raises_declared_permission_denied_message():
    request = DCSpecificRequest()
    assert enforce(ANYONE, DENY_ALL, request)
    assert enforce(ANY_VALID_TOKEN, DENY_ALL, request)
    with pytest.raises(PermissionDenied, match=r"^Permission denied$"):
        enforce(ACCESS_BY_METHOD["Operator.RaftGetConfiguration"], DENY_ALL, request)
    with pytest.raises(PermissionDenied, match=r"^Permission denied: Missing operator:read permissions$"):
        enforce(ACCESS_BY_METHOD["Operator.AutopilotState"], DENY_ALL, request)


def test_tree_delete_requires_write_on_whole_prefix():
    def may(op, key):
        return ACCESS_BY_METHOD["KVS.Apply"].allows(WRITER, KVSRequest(op=op, dir_ent=DirEntry(key=key)))

    assert may("set", b"a/y")
    assert may("delete-tree", b"a/y")
    assert not may("delete-tree", b"a/")
    assert not may("delete", b"a/x")


def test_proxies_of_a_hidden_service_are_denied():
    access = ACCESS_BY_METHOD["Health.ServiceNodes"]
    assert enforce(access, DENY_ALL, ServiceSpecificRequest(service_name="web"))
    with pytest.raises(PermissionDenied):
        enforce(access, DENY_ALL, ServiceSpecificRequest(service_name="web", connect=True))
    assert enforce(access, MANAGE_ALL, ServiceSpecificRequest(service_name="web", ingress=True))


def test_key_listing_can_require_list_permission():
    reader = authorizer([parse_rules('key_prefix "a/" { policy = "read" }')], default_allow=False)
    assert enforce(ACCESS_BY_METHOD["KVS.List"], reader, KeyRequest(key=b"a/"))
    with pytest.raises(PermissionDenied):
        enforce(KEY_LIST_POLICY["KVS.List"], reader, KeyRequest(key=b"a/"))


def test_intention_match_requires_service_read():
    reader = authorizer([parse_rules('service "web" { policy = "read" }')], default_allow=False)

    def may(*names):
        entries = tuple(IntentionMatchEntry(name=name) for name in names)
        request = IntentionQueryRequest(match=IntentionQueryMatch(type="source", entries=entries))
        return ACCESS_BY_METHOD["Intention.Match"].allows(reader, request)

    assert may("web")
    assert not may("web", "db")
