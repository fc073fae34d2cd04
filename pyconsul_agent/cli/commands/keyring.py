"""`keyring`: lists, installs, uses and removes gossip keys."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api.calls import Query
from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, LEGACY, Command, Context
from pyconsul_agent.cli.failures import fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError, call
lazy from pyconsul_agent.cli import legacy

RELAY_FACTOR_MAX = 5

CHANGE_ACTIONS = {
    "install": (Operator.install_key, "Installing new gossip encryption key..."),
    "use": (Operator.use_key, "Changing primary gossip encryption key..."),
    "remove": (Operator.remove_key, "Removing gossip encryption key..."),
}
LIST_ACTIONS = {
    "list": ("Keys", "Gathering installed encryption keys..."),
    "list-primary": ("PrimaryKeys", "Gathering installed primary encryption keys..."),
}


def run(context: Context, arguments: Sequence[str]) -> int:
    """Perform the single operation that the flags select."""
    actions = [name for name in LIST_ACTIONS if context.on(name)] + [
        name for name in CHANGE_ACTIONS if context.text(name)
    ]
    if not actions:
        return context.print_error(context.usage.removesuffix("\n"))
    if len(actions) > 1:
        return context.print_error("Only a single action is allowed")
    action = actions[0]
    if not 0 <= context.number("relay-factor") <= RELAY_FACTOR_MAX:
        return context.print_error(
            f"Error parsing relay factor: Relay factor must be in range: [0, {RELAY_FACTOR_MAX}]"
        )
    if context.on("local-only") and action not in LIST_ACTIONS:
        return context.print_error("Error validating local-only: local-only can only be set for list requests")
    if address := context.rpc_address():
        return _run_legacy(context, address, action)
    query = {"relay-factor": context.number("relay-factor") or None, "local-only": context.on("local-only")}
    with fail_on_error("error", APIError):
        if action in LIST_ACTIONS:
            return _list(context, action, query)
        change, text = CHANGE_ACTIONS[action]
        context.print_line(f"==> {text}")
        context.api().body(call(change, context.text(action)).with_query(query))
    return 0


def _run_legacy(context: Context, address: str, action: str) -> int:
    if action == "list-primary" or context.on("local-only"):
        return context.print_error("The legacy RPC interface does not support -list-primary or -local-only")
    return legacy.keyring(
        context, address, action, LIST_ACTIONS["list"][1] if action == "list" else CHANGE_ACTIONS[action][1]
    )


def _list(context: Context, action: str, query: Query) -> int:
    field, text = LIST_ACTIONS[action]
    if context.wants_json():
        context.print_json(context.api().json(call(Operator.keyrings).with_query(query)))
        return 0
    context.print_line(f"==> {text}")
    for response in context.api().json(call(Operator.keyrings).with_query(query)):
        context.print_line(_pool(response, response.get(field) or {}))
    return 0


def _pool(response: dict[str, Any], keys: dict[str, int]) -> str:
    name = "WAN" if response["WAN"] else f"{response['Datacenter']} (LAN)"
    lines = [f"\n{name}:"]
    lines += [f"  ===> {node}: {message}" for node, message in sorted((response.get("Messages") or {}).items())]
    lines += [f"  {key} [{count}/{response['NumNodes']}]" for key, count in sorted(keys.items())]
    return "\n".join(lines)


KEYRING = Command(
    "consul keyring [options]",
    "Manages the gossip encryption keys. To rotate a key, install the new one, use it, and then remove the old one.",
    run,
    (
        FORMAT_FLAG,
        Flag("install", "string", "Install a key on every member, without using it yet."),
        Flag("list", "bool", "List the keys, and how many members have each."),
        Flag("list-primary", "bool", "List the primary keys, and how many members use each."),
        Flag("local-only", "bool", "List only the keys of this datacenter's LAN pool."),
        Flag("relay-factor", "int", "Number of other members that also relay each response, 0 to 5."),
        Flag("remove", "string", "Remove this key from every member. The key must not be in use."),
        Flag("use", "string", "Make this key the primary key. It must be installed on every member."),
    ),
    shared_flags=(CONNECTION, LEGACY),
)
