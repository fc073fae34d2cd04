"""The `catalog` commands, which list datacenters, nodes and services."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints import command_calls, listing_calls
from pyconsul_agent.api.endpoints.catalog import Catalog
from pyconsul_agent.api.rows import parse_document
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, NAMESPACE, SERVERS, Command, Context
from pyconsul_agent.cli.failures import check_max_arguments
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.cli.listings import read_listing
from pyconsul_agent.cli.tables import align_to_tab_stops, columnize

SHORT_ID_LENGTH = 8
NODE_META_FLAG = Flag("node-meta", "pairs", "List only nodes with this metadata pair. May be given several times.")


def run_datacenters(context: Context, arguments: Sequence[str]) -> int:
    """Print the names of the datacenters."""
    check_max_arguments(arguments, 0)
    names = context.api().read("Error listing datacenters", call(Catalog.datacenters))
    if context.wants_json():
        context.print_json(names)
        return 0
    for name in names:
        context.print_line(name)
    return 0


def run_nodes(context: Context, arguments: Sequence[str]) -> int:
    """Print a table of nodes in the order of the response: by name or by distance."""
    check_max_arguments(arguments, 0)
    near = context.text("near")
    meta = _node_meta(context)
    expression = context.text("filter")
    if service := context.text("service"):
        list_call = call(Catalog.service, service, near=near, node_meta=meta, filter=expression)
    else:
        list_call = call(Catalog.nodes, near=near, node_meta=meta, filter=expression)
    nodes = read_listing(context, "Error listing nodes", list_call)
    if context.wants_json():
        context.print_json(nodes or [])
        return 0
    if not nodes:
        context.print_error("No nodes match the given query - try expanding your search.")
        return 0
    nodes_by_name = {node["Node"]: node for node in nodes}
    rows = [_node_row(node, context.on("detailed")) for node in nodes_by_name.values()]
    header = ["Node", "ID", "Address", "DC"]
    if context.on("detailed"):
        header += ["TaggedAddresses", "Meta"]
    context.print_line(columnize([header, *rows]))
    return 0


def _node_meta(context: Context) -> dict[str, str]:
    return dict(sorted(context.flag_pairs("node-meta").items()))


def _node_row(node: Mapping[str, Any], detailed: bool) -> list[str]:
    identity = str(node.get("ID", ""))
    row = [
        node["Node"],
        identity if detailed else identity[:SHORT_ID_LENGTH],
        node["Address"],
        node.get("Datacenter", ""),
    ]
    if detailed:
        row += [_format_pairs(node.get("TaggedAddresses")), _format_pairs(node.get("Meta", node.get("NodeMeta")))]
    return row


def _format_pairs(values: Mapping[str, str] | None) -> str:
    return ", ".join(f"{key}={value}" for key, value in sorted((values or {}).items()))


def run_services(context: Context, arguments: Sequence[str]) -> int:
    """Print the service names, with their tags if requested."""
    check_max_arguments(arguments, 0)
    services = _fetch_service_tags(context)
    if context.wants_json():
        context.print_json({name: sorted(services[name]) for name in sorted(services)})
        return 0
    if not services:
        context.print_error("No services match the given query - try expanding your search.")
        return 0
    if context.on("tags"):
        rows = [(name, ",".join(sorted(services[name]))) for name in sorted(services)]
        context.print_line(align_to_tab_stops(rows))
    else:
        context.print_line("\n".join(sorted(services)))
    return 0


def _fetch_service_tags(context: Context) -> dict[str, set[str]]:
    node = context.text("node")
    error_prefix = "Error listing services"
    tags_by_service: dict[str, set[str]] = {}
    if node:
        response = read_listing(context, error_prefix, call(command_calls.node_with_services, node)) or {}
        for service in (response.get("Services") or {}).values():
            tags_by_service.setdefault(service["Service"], set()).update(service.get("Tags") or [])
        return tags_by_service
    list_call = listing_calls.service_tags(parse_document, {}, node_meta=_node_meta(context))
    services = read_listing(context, error_prefix, list_call) or {}
    return {name: set(tags or []) for name, tags in services.items()}


DATACENTERS = Command(
    "consul catalog datacenters [options]",
    "Lists the known datacenters.",
    run_datacenters,
    (FORMAT_FLAG,),
    shared_flags=(CONNECTION, SERVERS),
)
NODES = Command(
    "consul catalog nodes [options]",
    "Lists the nodes of a datacenter.",
    run_nodes,
    (
        Flag("detailed", "bool", "Show full IDs, tagged addresses and metadata."),
        Flag("filter", "string", "Filter expression to apply to the results."),
        FORMAT_FLAG,
        Flag("near", "string", "Sort by round-trip time from this node; `_agent` means the agent's own node."),
        NODE_META_FLAG,
        Flag("service", "string", "List only nodes with an instance of this service."),
    ),
    shared_flags=(CONNECTION, SERVERS),
)
SERVICES = Command(
    "consul catalog services [options]",
    "Lists the services of a datacenter.",
    run_services,
    (
        FORMAT_FLAG,
        Flag("node", "string", "List only the services on this node, specified by name or ID."),
        NODE_META_FLAG,
        Flag("tags", "bool", "Also show each service's tags."),
    ),
    shared_flags=(CONNECTION, SERVERS, NAMESPACE),
)
