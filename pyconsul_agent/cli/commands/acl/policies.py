"""The `acl policy` commands: create, read, list, update and delete."""

from __future__ import annotations

import os
from collections.abc import Sequence

from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.acl.legacy import TOKEN_SECRET_FLAG, rules_of_token, translate_legacy_rules
from pyconsul_agent.cli.commands.acl.output import Layout, format_labeled, metadata, pick_fields
from pyconsul_agent.cli.commands.acl.shared import (
    DESCRIPTION_FLAG,
    NO_MERGE_FLAG,
    OUTPUT_FLAGS,
    POLICY,
    Row,
    command,
    delete,
    fields_from_flags,
    read_for_update,
    read_nonempty_input,
    read_request,
    request_json,
    required_flag,
    write_request,
)
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.cli.removals import report_removed
from pyconsul_agent.errors import RPCError
from pyconsul_agent.wire.go.gotypes import quote
lazy from pyconsul_agent.acl.review import lint_policy

FLAG_BY_FIELD = {"Name": "name", "Description": "description", "Datacenters": "valid-datacenter"}
MISSING_SELECTOR_ERROR = "Must specify either the -id or -name parameters"


def _detail_fields(policy: Row, meta: bool) -> list[tuple[str, object]]:
    datacenters = ", ".join(policy["Datacenters"] or ())
    return [*pick_fields(policy, "Description"), ("Datacenters", datacenters), *metadata(policy, meta)]


def _format_details(policy: Row, meta: bool) -> str:
    return (
        format_labeled(pick_fields(policy, "ID", "Name") + _detail_fields(policy, meta)) + f"Rules:\n{policy['Rules']}"
    )


def _format_list_entry(policy: Row, meta: bool) -> str:
    return f"{policy['Name']}:\n" + format_labeled(
        pick_fields(policy, "ID") + _detail_fields(policy, meta), indent="   "
    )


DETAIL_LAYOUT = Layout("ID Name Description Rules Datacenters Hash CreateIndex ModifyIndex", _format_details)
LIST_LAYOUT = Layout("ID Name Description Datacenters Hash CreateIndex ModifyIndex", _format_list_entry)


def _show(context: Context, policy: Row) -> None:
    """Print a stored policy, and warn on stderr about rules that may not do what was intended."""
    DETAIL_LAYOUT.show(context, policy)
    try:
        warnings = lint_policy(policy["Rules"], is_stored=True)
    except RPCError as error:  # the servers run another implementation, which accepted the rules
        warnings = [f"the rules could not be checked for mistakes: {error}"]
    context.err.writelines(f"Warning: {warning}\n" for warning in warnings)


def _write(context: Context, error_prefix: str, policy_id: str | None, policy: Row) -> Row:
    """Write a policy, and return it as stored. compat: if -rules names a file without @, the error says so."""
    try:
        return dict(request_json(context, error_prefix, write_request("policy", policy_id, policy)))
    except Failure as failure:
        rules = context.text("rules")
        is_literal = rules == policy.get("Rules")
        if is_literal and (rules.endswith((".hcl", ".json")) or os.path.isfile(rules)):
            raise Failure(f"{failure}\nTo read the rules from a file, put @ before its name: -rules @{rules}") from None
        raise


def _create(context: Context, arguments: Sequence[str]) -> None:
    required_flag(context, "name", f"Missing require '-name' flag\n{context.usage}")
    error_prefix = "Error loading rules: "
    if context.text("from-token") and context.text("rules"):
        raise Failure(f"{error_prefix}Cannot specify both -rules and -from-token")
    rules = read_nonempty_input(context, context.text("from-token") or context.text("rules"), error_prefix)
    if context.text("from-token"):
        rules = translate_legacy_rules(rules_of_token(context, rules, error_prefix), error_prefix)
    policy = fields_from_flags(context, FLAG_BY_FIELD) | {"Rules": rules}
    _show(context, _write(context, "Failed to create new policy", None, policy))


def _read_stored(context: Context, policy_id: str) -> Row:
    return dict(request_json(context, f"Error reading policy {quote(policy_id)}", read_request("policy", policy_id)))


def _read(context: Context, arguments: Sequence[str]) -> None:
    policy_id = POLICY.chosen_id(context, MISSING_SELECTOR_ERROR, "Error policy not found:")
    _show(context, _read_stored(context, policy_id))


def _list(context: Context, arguments: Sequence[str]) -> None:
    LIST_LAYOUT.show_all(context, request_json(context, "Failed to retrieve the policy list", call(ACL.policies)))


def _update(context: Context, arguments: Sequence[str]) -> None:
    policy_id = POLICY.chosen_id(context, MISSING_SELECTOR_ERROR)
    policy: Row = {field: context.given[flag] for field, flag in FLAG_BY_FIELD.items() if flag in context.given}
    if "rules" in context.given:
        policy["Rules"] = read_nonempty_input(context, context.text("rules"), "Error loading data source: ")
    if context.on("no-merge"):
        stored_policy = _read_replaced(context, policy_id)
    else:
        stored_policy = read_for_update(context, f"Error reading policy {quote(policy_id)}", "policy", policy_id)
        policy = stored_policy | policy
    error_prefix = f"Error updating policy {quote(policy_id)}"
    policy = _write(context, error_prefix, policy_id, policy)
    _show(context, policy)
    report_removed(context, "datacenters", stored_policy.get("Datacenters"), policy.get("Datacenters"))
    if stored_policy.get("Rules") and not policy["Rules"]:
        context.print_error("Removed all rules of the policy.")


def _read_replaced(context: Context, policy_id: str) -> Row:
    """Return the policy that -no-merge replaces. If it is unreadable, the write fails too and reports the reason."""
    try:
        return _read_stored(context, policy_id)
    except Failure:
        return {}


def _delete(context: Context, arguments: Sequence[str]) -> None:
    delete(context, "policy", POLICY.chosen_id(context, MISSING_SELECTOR_ERROR))


_NAME_FLAG = Flag("name", "string", "Name of the policy.")
_SELECTOR_FLAGS = (POLICY.id_flag(), _NAME_FLAG)
_CONTENT_FLAGS = (
    DESCRIPTION_FLAG,
    Flag("rules", "string", "Rules in HCL or JSON: the text, @FILE, or - for standard input."),
    Flag(
        "valid-datacenter",
        "strings",
        "Restrict the policy to this datacenter. Defaults to all datacenters. May be given several times.",
    ),
)
CREATE = command(
    "acl policy create -name NAME [options]",
    "Creates a policy.",
    _create,
    *OUTPUT_FLAGS,
    _NAME_FLAG,
    *_CONTENT_FLAGS,
    TOKEN_SECRET_FLAG,
    Flag("from-token", "string", "Copy the rules from this legacy token: its AccessorID, @FILE, or -."),
)
READ = command(
    "acl policy read [options]", "Shows the policy specified by -id or -name.", _read, *OUTPUT_FLAGS, *_SELECTOR_FLAGS
)
LIST = command("acl policy list [options]", "Lists all policies.", _list, *OUTPUT_FLAGS)
UPDATE = command(
    "acl policy update [options]",
    "Updates the policy specified by -id or -name. If both are given, the policy is renamed.",
    _update,
    *OUTPUT_FLAGS,
    *_SELECTOR_FLAGS,
    *_CONTENT_FLAGS,
    NO_MERGE_FLAG,
)
DELETE = command(
    "acl policy delete [options] -id POLICY", "Deletes the policy specified by -id or -name.", _delete, *_SELECTOR_FLAGS
)
