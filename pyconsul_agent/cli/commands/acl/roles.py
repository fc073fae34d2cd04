"""The `acl role` commands: create, read, list, update and delete."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.acl import grants
from pyconsul_agent.cli.commands.acl.output import Layout, format_labeled, metadata, pick_fields
from pyconsul_agent.cli.commands.acl.shared import (
    DESCRIPTION_FLAG,
    NO_MERGE_FLAG,
    OUTPUT_FLAGS,
    ROLE,
    Row,
    command,
    delete,
    fields_from_flags,
    read_for_update,
    read_request,
    request_json,
    required_flag,
    write_request,
)
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.wire.go.gotypes import quote

FLAG_BY_FIELD = {"Name": "name", "Description": "description"}


def _format_details(role: Row, meta: bool) -> str:
    return format_labeled(pick_fields(role, "ID", "Name", "Description") + metadata(role, meta)) + grants.format_grants(
        role
    )


def _format_list_entry(role: Row, meta: bool) -> str:
    details = format_labeled(pick_fields(role, "ID", "Description") + metadata(role, meta), indent="   ")
    return f"{role['Name']}:\n{details}{grants.format_grants(role, '   ')}"


DETAIL_LAYOUT = Layout(f"ID Name Description {grants.FIELDS} Hash CreateIndex ModifyIndex", _format_details)
LIST_LAYOUT = Layout(DETAIL_LAYOUT.fields, _format_list_entry)


def _create(context: Context, arguments: Sequence[str]) -> None:
    required_flag(context, "name", f"Missing require '-name' flag\n{context.usage}")
    new_grants = grants.from_flags(context)
    if not new_grants:
        raise Failure(
            "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, or -node-identity "
            "at least once"
        )
    DETAIL_LAYOUT.show(
        context,
        request_json(
            context,
            "Failed to create new role",
            write_request("role", None, fields_from_flags(context, FLAG_BY_FIELD) | new_grants),
        ),
    )


def _read(context: Context, arguments: Sequence[str]) -> None:
    if context.text("id"):
        key = ROLE.full_id(context, context.text("id"))
        read = read_request("role", key)
        not_found_text = f"Role not found with ID {quote(key)}"
    else:
        key = required_flag(context, "name", "Must specify either the -id or -name parameters")
        read = read_request("role", key, by_name=True)
        not_found_text = f"Role not found with name {quote(key)}"
    DETAIL_LAYOUT.show(context, request_json(context, f"Error reading role {quote(key)}", read, absent=not_found_text))


def _list(context: Context, arguments: Sequence[str]) -> None:
    LIST_LAYOUT.show_all(context, request_json(context, "Failed to retrieve the role list", call(ACL.roles)))


def _update(context: Context, arguments: Sequence[str]) -> None:
    role_id = ROLE.full_id(
        context, required_flag(context, "id", "Cannot update a role without specifying the -id parameter")
    )
    new_grants = grants.from_flags(context)
    extra_grants = grants.from_flags(context, "append-")
    not_found_text = f"Role not found with ID {quote(role_id)}"
    stored_role = read_for_update(context, "Error when retrieving current role", "role", role_id, absent=not_found_text)
    role = ({} if context.on("no-merge") else stored_role) | fields_from_flags(context, FLAG_BY_FIELD)
    if "TemplatedPolicies" in new_grants:
        role.pop("TemplatedPolicies", None)
    role = grants.merge_grants(grants.merge_grants(role, new_grants), extra_grants)
    role = request_json(context, f"Error updating role {quote(role_id)}", write_request("role", role_id, role))
    DETAIL_LAYOUT.show(context, role)
    grants.report_removed_grants(context, stored_role, role)


def _delete(context: Context, arguments: Sequence[str]) -> None:
    delete(context, "role", ROLE.chosen_id(context, "Must specify the -id or -name parameters"))


_NAME_FLAG = Flag("name", "string", "Name of the role.")
_SELECTOR_FLAGS = (ROLE.id_flag(), _NAME_FLAG)
CREATE = command(
    "acl role create -name NAME [options]",
    "Creates a role, which is a set of policies and identities that tokens can share.",
    _create,
    *OUTPUT_FLAGS,
    _NAME_FLAG,
    DESCRIPTION_FLAG,
    *grants.FLAGS,
    *grants.TEMPLATE_FLAGS,
)
READ = command(
    "acl role read [options]", "Shows the role specified by -id or -name.", _read, *OUTPUT_FLAGS, *_SELECTOR_FLAGS
)
LIST = command("acl role list [options]", "Lists all roles.", _list, *OUTPUT_FLAGS)
UPDATE = command(
    "acl role update [options]",
    "Updates the role specified by -id. Policies and identities are added to the existing ones.",
    _update,
    *OUTPUT_FLAGS,
    *_SELECTOR_FLAGS,
    DESCRIPTION_FLAG,
    *grants.FLAGS,
    *grants.TEMPLATE_UPDATE_FLAGS,
    NO_MERGE_FLAG,
)
DELETE = command(
    "acl role delete [options] -id ROLE", "Deletes the role specified by -id or -name.", _delete, *_SELECTOR_FLAGS
)
