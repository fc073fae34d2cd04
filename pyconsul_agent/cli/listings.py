"""Reads lists for commands, and explains what ACLs hide or deny."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.http_api import API, APIError, decode_body, expect_ok

ANONYMOUS_ADVICE = (
    "No token was given, and ACLs hide everything from callers without one. Use -token-file or "
    "CONSUL_HTTP_TOKEN_FILE. On an enrolled server, root can use /var/lib/pyconsul/admin.token, "
    "or /data/admin.token in a container."
)


def read_listing(context: Context, error_prefix: str, list_call: Call[Any], api: API | None = None) -> Any:
    """Return the decoded response, and warn if it is empty and ACLs may be the cause. Raises Failure."""
    api = api or context.api()
    with fail_on_error(error_prefix, APIError):
        reply = expect_ok(api.reply(list_call))
        rows = decode_body(reply.body)
    if not rows and (reason := hidden_results_reason(api, reply)):
        context.print_error(reason)
    return rows


def hidden_results_reason(api: API, reply: Reply) -> str | None:
    """Return why ACLs may have emptied a response, or None if there is no sign of that."""
    if reply.is_filtered:
        return "ACLs hide the results from this token."
    if reply.is_filtered is None and not api.connection.token:
        return ANONYMOUS_ADVICE
    return None


def denial_advice(api: API, status: int, permission: str) -> str:
    """Return a line to append to an error with this status, or "" if ACLs did not cause it."""
    if status != HTTPStatus.FORBIDDEN:
        return ""
    api.contact.reset()  # this advice replaces the general one
    if api.connection.token:
        return f"\nThis command requires a valid token with {permission}."
    return f"\n{ANONYMOUS_ADVICE}"


@contextmanager
def fail_on_api_error(api: API, permission: str, error_prefix: str) -> Iterator[None]:
    """Turn an APIError into a Failure.

    For an ACL denial, the message names the missing token or the `permission` permission.
    """
    try:
        yield
    except APIError as error:
        raise Failure(f"{error_prefix}: {error}{denial_advice(api, error.status, permission)}") from None
