"""The `acl auth-method` commands: create, read, list, update and delete."""

from __future__ import annotations

import json
from collections.abc import Sequence

from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.acl.output import Layout, format_labeled, json_text, metadata, pick_fields
from pyconsul_agent.cli.commands.acl.shared import (
    DESCRIPTION_FLAG,
    NO_MERGE_FLAG,
    OUTPUT_FLAGS,
    Row,
    command,
    delete,
    fields_from_flags,
    read_for_update,
    read_input,
    read_request,
    request_json,
    required_flag,
    write_request,
)
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import call
from pyconsul_agent.cli.removals import report_removed
from pyconsul_agent.wire.go.gotypes import format_duration, parse_duration, quote

FLAG_BY_FIELD = {
    "Name": "name",
    "DisplayName": "display-name",
    "Description": "description",
    "TokenLocality": "token-locality",
}
KUBERNETES_FLAG_BY_FIELD = {
    "Host": "kubernetes-host",
    "CACert": "kubernetes-ca-cert",
    "ServiceAccountJWT": "kubernetes-service-account-jwt",
}
MISSING_NAME_ERROR = "Must specify the -name parameter"


def _format_details(method: Row, meta: bool) -> str:
    names = ("Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality")
    details = format_labeled(pick_fields({"Description": "", **method}, *names) + metadata(method, meta), 15)
    return f"{details}Config:\n{json_text(method['Config'], 2)}"


def _format_list_entry(method: Row, meta: bool) -> str:
    pairs = pick_fields({"Description": "", **method}, "Type", "DisplayName", "Description") + metadata(method, meta)
    return f"{method['Name']}:\n{format_labeled(pairs, indent='   ')}"


DETAIL_LAYOUT = Layout(
    "MaxTokenTTL? Name Type DisplayName? Description? TokenLocality? Config CreateIndex ModifyIndex", _format_details
)
LIST_LAYOUT = Layout(DETAIL_LAYOUT.fields.replace("Config", ""), _format_list_entry)


def _apply_flags(context: Context, method: Row, config: Row) -> Row:
    """Return the auth method with the flags applied. `config` is the result of `_config_from_flags`."""
    method = method | fields_from_flags(context, FLAG_BY_FIELD)
    if ttl := parse_duration(context.text("max-token-ttl") or "0"):
        method["MaxTokenTTL"] = format_duration(ttl)
    if context.text("config"):
        method["Config"] = config
    elif method["Type"] == "kubernetes":
        method["Config"] = (method.get("Config") or {}) | config
        if missing_flags := [
            flag for field, flag in KUBERNETES_FLAG_BY_FIELD.items() if not method["Config"].get(field)
        ]:
            raise Failure(f"Missing required '-{missing_flags[0]}' flag")
    return method


def _config_from_flags(context: Context) -> Row:
    """Return the configuration that -config or the -kubernetes flags give. This may wait for input."""
    kubernetes_fields = fields_from_flags(context, KUBERNETES_FLAG_BY_FIELD)
    if context.text("config"):
        if kubernetes_fields:
            raise Failure("Cannot use command line arguments with '-config' flags")
        return _config(context)
    if "CACert" in kubernetes_fields:
        kubernetes_fields["CACert"] = read_input(
            context, kubernetes_fields["CACert"], "Invalid '-kubernetes-ca-cert' value: "
        )
    return kubernetes_fields


def _config(context: Context) -> Row:
    with fail_on_error("Error parsing JSON configuration file", ValueError, RecursionError):
        config = json.loads(read_input(context, context.text("config"), "Error loading configuration file: "))
    if not isinstance(config, dict):
        raise Failure("Error parsing JSON configuration file: expected an object")
    return config


def _create(context: Context, arguments: Sequence[str]) -> None:
    method = {"Type": required_flag(context, "type"), "Name": required_flag(context, "name")}
    method = _apply_flags(context, method, _config_from_flags(context))
    DETAIL_LAYOUT.show(
        context, request_json(context, "Failed to create new auth method", write_request("auth-method", None, method))
    )


def _not_found_text(name: str) -> str:
    return f"Auth method not found with name {quote(name)}"


def _read(context: Context, arguments: Sequence[str]) -> None:
    name = required_flag(context, "name", MISSING_NAME_ERROR)
    error_prefix = f"Error reading auth method {quote(name)}"
    method = request_json(context, error_prefix, read_request("auth-method", name), absent=_not_found_text(name))
    DETAIL_LAYOUT.show(context, method)


def _list(context: Context, arguments: Sequence[str]) -> None:
    LIST_LAYOUT.show_all(
        context, request_json(context, "Failed to retrieve the auth method list", call(ACL.auth_methods))
    )


def _update(context: Context, arguments: Sequence[str]) -> None:
    name = required_flag(context, "name", "Cannot update an auth method without specifying the -name parameter")
    config = _config_from_flags(context)
    stored_method = read_for_update(
        context, "Error when retrieving current auth method", "auth-method", name, absent=_not_found_text(name)
    )
    method = _apply_flags(context, {"Type": stored_method["Type"]} if context.on("no-merge") else stored_method, config)
    DETAIL_LAYOUT.show(
        context,
        request_json(context, f"Error updating auth method {quote(name)}", write_request("auth-method", name, method)),
    )
    report_removed(context, "configuration keys", stored_method.get("Config"), method.get("Config"))


def _delete(context: Context, arguments: Sequence[str]) -> None:
    delete(context, "auth method", required_flag(context, "name", MISSING_NAME_ERROR))


_NAME_FLAG = Flag("name", "string", "Name of the auth method.")
_CONTENT_FLAGS = (
    _NAME_FLAG,
    DESCRIPTION_FLAG,
    Flag("config", "string", "Configuration of the auth method in JSON: the text, @FILE, or - for standard input."),
    Flag("display-name", "string", "Name to show in user interfaces."),
    Flag("kubernetes-ca-cert", "string", "Certificate authority of the Kubernetes API: PEM, or @FILE."),
    Flag("kubernetes-host", "string", "URL of the Kubernetes API."),
    Flag("kubernetes-service-account-jwt", "string", "JWT that the servers use to call the TokenReview API."),
    Flag(
        "max-token-ttl",
        "duration",
        "How long a token created by a login is valid. By default, it is valid until logout.",
    ),
    Flag("token-locality", "string", "Whether tokens created by a login are local (the default) or global."),
)
CREATE = command(
    "acl auth-method create -name NAME -type TYPE [options]",
    "Creates an auth method, which verifies the credentials of a login. "
    "Binding rules determine the permissions that a login receives.",
    _create,
    *OUTPUT_FLAGS,
    *_CONTENT_FLAGS,
    Flag("type", "string", "Type of the auth method: jwt or kubernetes."),
)
READ = command("acl auth-method read -name NAME [options]", "Shows an auth method.", _read, *OUTPUT_FLAGS, _NAME_FLAG)
LIST = command("acl auth-method list [options]", "Lists all auth methods.", _list, *OUTPUT_FLAGS)
UPDATE = command(
    "acl auth-method update -name NAME [options]",
    "Updates an auth method.",
    _update,
    *OUTPUT_FLAGS,
    *_CONTENT_FLAGS,
    NO_MERGE_FLAG,
)
DELETE = command(
    "acl auth-method delete -name NAME [options]",
    "Deletes an auth method along with its binding rules and tokens.",
    _delete,
    _NAME_FLAG,
)
