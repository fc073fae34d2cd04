"""`maint`: enables or disables maintenance mode for a node or service, or lists what is in maintenance."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.api.endpoints.catalog import Catalog
from pyconsul_agent.api.endpoints.health import Health
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, Command, Context
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError, call
from pyconsul_agent.cli.listings import read_listing
from pyconsul_agent.cli.node_operations import NODE_FLAG, submit_node_operation, target_node
from pyconsul_agent.wire.go.gotypes import quote

NODE_CHECK = "_node_maintenance"
SERVICE_CHECK_PREFIX = "_service_maintenance:"


def run(context: Context, arguments: Sequence[str]) -> int:
    """Enable, disable or show maintenance mode."""
    enable = context.on("enable")
    disable = context.on("disable")
    service = context.text("service")
    if enable and disable:
        return context.print_error("Only one of -enable or -disable may be provided")
    if not enable and context.text("reason"):
        return context.print_error("Reason may only be provided with -enable")
    if not enable and not disable and service:
        return context.print_error("Service requires either -enable or -disable")
    node = target_node(context)
    if not enable and not disable:
        return _show(context, node)
    noun = "service" if service else "node"
    error_prefix = f"Error {'enabling' if enable else 'disabling'} {noun} maintenance"
    target_suffix = f" for {quote(service)}" if service else ""
    if node and "service" in context.given and not service:
        return context.print_error("-service is empty")
    try:
        if node:
            query = {"node": node, "service": service, "enable": str(enable).lower(), "reason": context.text("reason")}
            submit_node_operation(context, error_prefix, command_calls.node_operation("maintenance", query))
            target_suffix += f" on {node}"
        else:
            maintenance_call = call(
                LocalAgent.maintenance, enable, service_id=service or None, reason=context.text("reason")
            )
            if disable:
                maintenance_call = maintenance_call.with_query({"reason": None})
            context.api().perform(error_prefix, maintenance_call)
    except Failure as failure:
        if candidates := _instance_ids(context, node, service):
            raise Failure(f"{failure}\n-service takes an ID. The instances of that service are: {candidates}") from None
        raise
    context.print_line(f"{noun.capitalize()} maintenance is now {'enabled' if enable else 'disabled'}{target_suffix}")
    return 0


def _instance_ids(context: Context, node: str, name: str) -> str:
    """Return the IDs of a node's instances of the service `name`, or "" if `name` is itself an ID."""
    if not name:
        return ""
    try:
        reply = context.api().json(call(Catalog.node, node) if node else call(LocalAgent.services)) or {}
    except APIError:  # the original error is shown without a hint
        return ""
    services = {service["ID"]: service for service in reply.get("Services") or ()} if node else reply
    ids = [] if name in services else [id_ for id_, service in services.items() if service["Service"] == name]
    return printable(", ".join(sorted(ids)))


def _show(context: Context, node: str) -> int:
    error_prefix = "Error getting checks"
    if node:
        checks = {
            check["CheckID"]: check
            for check in read_listing(context, error_prefix, call(Health.node_checks, node)) or ()
        }
        if not checks and not (context.api().read(error_prefix, call(Catalog.node, node)) or {}).get("Node"):
            return context.print_error(
                f"There is no node {quote(node)} in the catalog, or ACLs hide it from this token"
            )
    else:
        node = context.api().read("Error querying Consul agent", call(LocalAgent.info))["Config"]["NodeName"]
        checks = context.api().read(error_prefix, call(LocalAgent.checks)) or {}
    rows = [
        {"Node": node, "ServiceID": check.get("ServiceID", ""), "Reason": check["Notes"]}
        for check_id, check in sorted(checks.items())
        if check_id == NODE_CHECK or check_id.startswith(SERVICE_CHECK_PREFIX)
    ]
    if context.wants_json():
        context.print_json(rows)
        return 0
    for row in rows:
        service_id = printable(row["ServiceID"])
        subject = f"Service:\n  ID:     {service_id}" if service_id else f"Node:\n  Name:   {printable(node)}"
        context.print_line(f"{subject}\n  Reason: {printable(row['Reason'])}\n")
    return 0


MAINT = Command(
    "consul maint [options]",
    "Puts the node, or with -service one of its services, into maintenance mode, which excludes it from DNS "
    "responses and queries for healthy instances. Maintenance mode persists across agent restarts. "
    "Without -enable or -disable, shows what is in maintenance.",
    run,
    (
        Flag("disable", "bool", "Disable maintenance mode."),
        Flag("enable", "bool", "Enable maintenance mode."),
        FORMAT_FLAG,
        NODE_FLAG,
        Flag("reason", "string", "Reason for the maintenance, shown in the notes of the maintenance check."),
        Flag("service", "string", "ID of a service on the node. By default, the whole node is affected."),
    ),
    shared_flags=(CONNECTION,),
)
