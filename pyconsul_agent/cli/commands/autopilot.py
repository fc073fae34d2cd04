"""The `operator autopilot` commands: get-config, set-config and state."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, SERVERS, Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.wire.go.gotypes import parse_bool, parse_duration, parse_uint


def run_get(context: Context, arguments: Sequence[str]) -> int:
    """Print the autopilot configuration."""
    config = context.api().read("Error querying Autopilot configuration", call(Operator.autopilot))
    if context.wants_json():
        context.print_json(config)
        return 0
    for key in (
        "CleanupDeadServers",
        "LastContactThreshold",
        "MaxTrailingLogs",
        "MinQuorum",
        "ServerStabilizationTime",
    ):
        value = config.get(key, 0)
        context.print_line(f"{key} = {str(value).lower() if isinstance(value, bool) else value}")
    context.print_line(f'RedundancyZoneTag = "{config.get("RedundancyZoneTag", "")}"')
    context.print_line(f"DisableUpgradeMigration = {str(config.get('DisableUpgradeMigration', False)).lower()}")
    context.print_line(f'UpgradeVersionTag = "{config.get("UpgradeVersionTag", "")}"')
    return 0


# --- set-config ----------------------------------------------------------------------------------------------------


def _validate_duration(text: str) -> str:
    parse_duration(text)
    return text


SETTINGS: dict[str, tuple[str, Callable[[str], Any], str]] = {
    "cleanup-dead-servers": ("CleanupDeadServers", parse_bool, "Remove dead servers when a new one joins."),
    "disable-upgrade-migration": ("DisableUpgradeMigration", parse_bool, "Consul Enterprise only."),
    "last-contact-threshold": (
        "LastContactThreshold",
        _validate_duration,
        "Maximum time that a server can be out of contact with the leader and still be healthy.",
    ),
    "max-trailing-logs": (
        "MaxTrailingLogs",
        parse_uint,
        "Maximum number of log entries that a server can lag behind and still be healthy.",
    ),
    "min-quorum": (
        "MinQuorum",
        parse_uint,
        "Minimum number of servers. Autopilot never shrinks the cluster below this size.",
    ),
    "redundancy-zone-tag": ("RedundancyZoneTag", str, "Consul Enterprise only."),
    "server-stabilization-time": (
        "ServerStabilizationTime",
        _validate_duration,
        "How long a new server must be healthy before it becomes a voter.",
    ),
    "upgrade-version-tag": ("UpgradeVersionTag", str, "Consul Enterprise only."),
}
"""The key, parser and help of each flag. The types are Go's, so that invalid values get Go's error messages."""


def run_set(context: Context, arguments: Sequence[str]) -> int:
    """Apply the flags to the settings, unless another client has changed them in the meantime."""
    changes = {}
    for flag, (key, read, _) in SETTINGS.items():
        if flag in context.given:
            try:
                changes[key] = read(context.text(flag))
            except ValueError as error:
                context.err.write(f'invalid value "{context.text(flag)}" for flag -{flag}: {error}\n')
                context.err.write(context.flag_hint(flag))
                return 1
    api = context.api()
    current = api.read("Error querying Autopilot configuration", call(Operator.autopilot))
    write = call(Operator.set_autopilot, {**current, **changes}, cas=current.get("ModifyIndex", 0))
    if not api.perform("Error setting Autopilot configuration", write):
        return context.print_error("Configuration could not be atomically updated, please try again")
    context.print_line("Configuration updated!")
    return 0


# --- state ---------------------------------------------------------------------------------------------------------


def run_state(context: Context, arguments: Sequence[str]) -> int:
    """Print how autopilot sees the servers."""
    output_format = context.text("format")
    if output_format not in ("pretty", "json"):
        return context.print_error(f"Invalid format: {output_format}")
    state = context.api().read("Error querying Autopilot state", call(Operator.state))
    if output_format == "json":
        context.print_line(json.dumps(state, indent=4, ensure_ascii=False))
        return 0
    context.print_line(_format_state(state))
    return 0


def _format_state(state: Mapping[str, Any]) -> str:
    head = (
        ("Healthy", _format_value(state["Healthy"])),
        ("Failure Tolerance", state["FailureTolerance"]),
        ("Optimistic Failure Tolerance", state.get("OptimisticFailureTolerance", state["FailureTolerance"])),
        ("Leader", state["Leader"]),
    )
    lines = [f"{name + ':':<30}{value}" for name, value in head]
    lines += ["Voters:", *(f"   {voter}" for voter in state["Voters"] or ()), "Servers:"]
    for server_id, server in sorted((state["Servers"] or {}).items()):
        lines.append(f"   {server_id}")
        lines += [f"      {name + ':':<17}{_format_value(server.get(key, ''))}" for name, key in SERVER_ROWS]
        meta = server.get("Meta") or {}
        if meta:
            lines += ["      Meta", *(f'         "{key}": "{value}"' for key, value in sorted(meta.items()))]
    return "\n".join([*lines, ""])


SERVER_ROWS = (
    ("Name", "Name"),
    ("Address", "Address"),
    ("Version", "Version"),
    ("Status", "Status"),
    ("Node Type", "NodeType"),
    ("Node Status", "NodeStatus"),
    ("Healthy", "Healthy"),
    ("Last Contact", "LastContact"),
    ("Last Term", "LastTerm"),
    ("Last Index", "LastIndex"),
)


def _format_value(value: object) -> object:
    return str(value).lower() if isinstance(value, bool) else value


GET = Command(
    "consul operator autopilot get-config [options]",
    "Shows autopilot's settings.",
    run_get,
    (FORMAT_FLAG,),
    shared_flags=(CONNECTION, SERVERS),
)
SET = Command(
    "consul operator autopilot set-config [options]",
    "Changes autopilot's settings. Settings that you do not specify are kept.",
    run_set,
    tuple(Flag(name, "string", text, shown="value") for name, (_, _, text) in SETTINGS.items()),
    shared_flags=(CONNECTION, SERVERS),
)
STATE = Command(
    # compat: Consul 1.10.11 shows `get-config` in this command's usage line.
    "consul operator autopilot get-config [options]",
    "Shows autopilot's view of the servers: which are voters, and which are healthy.",
    run_state,
    (FORMAT_FLAG,),
    shared_flags=(CONNECTION, SERVERS),
)
