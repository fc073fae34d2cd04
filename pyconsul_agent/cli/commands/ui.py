"""`ui`: prints the URL of the web interface, including a single-use login code."""

from __future__ import annotations

import getpass
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.cli.command import CONNECTION, Command, Context
from pyconsul_agent.cli.commands.cluster import ADMIN_FILE, DATA_DIR_FLAG
from pyconsul_agent.cli.failures import Failure, check_max_arguments, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError, call, decode_body, expect_ok
from pyconsul_agent.cli.recovery_token import candidate_clients

PERMISSION_HINT = "run this as root on a server, or provide a token with acl:write"


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print only the login URL to standard output."""
    check_max_arguments(arguments, 0)
    with fail_on_error("Error", APIError):
        api, agent_info = _first_accepted_client(context)
        ui_config = (agent_info.get("DebugConfig") or {}).get("UIConfig") or {}
        if not ui_config.get("Enabled", True):
            raise Failure(
                "Error: this agent does not serve the web interface: set ui_config { enabled = true } and reload it"
            )
        if api.connection.unix_path:
            raise Failure("Error: a browser cannot open a Unix socket: pass -http-addr with a host and a port")
        path = f"/{ui_config.get('ContentPath', 'ui').strip('/')}/".replace("//", "/")
        address = api.url(Call("GET", quote(path), bytes, {}))
        response = api.reply(command_calls.login_code(_user_name(context)))
        if response.status == 404:
            context.print_line(address)
            context.err.write("This URL does not log you in: only enrolled agents create login codes.\n")
            return 0
        if response.status == 403:
            raise Failure(f"Error: the token is not permitted to create a login code: {PERMISSION_HINT}")
        login = decode_body(expect_ok(response).body)
    context.print_line(f"{address}#login={login['Code']}")
    context.err.write(
        f"This URL logs in one browser as an administrator, and is valid for {login['TTL'] // 60} minutes.\n"
    )
    return 0


def _user_name(context: Context) -> str:
    """Return the name of the person who runs this command, even under sudo."""
    names = (
        context.environ.get(variable, "") for variable in ("SUDO_USER", "DOAS_USER", "LOGNAME", "USER", "USERNAME")
    )
    if name := context.text("user") or next(filter(None, names), ""):
        return name
    try:
        return getpass.getuser()
    except KeyError, OSError:  # the user ID has no name, as in many containers
        return ""


def _first_accepted_client(context: Context) -> tuple[API, Any]:
    """Return the first API client that the agent accepts, and the agent's `/v1/agent/self` response.

    Raises APIError or Failure.
    """
    problems: list[str] = []
    for api in candidate_clients(context, problems, ADMIN_FILE):
        if (response := api.reply(call(LocalAgent.info))).status != 403:
            return api, decode_body(expect_ok(response).body)
    raise Failure(f"Error: {'; '.join([response.body.decode(errors='replace').strip(), *problems, PERMISSION_HINT])}")


UI = Command(
    "consul ui [options]",
    "Prints a URL that logs one browser in to the web interface. The URL contains a single-use code that is valid "
    "for a few minutes. The page exchanges the code for a management token that expires.",
    run,
    (
        DATA_DIR_FLAG,
        Flag("user", "string", "The name that the history shows for this login. Default: your login name."),
    ),
    shared_flags=(CONNECTION,),
)
