"""The `acl set-agent-token` command, which sets the tokens that an agent uses for its own requests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.cli.command import CONNECTION, SERVERS, Context
from pyconsul_agent.cli.commands.acl.shared import command, read_nonempty_input
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.wire.go.gotypes import quote

TOKEN_TYPES: dict[str, Any] = {
    "default": "default",
    "agent": "agent",
    "master": "agent_master",
    "recovery": "agent_master",
    "replication": "replication",
    "config_file_service_registration": "config_file_service_registration",
    "dns": "dns",
}
"""The HTTP API's name for each token type."""


def _set(context: Context, arguments: Sequence[str]) -> None:
    if not arguments:
        raise Failure("Error! Missing TYPE and TOKEN arguments")
    if len(arguments) == 1:
        raise Failure(
            "Error! Missing TOKEN argument" if arguments[0] in TOKEN_TYPES else "Error! MISSING TYPE argument"
        )
    if len(arguments) > 2:
        raise Failure(f"Error! Too many arguments: expected 2 got {len(arguments)}")
    kind, source = arguments
    if kind not in TOKEN_TYPES:
        raise Failure("Unknown token type")
    # compat: Consul treats a file's trailing newline as part of the secret.
    secret = read_nonempty_input(context, source, "Error! ").strip()
    if not secret.isprintable():  # such as the whole output of `acl token create`
        raise Failure("Error! The token contains line breaks or control characters; pass only the SecretID")
    context.api().perform(
        f"Failed to set ACL token {quote(kind)}", call(LocalAgent.set_token, TOKEN_TYPES[kind], secret)
    )
    context.print_line(f"ACL token {quote(kind)} set successfully")


SET = command(
    "acl set-agent-token [options] TYPE TOKEN",
    "Sets a token for one agent's own use. It survives a restart only with acl.enable_token_persistence. "
    f"TOKEN is a secret, @FILE, or - for standard input. TYPE is one of: {', '.join(TOKEN_TYPES)}.",
    _set,
    shared_flags=(CONNECTION, SERVERS),
)
