"""`monitor`: streams the agent's log."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.cli.command import CONNECTION, LEGACY, Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError
lazy from pyconsul_agent.cli import legacy


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print lines until the agent ends the stream (exit 1) or the user interrupts (exit 0)."""
    if address := context.rpc_address():
        return legacy.monitor(context, address)
    log = command_calls.monitor(context.text("log-level"), as_json=context.on("log-json"))
    try:
        for line in context.api().lines(log):
            context.out.write(line.decode("utf-8", "replace"))
            context.out.flush()
    except APIError as error:
        return context.print_error(f"Error starting monitor: {error}")
    except KeyboardInterrupt:
        return 0
    context.print_line()
    return context.print_error(
        "Remote side ended the monitor! This usually means that the\nremote side has exited or crashed."
    )


MONITOR = Command(
    "consul monitor [options]",
    "Streams the log of a running agent. The level can be more verbose than the agent's own.",
    run,
    (
        Flag("log-json", "bool", "Show lines as JSON."),
        Flag("log-level", "string", "Minimum log level to show.", "INFO"),
    ),
    shared_flags=(CONNECTION, LEGACY),
)
