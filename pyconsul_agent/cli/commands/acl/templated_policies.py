"""The `acl templated-policy` commands: list, read and preview."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.acl import grants, policies
from pyconsul_agent.cli.commands.acl.output import Layout, format_labeled, json_text
from pyconsul_agent.cli.commands.acl.shared import FORMAT_FLAG, Row, command, read_request, request_json, required_flag
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.wire.go.gotypes import quote


def _format_template(template: Row, meta: bool) -> str:
    name = template["TemplateName"]
    schema = template["Schema"]
    variables, example = ("\n\tName: String - Required", " -var name:NAME") if schema else (" None", "")
    text = format_labeled([("Name", name), ("Description", template["Description"])], 17)
    text += (
        f"Input variables:{variables}\nExample usage:\n\tconsul acl token create -templated-policy {name}{example}\n"
    )
    if meta:
        text += (f"Schema:\n{schema}\n\n" if schema else "") + f"Raw Template:\n{template['Template']}\n"
    return text


DETAIL_LAYOUT = Layout("TemplateName Schema Template Description", _format_template)


def _list(context: Context, arguments: Sequence[str]) -> None:
    templates = request_json(context, "Failed to retrieve the templated policies list", call(ACL.templates))
    context.print_line(json_text(templates) if context.text("format") == "json" else "\n".join(sorted(templates)))


def _read(context: Context, arguments: Sequence[str]) -> None:
    name = required_flag(context, "name", "Must specify the -name parameter")
    error_prefix = f"Error reading templated policy {quote(name)}"
    DETAIL_LAYOUT.show(
        context, request_json(context, error_prefix, read_request("templated-policy", name, by_name=True))
    )


def _preview(context: Context, arguments: Sequence[str]) -> None:
    templates = grants.templates_from_flags(context, "name", "file")
    if len(templates) != 1:
        raise Failure(f"Must specify exactly one templated policy with -name or -file, got {len(templates)}")
    preview_call = call(ACL.preview_template, templates[0]["TemplateName"]).with_body(
        templates[0]["TemplateVariables"] or {}
    )
    policies.DETAIL_LAYOUT.show(
        context, request_json(context, "Failed to generate the templated policy preview", preview_call)
    )


_NAME_FLAG = Flag("name", "string", "Name of the templated policy, such as builtin/service.")
LIST = command("acl templated-policy list [options]", "Lists the templated policies.", _list, FORMAT_FLAG)
READ = command(
    "acl templated-policy read -name NAME [options]",
    "Shows a templated policy and its variables.",
    _read,
    FORMAT_FLAG,
    _NAME_FLAG,
    Flag("meta", "bool", "Also show the schema and the template."),
)
PREVIEW = command(
    "acl templated-policy preview [options]",
    "Shows the rules that a templated policy generates for the given variables.",
    _preview,
    FORMAT_FLAG,
    _NAME_FLAG,
    grants.VAR_FLAG,
    Flag("file", "string", "File with one templated policy, in HCL or JSON."),
)
