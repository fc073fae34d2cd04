"""The text of an error that crossed an RPC gives it its class."""

import pytest

from pyconsul_agent import errors
from pyconsul_agent.acl.resolved import ACLS_DISABLED_ERROR
from pyconsul_agent.state.acl import BOOTSTRAP_NOT_ALLOWED
from pyconsul_agent.structs.connect_ca import RATE_LIMITED
from pyconsul_agent.wire import netrpc


@pytest.mark.parametrize(
    ("sent", "kind"),
    [
        (errors.PermissionDenied(), errors.Forbidden),
        (errors.TokenNotFound(), errors.UnknownToken),
        (ACLS_DISABLED_ERROR, errors.ACLsDisabled),
        (netrpc.unknown_method_text("Catalog.Later", {"Catalog"}), errors.UnknownMethod),
        (RATE_LIMITED, errors.SigningRateLimited),
        (str(errors.RPCRateExceeded()), errors.TooManyCalls),
        (errors.RETRY_ELSEWHERE, errors.TooManyCalls),
        (errors.RETRY_LATER, errors.LeaderBusy),
        ("failed inserting check: Missing service registration", errors.NotRegistered),
        (errors.NoLeader(), errors.NoLeader),
        (errors.NoPathToDatacenter(), errors.NoPathToDatacenter),
        (netrpc.EOF, errors.Disconnected),
        ("Query not found", errors.UnknownQuery),
        ("Sources[0].LegacyID: cannot set this field", errors.LegacyIDRefused),
        (f"{BOOTSTRAP_NOT_ALLOWED} (reset index: 7)", errors.BootstrapOver),
        ("Must provide key", errors.RPCError),
    ],
)
def test_error_keeps_class_and_message_after_two_hops(sent, kind):
    text = netrpc.call_error_text(netrpc.call_error_text(str(sent)))
    error = errors.RPCError(text)
    assert (type(error), str(error)) == (kind, text)


@pytest.mark.parametrize(
    ("text", "read", "write"),
    [
        ("No cluster leader", True, True),
        ("rpc error making call: No cluster leader", True, True),
        ("please resubmit call for rechunking", True, True),
        ("rpc error making call: EOF", True, False),
        ("EOF", True, False),
        ("rpc error making call: stream closed", True, False),
        ("session shutdown", True, False),
        (netrpc.dial_error_text("tls: EOF"), True, False),
        (netrpc.dial_error_text("connection refused"), False, False),
        ("Permission denied: token lacks permission 'key:read' on \"No cluster leader\"", False, False),
        ("unexpected EOF of file", False, False),
        ("Must provide node", False, False),
        ("leadership lost while committing log", False, False),
        ("node is not the leader", False, False),
        ("rpc error making call: raft apply failed: leadership transfer in progress", True, True),
        ("leadership transfer in progress", False, False),
        ('raft apply failed: invalid session "raft apply failed: leadership transfer in progress"', False, False),
    ],
)
def test_retryable_errors_are_classified(text, read, write):
    assert errors.RPCError(text).may_retry(is_read=True) is read
    assert errors.RPCError(text).may_retry(is_read=False) is write


@pytest.mark.parametrize(
    "text", [netrpc.dial_error_text("connection refused"), netrpc.stream_failed("session shutdown")]
)
def test_unsent_status_does_not_cross_hops(text):
    assert isinstance(errors.RPCError(text), errors.Unsent)
    assert not isinstance(errors.RPCError(netrpc.call_error_text(text)), errors.Unsent)
