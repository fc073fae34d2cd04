"""The `operator raft` subcommands, and the Consul 0.7 syntax `operator raft -list-peers|-remove-peer`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, SERVERS, Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.cli.tables import columnize


def run_list_peers(context: Context, arguments: Sequence[str]) -> int:
    """Print the Raft peers in the order of the Raft configuration."""
    error_prefix = "Error getting peers: Failed to retrieve raft configuration"
    servers = context.api().read(error_prefix, call(Operator.servers))["Servers"]
    if context.wants_json():
        context.print_json(servers)
        return 0
    rows = [["Node", "ID", "Address", "State", "Voter", "RaftProtocol"]]
    shows_lag = any("LastIndex" in server for server in servers)  # servers report it from Consul 1.16 on
    if shows_lag:
        rows[0] += ["Commit Index", "Trails Leader By"]
    for server in servers:
        state = "leader" if server["Leader"] else "follower"
        voter = "true" if server["Voter"] else "false"
        protocol = server.get("ProtocolVersion") or "<=1"
        row = [server["Node"], server["ID"], server["Address"], state, voter, protocol]
        if shows_lag:
            row += [str(server.get("LastIndex", 0)), _format_lag(server, servers)]
        rows.append(row)
    context.print_line(columnize(rows))
    return 0


def _format_lag(server: Mapping[str, Any], servers: Sequence[Mapping[str, Any]]) -> str:
    """Return how many log entries a server trails the leader by, or "-" for the leader and without one."""
    leader = next((candidate for candidate in servers if candidate["Leader"]), None)
    if leader is None or leader is server:
        return "-"
    # The servers are polled at slightly different times, so a follower can seem to be ahead.
    lag = max(leader.get("LastIndex", 0) - server.get("LastIndex", 0), 0)
    return "1 commit" if lag == 1 else f"{lag} commits"


def run_remove_peer(context: Context, arguments: Sequence[str]) -> int:
    """Remove one server by address or id."""
    address = context.text("address")
    identity = context.text("id")
    if not address and not identity:
        return context.print_error("Error removing peer: an address or id is required for the peer to remove")
    if address and identity:
        return context.print_error("Error removing peer: cannot give both an address and id")
    name, value = ("address", address) if address else ("id", identity)
    context.api().perform("Error removing peer", call(Operator.remove_server, id=identity, address=address))
    context.print_line(f'Removed peer with {name} "{value}"')
    return 0


def run_transfer_leader(context: Context, arguments: Sequence[str]) -> int:
    """Transfer leadership to the server specified by `-id`, or by default to the server with the longest log."""
    if arguments:
        return context.print_error("Too many arguments (expected 0): specify the server with -id")
    reply = context.api().read("Error transferring leadership", call(Operator.transfer_leadership, context.text("id")))
    if not reply["Success"]:
        return context.print_error("Error transferring leadership: the leader did not report success")
    context.print_line("Success")
    return 0


TRANSFER_LEADER = Command(
    "consul operator raft transfer-leader [options]",
    "Transfers leadership to another server, for example before maintenance of the leader.",
    run_transfer_leader,
    (Flag("id", "string", "ID of the server that should become the leader. By default, the leader chooses."),),
    shared_flags=(CONNECTION, SERVERS),
)
LIST_PEERS = Command(
    "consul operator raft list-peers [options]",
    "Lists the servers in the Raft configuration.",
    run_list_peers,
    (FORMAT_FLAG,),
    shared_flags=(CONNECTION, SERVERS),
)
REMOVE_PEER = Command(
    "consul operator raft remove-peer [options]",
    "Removes a permanently lost server from the Raft configuration.",
    run_remove_peer,
    (
        Flag("address", "string", "Address of the server, IP:port."),
        Flag("id", "string", "ID of the server."),
    ),
    shared_flags=(CONNECTION, SERVERS),
)


def run_raft(context: Context, arguments: Sequence[str]) -> int:
    """Run the Consul 0.7 form of the command, in which a flag selects the action."""
    if context.on("list-peers") == context.on("remove-peer"):
        context.err.write(context.usage)
        return 1
    return run_list_peers(context, arguments) if context.on("list-peers") else run_remove_peer(context, arguments)


RAFT = Command(
    "consul operator raft <subcommand> [options] [args]",
    "Lists and changes the Raft peers: list-peers, remove-peer.",
    run_raft,
    (
        Flag("list-peers", "bool", "Show the servers (old form of `list-peers`)."),
        Flag("remove-peer", "bool", "Remove a server (old form of `remove-peer`)."),
        Flag("address", "string", "Address of the server, IP:port."),
        Flag("id", "string", "ID of the server."),
    ),
    shared_flags=(CONNECTION, SERVERS),
)
