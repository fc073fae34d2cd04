"""Reads lists for commands, and explains a list that is empty because ACLs may hide its rows."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import failing
from pyconsul_agent.cli.http_api import API, APIError, decoded, expect_ok

ANONYMOUS_ADVICE = (
    "No token was given, and ACLs hide everything from callers without one. Use -token-file or "
    "CONSUL_HTTP_TOKEN_FILE. On an enrolled server, root can use /var/lib/pyconsul/admin.token."
)


def read_listing(context: Context, failed: str, listing: Call[Any]) -> Any:
    """Return the decoded response, and warn if it is empty and ACLs may be the cause. Raises Failure."""
    api = context.api()
    with failing(failed, APIError):
        reply = expect_ok(api.reply(listing))
        rows = decoded(reply.body)
    if not rows and (reason := why_hidden(api, reply)):
        context.complain(reason)
    return rows


def why_hidden(api: API, reply: Reply) -> str:
    """Return why ACLs may have emptied a response, or an empty text if there is no sign of that."""
    if reply.is_filtered:
        return "ACLs hide the results from this token."
    return ANONYMOUS_ADVICE if reply.is_filtered is None and not api.connection.token else ""
