"""`notify test`: send a test message to each notification receiver."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api import command_calls
from pyconsul_agent.cli.command import CONNECTION, FORMAT, Command, Context
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import at_most
from pyconsul_agent.cli.listings import needing
from pyconsul_agent.cli.recovery_token import ADMIN_DATA_DIR, admin_client


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print each receiver's result. The exit code is 1 unless all of them accept the message."""
    at_most(arguments, 0)
    as_json = context.wants_json()
    api = admin_client(context)
    with needing(api, "operator:write", "Error testing notifications"):
        tested = api.json(command_calls.notification_test())
    results = tested["Results"] or ()
    if as_json:
        context.say_json(tested)
    elif not results:
        context.complain(
            f"The leader {tested['Sender']} has no receivers. Set `notifications` on every server, and reload them."
        )
    else:
        for result in results:
            outcome = f"failed: {result['Error']}" if result["Error"] else "delivered"
            context.say(printable(f"{result['Receiver']}: {outcome}"))
    return int(not results or any(result["Error"] for result in results))


TEST = Command(
    "consul notify test [options]",
    "Makes the leader send a test message to each receiver in its `notifications`.",
    run,
    (ADMIN_DATA_DIR, FORMAT),
    shared_flags=(CONNECTION,),
)
