"""`acl translate-rules`: converts rules from before Consul 1.4 to the policy syntax."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.cli.command import CONNECTION, SERVERS, Context
from pyconsul_agent.cli.commands.acl.shared import TOKEN, command, read_nonempty_input
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.errors import DecodeError
lazy from pyconsul_agent.acl.translate import translate

TOKEN_SECRET_FLAG = Flag("token-secret", "bool", "Identify the legacy token by its SecretID.")


def rules_of_token(context: Context, name: str, error_prefix: str) -> str:
    """Return the rules of the legacy token with this accessor ID or, with -token-secret, this secret."""
    if context.on("token-secret"):
        api = context.api().with_token(name.strip())
        read = call(ACL.own_token)
    else:
        api = context.api()
        read = call(ACL.token, TOKEN.full_id(context, name.strip()))
    token = api.read(f"{error_prefix}Error reading token", read)
    if not token.get("Rules"):
        raise Failure(f"{error_prefix}Token is not a legacy token with rules")
    return str(token["Rules"])


def translate_legacy_rules(rules: str, error_prefix: str) -> str:
    """Translate legacy rules into policy rules."""
    with fail_on_error(f"{error_prefix}Failed to parse rules", DecodeError):
        return translate(rules)


def _translate(context: Context, arguments: Sequence[str]) -> None:
    if not arguments:
        raise Failure("Error! Missing TRANSLATE argument")
    if len(arguments) > 1:
        raise Failure(f"Error! Too many arguments: expected 1 got {len(arguments)}")
    if context.on("token-secret") and context.on("token-accessor"):
        raise Failure("Error - cannot specify both -token-secret and -token-accessor")
    text = read_nonempty_input(context, arguments[0], "Error! ")
    if context.on("token-secret") or context.on("token-accessor"):
        text = rules_of_token(context, text, "")
    context.print_line(translate_legacy_rules(text, "Error translating rules: "))


TRANSLATE = command(
    "acl translate-rules [options] TRANSLATE",
    "Prints legacy rules in the current policy syntax. TRANSLATE is the text, @FILE, or - for standard input. With "
    "one of the flags below, it identifies a legacy token.",
    _translate,
    TOKEN_SECRET_FLAG,
    Flag("token-accessor", "bool", "Identify the legacy token by its AccessorID."),
    shared_flags=(CONNECTION, SERVERS),
)
