"""The `join`, `leave`, `force-leave` and `reload` commands, which each send a PUT request to the agent."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.cli.command import CONNECTION, LEGACY, PARTITION, Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError, call
from pyconsul_agent.wire.cloud_join import join_address_problem
lazy from pyconsul_agent.cli import legacy


def run_join(context: Context, addresses: Sequence[str]) -> int:
    """Join each address, and succeed if at least one responds."""
    if not addresses:
        return context.usage_error("At least one address to join must be specified.")
    if refusal := next(filter(None, map(join_address_problem, addresses)), None):
        return context.print_error(refusal)
    if address := context.rpc_address():
        return legacy.join(context, address, addresses)
    api = context.api()
    joined_count = 0
    for address in addresses:
        try:
            api.body(call(LocalAgent.join, address, wan=context.on("wan")))
            joined_count += 1
        except APIError as error:
            context.print_error(f"Error joining address '{address}': {error}")
    if not joined_count:
        return context.print_error("Failed to join any nodes.")
    context.print_line(f"Successfully joined cluster by contacting {joined_count} nodes.")
    return 0


def run_leave(context: Context, arguments: Sequence[str]) -> int:
    """Make the agent leave and stop."""
    if arguments:
        context.print_error(f"Error found unexpected args: [{' '.join(arguments)}]")
        context.out.write(context.usage)
        return 1
    if address := context.rpc_address():
        return legacy.leave(context, address)
    context.api().perform("Error leaving", call(LocalAgent.leave))
    context.print_line("Graceful leave complete")
    return 0


def run_force_leave(context: Context, nodes: Sequence[str]) -> int:
    """Mark a failed member as having left the cluster."""
    if len(nodes) != 1:
        return context.usage_error("A single node name must be specified to force leave.")
    if address := context.rpc_address():
        if context.on("wan"):
            return context.print_error("-wan requires the HTTP API")
        return legacy.force_leave(context, address, nodes[0])
    force_leave_call = call(LocalAgent.force_leave, nodes[0], prune=context.on("prune"))
    context.api().perform("Error force leaving", force_leave_call.with_query({"wan": context.on("wan")}))
    return 0


def run_reload(context: Context, arguments: Sequence[str]) -> int:
    """Make the agent read its configuration again."""
    if address := context.rpc_address():
        return legacy.reload(context, address)
    context.api().perform("Error reloading", call(LocalAgent.reload))
    context.print_line("Configuration reload triggered")
    return 0


JOIN = Command(
    "consul join [options] address ...",
    "Tells a running agent to join a cluster through one or more of the given member addresses.",
    run_join,
    (Flag("wan", "bool", "Join the WAN pool (servers only)."),),
    shared_flags=(CONNECTION, LEGACY, PARTITION),
)
LEAVE = Command(
    "consul leave [options]",
    "Makes the agent leave the cluster gracefully and shut down.",
    run_leave,
    shared_flags=(CONNECTION, LEGACY),
)
FORCE_LEAVE = Command(
    "consul force-leave [options] name",
    "Marks a failed member as left, so that other members stop trying to reach it. "
    "A member that is still alive rejoins.",
    run_force_leave,
    (
        Flag("prune", "bool", "Remove the member from the member list immediately."),
        Flag("wan", "bool", "Act only on the WAN pool, where member names end with the datacenter."),
    ),
    shared_flags=(CONNECTION, LEGACY, PARTITION),
)
RELOAD = Command(
    "consul reload [options]",
    "Reloads the agent's configuration, as SIGHUP does.",
    run_reload,
    shared_flags=(CONNECTION, LEGACY),
)
