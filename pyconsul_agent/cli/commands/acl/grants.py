"""Parses, merges and prints grants: the policies, roles, identities and templated policies of a token or role."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.acl.shared import POLICY, ROLE, ACLObjectKind, Row, file_text
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.removals import report_removed
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.go.gotypes import quote
lazy from pyconsul_agent.wire.go.documents import detect_language, read

Grants = dict[str, list[Row]]
"""Lists of grants, keyed by their field name in the HTTP API."""

FIELDS = "Policies? Roles? ServiceIdentities? NodeIdentities? TemplatedPolicies?"
_REPEATABLE_HELP = " May be given several times."
FLAGS = (
    Flag("policy-id", "strings", f"ID of a policy, or a unique prefix of it.{_REPEATABLE_HELP}"),
    Flag("policy-name", "strings", f"Name of a policy.{_REPEATABLE_HELP}"),
    Flag("service-identity", "strings", f"A service identity: NAME or NAME:DC1,DC2.{_REPEATABLE_HELP}"),
    Flag("node-identity", "strings", f"A node identity: NODE:DATACENTER.{_REPEATABLE_HELP}"),
)
ROLE_FLAGS = (
    Flag("role-id", "strings", f"ID of a role, or a unique prefix of it.{_REPEATABLE_HELP}"),
    Flag("role-name", "strings", f"Name of a role.{_REPEATABLE_HELP}"),
)
VAR_FLAG = Flag("var", "strings", "A variable of the templated policy, as in name:web.")
TEMPLATE_FLAGS = (
    Flag("templated-policy", "string", "Name of a templated policy, such as builtin/service."),
    Flag("templated-policy-file", "string", "File of templated policies with their variables, in HCL or JSON."),
    VAR_FLAG,
)
TEMPLATE_UPDATE_FLAGS = (
    Flag("append-templated-policy", "string", "Add this templated policy."),
    Flag("append-templated-policy-file", "string", "Add the templated policies defined in this file."),
    Flag(
        "replace-templated-policy", "string", "Replace the templated policies with this one.", store="templated-policy"
    ),
    Flag(
        "replace-templated-policy-file",
        "string",
        "Replace the templated policies with those in this file.",
        store="templated-policy-file",
    ),
    VAR_FLAG,
)


def from_flags(context: Context, prefix: str = "") -> Grants:
    """Return the grants named by the flags that start with `prefix`, omitting empty kinds."""

    def several(flag: str) -> list[str]:
        return context.flag_values(prefix + flag) if prefix + flag in context.values else []

    def links(kind: ACLObjectKind) -> list[Row]:
        id_prefixes = several(f"{kind.noun}-id")
        ids = [kind.full_id(context, start, f"Error resolving {kind.noun} ID ") for start in id_prefixes]
        return [*({"Name": name} for name in several(f"{kind.noun}-name")), *({"ID": link_id} for link_id in ids)]

    grants = {
        "ServiceIdentities": [_parse_service_identity(text) for text in several("service-identity")],
        "NodeIdentities": [_parse_node_identity(text) for text in several("node-identity")],
        "TemplatedPolicies": templates_from_flags(
            context, f"{prefix}templated-policy", f"{prefix}templated-policy-file"
        ),
        "Policies": links(POLICY),
        "Roles": links(ROLE),
    }
    return {field: rows for field, rows in grants.items() if rows}


def _parse_service_identity(text: str) -> Row:
    name, colon, datacenters = text.partition(":")
    if ":" in datacenters:
        raise Failure(f"Malformed -service-identity argument: {quote(text)}")
    return {"ServiceName": name, "Datacenters": datacenters.split(",") if colon else None}


def _parse_node_identity(text: str) -> Row:
    if text.count(":") != 1:
        raise Failure(f"Malformed -node-identity argument: {quote(text)}")
    name, _, datacenter = text.partition(":")
    return {"NodeName": name, "Datacenter": datacenter}


def templates_from_flags(context: Context, name_flag: str, file_flag: str) -> list[Row]:
    """Return the templated policies specified on the command line.

    `name_flag` selects one by name, with the variables from -var. `file_flag` names a file that defines more.
    """
    rows = []
    if name := context.text(name_flag):
        if invalid_vars := [text for text in context.flag_values("var") if ":" not in text]:
            raise Failure(f"Malformed -var argument: {quote(invalid_vars[0])}, expected the form name:web")
        rows.append(_build_templated_policy(name, dict(text.split(":", 1) for text in context.flag_values("var"))))
    if path := context.text(file_flag):
        text = file_text(path)
        warnings = list[str]()
        with fail_on_error(path, DecodeError):
            blocks = [
                block
                for key, block in _block_items(read(text, detect_language(text, "hcl"), warnings))
                if _is_templated_policy_key(key)
            ]
            file_policies = [
                _build_templated_policy(name, template_values)
                for name, template_blocks in _block_items(blocks)
                for template_values in _block_objects(template_blocks)
            ]
        if not file_policies:
            raise Failure(f'{path}: expected a block like TemplatedPolicy "builtin/service" {{ Name = "web" }}')
        for warning in warnings:
            context.print_error(f"{path}: {warning}")
        rows += file_policies
    return rows


def _is_templated_policy_key(key: str) -> bool:
    return key.lower().replace("_", "") == "templatedpolicy"


def _block_objects(value: object) -> Iterator[Row]:
    """Yield the objects in a value. HCL produces lists of blocks where JSON may have a single object."""
    if isinstance(value, list):
        yield from (row for item in value for row in _block_objects(item))
    elif isinstance(value, dict):
        yield value
    else:
        raise DecodeError(f"expected a block, not {value!r}")


def _block_items(value: object) -> list[tuple[str, Any]]:
    return [item for row in _block_objects(value) for item in row.items()]


def _build_templated_policy(name: str, values: Row) -> Row:
    return {"TemplateName": name, "TemplateVariables": variables(values)}


def variables(values: Row) -> Row | None:
    """Return a templated policy's variables in the form that the HTTP API expects."""
    if unknown_keys := [key for key in values if key.lower() != "name"]:
        raise Failure(f"Unknown variable {quote(unknown_keys[0])}: the only supported variable is name")
    return {key.capitalize(): value for key, value in values.items()} or None


def merge_grants(row: Row, new_grants: Grants) -> Row:
    """Add grants to a token or role.

    A service identity replaces one for the same service; servers drop other duplicates.
    """
    services = {identity["ServiceName"] for identity in new_grants.get("ServiceIdentities", ())}
    kept_grants = {
        field: [grant for grant in row.get(field) or () if grant.get("ServiceName") not in services]
        for field in new_grants
    }
    return row | {field: kept_grants[field] + new_grants[field] for field in new_grants}


def _format_datacenters(row: Row) -> str:
    return f"Datacenters: {', '.join(row.get('Datacenters') or ['all'])}"


def _template_lines(row: Row) -> list[str]:
    name = (row.get("TemplateVariables") or {}).get("name")
    return [row["TemplateName"], *([f"   Name: {name}"] if name else []), f"   {_format_datacenters(row)}"]


_SECTION_FORMATTERS: Sequence[tuple[str, Callable[[Row], list[str]]]] = (
    ("Policies", lambda row: [f"{row['ID']} - {row['Name']}"]),
    ("Roles", lambda row: [f"{row['ID']} - {row['Name']}"]),
    ("Service Identities", lambda row: [f"{row['ServiceName']} ({_format_datacenters(row)})"]),
    ("Node Identities", lambda row: [f"{row['NodeName']} (Datacenter: {row['Datacenter']})"]),
    ("Templated Policies", _template_lines),
)


def format_grants(row: Row, indent: str = "") -> str:
    """Format the grants of a token or role, with one section per kind."""
    lines = []
    for title, format_lines in _SECTION_FORMATTERS:
        if entries := row.get(title.replace(" ", "")):
            lines += [f"{title}:", *(f"   {line}" for entry in entries for line in format_lines(entry))]
    return "".join(f"{indent}{line}\n" for line in lines)


def report_removed_grants(context: Context, before: Row, after: Row) -> None:
    """Name on stderr the grants that an update took from a token or role."""
    for title, format_lines in _SECTION_FORMATTERS:
        field = title.replace(" ", "")
        old_grants = [_one_line(format_lines(grant)) for grant in before.get(field) or ()]
        new_grants = [_one_line(format_lines(grant)) for grant in after.get(field) or ()]
        report_removed(context, title.lower(), old_grants, new_grants)


def _one_line(lines: list[str]) -> str:
    return " ".join(line.strip() for line in lines)
