"""`info`: prints the agent's statistics."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, LEGACY, Command, Context
from pyconsul_agent.cli.http_api import call
lazy from pyconsul_agent.cli import legacy


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print the agent's statistics, sorted by group and key."""
    if address := context.rpc_address():
        if context.wants_json():
            return context.print_error("-format=json requires the HTTP API")
        return legacy.info(context, address)
    stats = context.api().read("Error querying agent", call(LocalAgent.info)).get("Stats")
    if not isinstance(stats, dict):
        return context.print_error("Agent response did not contain 'Stats' key")
    if context.wants_json():
        context.print_json(stats)
        return 0
    for group, values in sorted(stats.items()):
        context.print_line(f"{group}:")
        for key, value in sorted(values.items()):
            context.print_line(f"\t{key} = {value}")
    return 0


INFO = Command(
    "consul info [options]",
    "Shows debugging information about the agent.",
    run,
    (FORMAT_FLAG,),
    shared_flags=(CONNECTION, LEGACY),
)
