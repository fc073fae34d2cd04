"""Prints the final report of `install`: the health of the new service, and next steps for the operator."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.cluster import ADMIN_FILE
from pyconsul_agent.cli.commands.troubleshoot import (
    ALIVE,
    RESPONSE_TIMEOUT_S,
    Outcome,
    diagnose_agent,
    dial_member,
    print_outcome,
)
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Value
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.recovery_token import FILE_NAME, candidate_clients
from pyconsul_agent.config.options import Options, Ports
from pyconsul_agent.primitives.hostport import dialable_host, endpoint

PAUSE_S = 0.25
TOKEN_HOURS = 24
SERVER_TOKEN_USES = 2
"""Enough for a cluster of three, after which the printed token opens nothing. A server gets all of the secrets."""
TOKEN_VARIABLES = ("CONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE")
TOKEN_ATTEMPTS_MAX = 40
"""The maximum number of attempts to create a join token.

Retries are needed because admin.token is written shortly after the first election.
"""


def _clients(context: Context, options: Options, token_file: str, *, keeps_token: bool = False) -> Iterator[API]:
    """Return clients for the service. The caller's CONSUL_ variables apply only if the service has no plain HTTP."""
    environ = context.environ
    if options.ports.http > 0 and options.resolved.http:
        host = options.resolved.http[0]
        address = host if host.startswith("unix:") else endpoint(dialable_host(host), options.ports.http)
        environ = {name: value for name, value in environ.items() if keeps_token and name in TOKEN_VARIABLES}
        environ["CONSUL_HTTP_ADDR"] = address
    values: dict[str, Value] = {"data-dir": options.data_dir, "token": "", "token-file": ""}
    local_context = dataclasses.replace(context, environ=environ, values=values)
    return (
        dataclasses.replace(api, timeout_s=RESPONSE_TIMEOUT_S)
        for api in candidate_clients(local_context, [], token_file)
    )


def operator_client(context: Context, options: Options) -> API:
    """Return an API client for the service, using admin.token on an enrolled server or else the caller's token."""
    return next(_clients(context, options, ADMIN_FILE, keeps_token=options.enrolled is None))


def diagnose_service(context: Context, options: Options) -> Outcome:
    """Run the `troubleshoot` checks against the service once."""
    return diagnose_agent(_clients(context, options, FILE_NAME), dial_member)


def report(context: Context, options: Options, outcome: Outcome, *, has_created_cluster: bool) -> int:
    """Report the service's state, and return the exit code. Raises Failure."""
    if outcome.is_broken or outcome.seen is None:
        print_outcome(context, outcome)
        return context.print_error("The service is installed and keeps running, but `troubleshoot` reports problems")
    if not has_created_cluster:
        alive_count = sum(state == ALIVE for state in outcome.seen.members.values())
        role = "server" if options.server else "client"
        context.print_line(
            f"{options.node_name} is running as a {role} of {options.datacenter}, a cluster of {alive_count}."
        )
        if context.given.get("init"):
            context.print_line(
                "The cluster already exists. `sudo pyconsul cluster token` prints a token for another machine."
            )
        return 0
    tokens = {role: _join_token(context, options, role) for role in ("server", "client")}
    context.print_line(
        f"Cluster {options.datacenter} is running, with TLS, ACLs and gossip encryption. "
        f"To add machines within {TOKEN_HOURS} hours:"
    )
    command = f"sudo pyconsul install {' '.join(_join_flags(options))} -join-token-file /dev/stdin"
    for role, token in tokens.items():
        context.print_line(f"  a {role}:  echo {token} | {command}")  # sudo logs its arguments, but not its input
    context.print_line(
        f"The first command adds {SERVER_TOKEN_USES} servers. For each further one, run "
        "`sudo pyconsul cluster token -server -uses 1`."
    )
    context.print_line(f"Keep a copy of {options.data_dir}/backup.key: you need it to restore backups.")
    return 0


def _join_token(context: Context, options: Options, role: str) -> str:
    terms = {"Subject": role, "TTL": TOKEN_HOURS * 3600, "Uses": SERVER_TOKEN_USES if role == "server" else 0}
    create_call = command_calls.enrollment("POST", "tokens", terms)
    for _ in range(TOKEN_ATTEMPTS_MAX):
        try:
            api = next(_clients(context, options, ADMIN_FILE))
            return str(api.json(create_call)["Token"])
        except APIError as error:
            cause = str(error)
        time.sleep(PAUSE_S)
    raise Failure(
        f"Error: the service is running, but no join token could be created; try `pyconsul cluster token`: {cause}"
    )


def _join_flags(options: Options) -> Iterator[str]:
    """Yield the flags that another machine needs to find this cluster."""
    host = options.resolved.advertise
    defaults = Ports()
    yield (
        f"-retry-join {host if options.ports.serf_lan == defaults.serf_lan else endpoint(host, options.ports.serf_lan)}"
    )
    if options.ports.server != defaults.server:
        yield f"-server-port {options.ports.server}"
    if options.datacenter != "dc1":
        yield f"-datacenter {options.datacenter}"
    if (domain := options.domain.strip(".")) != "consul":
        yield f"-domain {domain}"
