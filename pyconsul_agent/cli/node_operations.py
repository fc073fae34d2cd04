"""Implements the -node flag of `maint` and `services deregister`, which acts on another machine's agent."""

from __future__ import annotations

from http import HTTPStatus

from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.rows import Document
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import decode_body, expect_ok
from pyconsul_agent.cli.listings import fail_on_api_error

NODE_FLAG = Flag("node", "string", "Act on the agent on this node, instead of the agent that the command connects to.")


def target_node(context: Context) -> str:
    """Return the value of -node, or "" if the flag is not given. Raises Failure if it is given but empty."""
    if "node" in context.given and not context.text("node"):
        raise Failure("-node is empty")
    return context.text("node")


def submit_node_operation(context: Context, error_prefix: str, order: Call[Document]) -> None:
    """Send an operator request to another node's agent, and print any note in the response. Raises Failure."""
    api = context.api()
    with fail_on_api_error(
        api, "service:write on the service" if order.query.get("service") else "node:write on the node", error_prefix
    ):
        reply = api.reply(order)
        if reply.status == HTTPStatus.NOT_FOUND:
            raise Failure(
                f"{error_prefix}: this agent does not support -node. Run the command on that machine instead, "
                "without -node."
            )
        if reply.status == HTTPStatus.CONFLICT:
            raise Failure(f"{error_prefix}: {printable(reply.body.decode('utf-8', 'replace'))}")
        note = decode_body(expect_ok(reply).body)["Note"]
    if note:
        context.err.write(f"{printable(note)}\n")
