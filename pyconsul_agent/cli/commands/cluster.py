"""`cluster`: join tokens, removal and rotations of a cluster that was founded with `agent -init`."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.failures import Failure, at_most, failing
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError
from pyconsul_agent.cli.recovery_token import DEFAULT_FOLDERS, clients
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.wire.go.gotypes import parse_duration
from pyconsul_agent.wire.join_token import ID_CHARACTERS, digest_of, parse_join_token

PREFIX = "/v1/operator/enrollment/"
ADMIN_FILE = "admin.token"
DATA_DIR = Flag(
    "data-dir",
    "string",
    f"A server's data directory: its {ADMIN_FILE} is used. Without this flag and without a token, "
    f"{', '.join(DEFAULT_FOLDERS)} are tried for an agent on loopback.",
    shown="path",
)


def _ask(context: Context, method: str, name: str, body: Mapping[str, object] | None = None) -> Any:
    """The JSON of the answer. Raises APIError."""
    problems: list[str] = []
    for api in clients(context, problems, ADMIN_FILE):
        answer = api.request(method, PREFIX + name, None, None if body is None else json.dumps(body).encode())
        if answer.status != 403:
            break
    if answer.status == 200:
        return answer.json()
    cause = answer.body.decode(errors="replace").replace("rpc error making call: ", "").strip()
    if answer.status == 403:
        cause = "; ".join([cause, *problems, "run this on a server with -data-dir, or give a token with acl:write"])
    elif answer.status == 404:
        cause = "this agent is not enrolled: its cluster was not founded with `agent -init`"
    raise APIError(cause, answer.status)


def run_token(context: Context, arguments: Sequence[str]) -> int:
    """Make a join token, list them, or revoke one."""
    at_most(arguments, 0)
    making = context.given.keys() & {"server", "ttl", "uses"}
    if bool(making) + context.on("list") + ("revoke" in context.given) > 1:
        raise Failure("-list, -revoke and the flags of a new token exclude each other")
    with failing("Error", APIError):
        if context.on("list"):
            context.say(_table(_ask(context, "GET", "tokens")["Tokens"]))
        elif "revoke" in context.given:
            revoked = _ask(context, "DELETE", "tokens", {"Subject": _id_of(context.text("revoke"))})
            context.say(f"Revoked {revoked['ID']}. Machines that enrolled with it stay members: {revoked['Uses']}")
        else:
            role, ttl_s = "server" if context.on("server") else "client", seconds(parse_duration(context.text("ttl")))
            wanted = {"Subject": role, "TTL": int(ttl_s), "Uses": context.number("uses")}
            context.say(_ask(context, "POST", "tokens", wanted)["Token"])
    return 0


def _id_of(text: str) -> str:
    """Of a whole token, or the text itself."""
    if len(text) <= ID_CHARACTERS:
        return text
    try:
        return digest_of(parse_join_token(text).secret)[:ID_CHARACTERS]
    except DecodeError as error:
        raise Failure(f"-revoke takes an ID of -list or a join token; as a token, {error.reason}") from None


def _table(tokens: Sequence[Mapping[str, Any]]) -> str:
    rows = [["ID", "Role", "Expires", "Uses"]]
    for each in tokens:
        ends = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(each["Ends"]))
        most = f" of {each['UsesMax']}" if each["UsesMax"] else ""
        rows.append([each["ID"], each["Role"], ends, f"{each['Uses']}{most}"])
    return columnize(rows)


TOKEN = Command(
    "consul cluster token [options]",
    "Prints a new join token, for `agent -join-token`, alone on standard output.",
    run_token,
    (
        DATA_DIR,
        Flag("list", "bool", "List the join tokens that have not expired."),
        Flag("revoke", "string", "Revoke a join token, given by its ID or whole.", shown="id"),
        Flag("server", "bool", "Make a token for servers, not for clients."),
        Flag("ttl", "duration", "How long machines can enroll with it.", "24h"),
        Flag("uses", "uint", "How many machines can enroll with it; 0 is any number."),
    ),
    groups="C",
)
