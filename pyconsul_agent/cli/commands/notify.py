"""`notify`: tests the notification receivers, and dismisses problems."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, Command, Context
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import Failure, check_max_arguments
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.listings import fail_on_api_error
from pyconsul_agent.cli.recovery_token import ADMIN_DATA_DIR_FLAG, admin_client
from pyconsul_agent.error_codes import ErrorCode, has_code


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print each receiver's result. The exit code is 1 unless all of them accept the message."""
    check_max_arguments(arguments, 0)
    as_json = context.wants_json()
    api = admin_client(context)
    with fail_on_api_error(api, "operator:write", "Error testing notifications"):
        reply = _send_request(api, command_calls.notification_test())
    results = reply["Results"] or ()
    if as_json:
        context.print_json(reply)
    elif not results:
        context.print_error(
            f"The leader {reply['Sender']} has no receivers. Set `notifications` on every server, and reload them."
        )
    else:
        for result in results:
            outcome = f"failed: {result['Error']}" if result["Error"] else "delivered"
            context.print_line(printable(f"{result['Receiver']}: {outcome}"))
            if response := result.get("Response"):
                context.print_line(printable(f"    response: {response}"))
    if warning := reply.get("Warning"):
        context.print_error(printable(f"Warning: {warning}"))
    if results:
        _warn_of_unreported_problems(context, api)
    return int(not results or any(result["Error"] for result in results))


def _warn_of_unreported_problems(context: Context, api: API) -> None:
    """Warn if the servers cannot report every problem. A test message is delivered even then."""
    try:
        reply = api.json(command_calls.problems()) or {}
    except APIError as error:
        if error.status not in (403, 404):  # the test needs neither this permission nor this route
            context.print_error(printable(f"Warning: cannot tell whether the servers report every problem: {error}"))
        return
    for problem in reply.get("Problems") or ():
        if (problem["Kind"], problem["Severity"]) == ("cluster", "unknown"):
            context.print_error(printable(f"Warning: {problem['Summary']} {problem['Action']}"))


def dismiss(context: Context, arguments: Sequence[str]) -> int:
    """Tell the servers that missing services, or the lost servers, will not return. One failure skips no other."""
    if bool(arguments) == context.on("servers") or not all(arguments):
        raise Failure("Specify either the name of a service or -servers")
    api = admin_client(context)
    failures = []
    for service in dict.fromkeys(arguments or [""]):
        try:
            _dismiss_one(context, api, service)
        except Failure as failure:
            failures.append(str(failure))
    if failures:
        raise Failure("\n".join(dict.fromkeys(failures)))
    return 0


def _dismiss_one(context: Context, api: API, service: str) -> None:
    with fail_on_api_error(
        api, "service:write on the service" if service else "operator:write", "Error dismissing the problem"
    ):
        _send_request(api, command_calls.dismiss_problem({"service": service} if service else {"servers": "true"}))
    context.print_line(
        printable(f"The service {service} is no longer expected" if service else "One server is now expected")
    )


def _send_request(api: API, request: Call[Any]) -> Any:
    """Return the response to a request. Raises APIError, which explains a route that the agent lacks."""
    try:
        return api.json(request)
    except APIError as error:
        if error.status == 404 and not has_code(error, ErrorCode.NOTHING_TO_DISMISS):
            raise APIError("this address does not support it: run the command on an upgraded pyconsul agent") from None
        raise


DISMISS = Command(
    "consul notify dismiss [options] [SERVICE...]",
    "Stops reporting missing services that are not meant to return. Each is reported again if it fails again.",
    dismiss,
    (
        ADMIN_DATA_DIR_FLAG,
        Flag("servers", "bool", "Instead of a service, accept that the cluster has only one server."),
    ),
    shared_flags=(CONNECTION,),
    flags_follow=True,
)
TEST = Command(
    "consul notify test [options]",
    "Makes the leader send a test message to each receiver in its `notifications`, and call its `heartbeat`. "
    "Read the responses: some services refuse a message with status 200.",
    run,
    (ADMIN_DATA_DIR_FLAG, FORMAT_FLAG),
    shared_flags=(CONNECTION,),
)
