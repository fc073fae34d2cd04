"""The Consul 0.5 - 0.7 commands over the legacy RPC. They print everything, including errors, to stdout.

They are used when `-rpc-addr` or CONSUL_RPC_ADDR is set, since scripts that set these expect the old output.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Concatenate

from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.ipc_client import DialFailed, IPCClient, IPCError
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.wire.ipc import ForceLeave, Join, Joined, KeyOperation, KeyringAnswer, MemberRow, Members

EXIT_NOTHING_TO_SHOW = 2
AGENT_TYPE_BY_ROLE = {"consul": "server", "node": "client"}


def _with_connection[**More](
    error_prefix: str,
) -> Callable[[Callable[Concatenate[Context, IPCClient, More], int]], Callable[Concatenate[Context, str, More], int]]:
    """Wrap a command that takes a connection so that it takes an address. Errors become one line and exit code 1."""

    def decorate(
        handler: Callable[Concatenate[Context, IPCClient, More], int],
    ) -> Callable[Concatenate[Context, str, More], int]:
        def run(context: Context, address: str, /, *args: More.args, **kwargs: More.kwargs) -> int:
            try:
                with IPCClient(address) as client:
                    return handler(context, client, *args, **kwargs)
            except DialFailed as error:
                context.print_line(f"Error connecting to Consul agent: {error}")
            except IPCError as error:
                context.print_line(f"{error_prefix}: {error}")
            return 1

        return run

    return decorate


@_with_connection("Error retrieving members")
def members(context: Context, client: IPCClient, matches_status: Callable[[str], bool]) -> int:
    """Print the Consul 0.7 member table, sorted by name and without segments. Return 2 if no member matches."""
    command = "members-wan" if context.on("wan") else "members-lan"
    rows = client.ask(command, Members).members or ()
    matching_rows = sorted((row for row in rows if matches_status(row.status)), key=lambda row: row.name)
    if not matching_rows:
        return EXIT_NOTHING_TO_SHOW
    context.print_line(
        columnize(_detailed_rows(matching_rows) if context.on("detailed") else _standard_rows(matching_rows))
    )
    return 0


def _address(row: MemberRow) -> str:
    try:
        ip = ipaddress.ip_address(row.address or b"")
    except ValueError:
        return f"<nil>:{row.port}"
    return endpoint(str(ip), row.port)


def _standard_rows(rows: Sequence[MemberRow]) -> list[list[str]]:
    table = [["Node", "Address", "Status", "Type", "Build", "Protocol", "DC"]]
    for row in rows:
        tags = row.tags or {}
        build = tags.get("build", "").partition(":")[0] if tags.get("build") else "< 0.3"
        line = [row.name, _address(row), row.status]
        kind = AGENT_TYPE_BY_ROLE.get(tags.get("role", ""))
        line += [kind, build, tags.get("vsn", ""), tags.get("dc", "")] if kind else ["unknown", "", "", ""]
        table.append(line)
    return table


def _detailed_rows(rows: Sequence[MemberRow]) -> list[list[str]]:
    table = [["Node", "Address", "Status", "Tags"]]
    for row in rows:
        tags = ",".join(f"{key}={value}" for key, value in sorted((row.tags or {}).items()))
        table.append([row.name, _address(row), row.status, tags])
    return table


@_with_connection("Error joining the cluster")
def join(context: Context, client: IPCClient, addresses: Sequence[str]) -> int:
    """Join with all addresses in one request."""
    reply = client.ask("join", Joined, Join(existing=tuple(addresses), wan=context.on("wan")))
    context.print_line(f"Successfully joined cluster by contacting {reply.num} nodes.")
    return 0


@_with_connection("Error leaving")
def leave(context: Context, client: IPCClient) -> int:
    """Make the agent leave and stop."""
    client.call("leave")
    context.print_line("Graceful leave complete")
    return 0


@_with_connection("Error force leaving")
def force_leave(context: Context, client: IPCClient, node: str) -> int:
    """Mark a failed member as left, printing nothing."""
    client.call("force-leave", ForceLeave(node=node))
    return 0


@_with_connection("Error reloading")
def reload(context: Context, client: IPCClient) -> int:
    """Ask the agent to reload its configuration, without waiting for the result."""
    client.call("reload")
    context.print_line("Configuration reload triggered")
    return 0


@_with_connection("Error querying agent")
def info(context: Context, client: IPCClient) -> int:
    """Print the statistics, sorted by group and key."""
    for group, values in sorted(client.stats().items()):
        context.print_line(f"{group}:")
        for key, value in sorted(values.items()):
            context.print_line(f"\t{key} = {value}")
    return 0


@_with_connection("error")
def keyring(context: Context, client: IPCClient, action: str, text: str) -> int:
    """List, install, use or remove a key. Errors are reported by pool and by node."""
    command = "list-keys" if action == "list" else f"{action}-key"
    relay_factor = context.number("relay-factor")
    body: KeyOperation | None = None
    if action != "list":
        body = KeyOperation(key=context.text(action), relay_factor=relay_factor)
    if action == "list" and relay_factor:
        # Only Consul 0.7 supports the relay factor, which it expects in a request body.
        body = KeyOperation(relay_factor=relay_factor)
    context.print_line(f"==> {text}")
    response = client.ask(command, KeyringAnswer, body)
    pools = [(info.datacenter, info.pool) for info in response.info or ()]
    failed_pools = [info for info in response.info or () if info.error]
    for info in failed_pools:
        context.print_line(f"\n{_pool_name(info.datacenter, info.pool)} error: {info.error}")
        for message in response.messages or ():
            if (message.datacenter, message.pool) == (info.datacenter, info.pool):
                context.print_line(f"  {message.node}: {message.message}")
    if failed_pools:
        return 1
    context.print_line("==> Done!")
    nodes = {(info.datacenter, info.pool): info.num_nodes for info in response.info or ()}
    if action == "list":
        for pool in pools:
            context.print_line(f"\n{_pool_name(*pool)}:")
            for key in response.keys or ():
                if (key.datacenter, key.pool) == pool:
                    context.print_line(f"  {key.key} [{key.count}/{nodes[pool]}]")
    return 0


def _pool_name(datacenter: str, pool: str) -> str:
    return "WAN" if pool == "WAN" else f"{datacenter} (LAN)"


@_with_connection("Error starting monitor")
def monitor(context: Context, client: IPCClient) -> int:
    """Print log lines until the agent disconnects (exit 1) or the user interrupts (exit 0)."""
    lines = client.monitor(context.text("log-level"))
    try:
        for line in lines:
            context.print_line(line)
            context.out.flush()
    except KeyboardInterrupt:
        with suppress(IPCError):  # the agent may be gone already
            client.stop()
        return 0
    context.print_line(
        "\nRemote side ended the monitor! This usually means that the\nremote side has exited or crashed."
    )
    return 1
