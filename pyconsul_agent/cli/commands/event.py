"""`event`: fire a user event."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.api.endpoints.events import Events
from pyconsul_agent.cli.command import CONNECTION, Command, Context
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
lazy from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp


def recipient_filters(context: Context) -> dict[str, str]:
    """Return the flags that select an event's recipients, as query parameters. Raises Failure."""
    query = {flag: context.text(flag) for flag in ("node", "service", "tag") if context.text(flag)}
    for flag, pattern in query.items():
        with fail_on_error(f"Failed to compile {flag} filter regexp", BadRegexp):
            compile_regexp(pattern)
    if "tag" in query and "service" not in query:
        raise Failure("Cannot provide tag filter without service filter.")
    return query


def run(context: Context, arguments: Sequence[str]) -> int:
    """Fire the event and print its ID."""
    name = context.text("name")
    if not name:
        return context.usage_error("Event name must be specified")
    query = recipient_filters(context)
    if len(arguments) > 1:
        return context.usage_error("Too many command line arguments.")
    api = context.api()
    api.perform("Error querying Consul agent", call(LocalAgent.info))
    payload = arguments[0].encode("utf-8", "surrogateescape") if arguments else b""
    event = api.read("Error firing event", call(Events.fire, name, payload).with_query(query))
    context.print_line(f"Event ID: {event.get('ID', '')}")
    return 0


EVENT = Command(
    "consul event [options] [payload]",
    "Sends a user event through the cluster by gossip. Delivery and order are not guaranteed.",
    run,
    (
        Flag("name", "string", "Name of the event."),
        Flag("node", "string", "Target only nodes whose names match this regular expression."),
        Flag("service", "string", "Target only nodes that run a service matching this regular expression."),
        Flag("tag", "string", "Target only services with a tag matching this regular expression. Requires -service."),
    ),
    shared_flags=(CONNECTION,),
)
