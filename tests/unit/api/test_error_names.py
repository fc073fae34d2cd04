"""A user's names never choose the exception, or whether a write's outcome is known."""

import pytest

from pyconsul_agent import Txn, sync
from pyconsul_agent.api.errors import (
    APIError,
    BadRequest,
    NoLeader,
    NotFound,
    PermissionDenied,
    RateLimited,
    TokenNotFound,
    TransactionFailed,
    error_for_response,
)
from pyconsul_agent.wire.go.gotypes import quote

CAUSES = [
    "API rate limit",
    "No cluster leader",
    "leadership lost",
    "ACL not found",
    "ACL support disabled",
    "No path to datacenter",
    "Unknown check",
    "must work",
    "storage quota exceeded: ",
    "cannot unmarshal string into Go value of type int",
]
NAMES = [
    shape.format(cause)
    for cause in CAUSES
    for shape in ("{}", "it's {}", "users' {}", "'a' {} 'b'", 'a" {} "b', "{}\\")
]


def outcome(status, message, target="/v1/x"):
    error = error_for_response("PUT", target, status, message.encode())
    return type(error), error.outcome_unknown


@pytest.mark.parametrize(
    ("status", "template", "expected"),
    [
        (500, "Unknown check {quoted}", NotFound),
        (500, "CheckID {quoted} does not have associated TTL", NotFound),
        (500, "rpc error making call: Unknown service ID '{name}' for check ID '{name}'", NotFound),
        (500, "Check '{name}' is in critical state", APIError),
        (500, "name '{name}' aliases an existing query name", BadRequest),
        (500, "invalid config entry kind: {name}", BadRequest),
        (500, "Invalid Service Meta for node {name} and serviceID {name}: Key is too long", BadRequest),
        (500, "failed inserting node: Node name {name} is reserved by node 1", APIError),
        (500, "failed to read {quoted}: No cluster leader", NoLeader),
        (500, "failed to sign for {quoted}: Rate limit reached, try again later", RateLimited),
        (
            403,
            "Permission denied: token with AccessorID '1' lacks permission 'key:write' on {quoted}",
            PermissionDenied,
        ),
        (403, "Permission denied: Missing service:write on {name}", PermissionDenied),
        (403, "ACL not found: auth method {quoted} not found", TokenNotFound),
    ],
)
def test_name_in_a_message_does_not_change_the_error(status, template, expected):
    ordinary = outcome(status, template.format(name="web", quoted='"web"'))
    assert ordinary[0] is expected
    for name in NAMES:
        assert outcome(status, template.format(name=name, quoted=quote(name))) == ordinary, name


def test_truncated_name_does_not_change_the_error():
    assert outcome(500, "Unknown check " + quote("rate limit " * 1000)) == (NotFound, False)


@pytest.mark.parametrize("body", ["", "<html>Bad Gateway</html>"])
def test_path_does_not_change_the_error_of_a_proxy(body):
    assert outcome(502, body, "/v1/kv/rate%20limit") == (APIError, True)


def test_message_keeps_the_name():
    assert str(error_for_response("PUT", "/v1/x", 500, b'Unknown check "rate limit"')) == 'Unknown check "rate limit"'


@pytest.mark.parametrize("name", ["Permission denied", 'a" Permission denied, rate limit "b'])
def test_agent_and_client_agree_on_where_a_name_ends(consul, name):
    with sync.Consul(consul.url) as client:
        with pytest.raises(NotFound):
            client.agent.update_check(name, "passing")
        with pytest.raises(TransactionFailed) as caught:
            client.txn([Txn.get(name)])
        assert not isinstance(caught.value, PermissionDenied)
