"""`members`: list the cluster's members, as the agent's gossip sees them."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints import listing_calls
from pyconsul_agent.api.endpoints.listing_calls import MEMBER_STATUSES
from pyconsul_agent.api.rows import parse_documents
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, LEGACY, PARTITION, Command, Context
from pyconsul_agent.cli.failures import NOT_AN_AGENT, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.listings import read_listing
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.cli.terminal import GREEN, RED, YELLOW, colorize, supports_color
from pyconsul_agent.primitives.hostport import endpoint
lazy from pyconsul_agent.cli import legacy
lazy from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp

EXIT_NOTHING_TO_SHOW = 2
COLOR_BY_STATUS = {"alive": GREEN, "leaving": YELLOW, "left": YELLOW, "failed": RED}
STATUS_COLUMN = re.compile(rf"^(.* {{2,}}\S+:\d+ {{2,}})({'|'.join(COLOR_BY_STATUS)})\b", re.MULTILINE)


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print the member table. The exit code is 2 if no members match."""
    matches_status = _status_matcher(context.text("status"))
    if address := context.rpc_address():
        if context.text("filter"):
            return context.print_error(
                "-filter requires the HTTP API: the legacy RPC interface does not support filters"
            )
        if context.wants_json():
            return context.print_error("-format=json requires the HTTP API")
        return legacy.members(context, address, matches_status)
    list_call = listing_calls.members(parse_documents, {"filter": context.text("filter")}, wan=context.on("wan"))
    # compat: the `release` parameter adds the `pyconsul` tag of pyconsul agents to the response.
    extra_query = {"segment": context.text("segment"), "release": "1" if context.on("detailed") else ""}
    members = read_listing(context, "Error retrieving members", list_call.with_query(extra_query))
    if isinstance(members, dict):  # Nomad has the same route
        return context.print_error(f"Error retrieving members: {NOT_AN_AGENT}")
    matching_members = [m for m in map(_with_segment, members or []) if matches_status(_status_name(m))]
    matching_members.sort(key=lambda m: (m["Tags"]["segment"], m["Name"]))
    if context.wants_json():
        context.print_json([{**member, "Status": _status_name(member)} for member in matching_members])
        return 0 if matching_members else EXIT_NOTHING_TO_SHOW
    if not matching_members:
        return EXIT_NOTHING_TO_SHOW
    table = columnize(_detailed_rows(matching_members) if context.on("detailed") else _standard_rows(matching_members))
    context.print_line(_colorize(table) if supports_color(context.out, context.environ) else table)
    return 0


def _colorize(table: str) -> str:
    """Return the table with each member's status colored."""
    return STATUS_COLUMN.sub(lambda match: match[1] + colorize(match[2], COLOR_BY_STATUS[match[2]]), table)


def _status_matcher(pattern: str) -> Callable[[str], bool]:
    """Return a matcher for -status. The default, which matches everything, avoids importing RE2. Raises Failure."""
    if pattern in ("", ".*"):
        return lambda status: True
    with fail_on_error("Failed to compile status regexp", BadRegexp):
        return compile_regexp(pattern).matches


def _with_segment(member: Mapping[str, Any]) -> dict[str, Any]:
    tags = dict(member.get("Tags") or {})
    if tags.get("role") == "consul":
        tags["segment"] = "<all>"
    elif not tags.get("segment"):
        tags["segment"] = "<default>"
    return {**member, "Tags": tags}


def _status_name(member: Mapping[str, Any]) -> str:
    status = member.get("Status", 0)
    is_known = isinstance(status, int) and 0 <= status < len(MEMBER_STATUSES)
    return MEMBER_STATUSES[status] if is_known else f"unknown: {status}"


def _format_address(member: Mapping[str, Any]) -> str:
    return endpoint(str(member.get("Addr", "")), member.get("Port", 0))


def _standard_rows(members: Sequence[Mapping[str, Any]]) -> list[list[str]]:
    rows = [["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment"]]
    kinds = {"consul": "server", "node": "client"}
    for member in members:
        tags = member["Tags"]
        build = tags.get("build", "").partition(":")[0] if tags.get("build") else "< 0.3"
        row = [member["Name"], _format_address(member), _status_name(member)]
        if tags.get("role") in kinds:
            row += [kinds[tags["role"]], build, tags.get("vsn", ""), tags.get("dc", "")]
            row += [tags.get("ap") or "default", tags["segment"]]
        else:
            row += ["unknown", "", "", "", "", ""]
        rows.append(row)
    return rows


def _detailed_rows(members: Sequence[Mapping[str, Any]]) -> list[list[str]]:
    rows = [["Node", "Address", "Status", "Tags"]]
    for member in members:
        tags = ",".join(f"{key}={value}" for key, value in sorted(member["Tags"].items()))
        rows.append([member["Name"], _format_address(member), _status_name(member), tags])
    return rows


MEMBERS = Command(
    "consul members [options]",
    "Lists the members of the agent's gossip pool.",
    run,
    (
        Flag("detailed", "bool", "Show all tags of each member."),
        Flag("filter", "string", "Show only members that match this filter expression."),
        FORMAT_FLAG,
        Flag("segment", "string", "Show only members of this segment (Consul Enterprise).", "_all"),
        Flag("status", "string", "Show only members whose status matches this regular expression.", ".*"),
        Flag("wan", "bool", "Show the WAN pool (servers only)."),
    ),
    shared_flags=(CONNECTION, LEGACY, PARTITION),
)
