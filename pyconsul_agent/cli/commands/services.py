"""`services register|deregister`: manage this agent's services, defined by agent configuration files or by flags."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.api.endpoints.agent import LocalAgent, register_call
from pyconsul_agent.cli.command import CONNECTION, NAMESPACE, SERVERS, Command, Context
from pyconsul_agent.cli.failures import fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.node_operations import NODE_FLAG, submit_node_operation, target_node
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.hostport import has_closed_bracket, split
from pyconsul_agent.wire.go.gotypes import parse_int, quote
lazy from pyconsul_agent.config.options import Options
lazy from pyconsul_agent.config.secret_files import SecretsNeeded, loaded_secrets
lazy from pyconsul_agent.config.sources import Sources, load
lazy from pyconsul_agent.primitives.record import fields, is_record
lazy from pyconsul_agent.structs.catalog import ServiceDefinition

Body = dict[str, Any]


# --- register ------------------------------------------------------------------------------------------------------


def run_register(context: Context, files: Sequence[str]) -> int:
    """Register the services in order, stopping at the first error."""
    if not files and not context.text("name"):
        return context.print_error("Service registration requires at least one argument or flags.")
    if files and context.text("name"):
        return context.print_error("Service registration requires arguments or -id, not both.")
    try:
        registrations = _registrations_from_files(context, files) if files else [(_from_flags(context), None)]
    except ValueError as error:
        return context.print_error(f"Invalid Tagged Address: {error}")
    except ConfigError as error:
        return context.print_error(f"Error: {error}")
    api = context.api()
    for service, token in registrations:
        name = str(service.get("Name", ""))
        caller = api if token is None else api.with_token(token)
        caller.perform(f"Error registering service {quote(name)}", register_call({}).with_body(service))
        context.print_line(f"Registered service: {name}")
    return 0


def _from_flags(context: Context) -> Body:
    """Build a service definition from the flags. Raises ValueError for an invalid address."""
    body: Body = {
        "Kind": context.text("kind"),
        "ID": context.text("id"),
        "Name": context.text("name"),
        "Tags": context.flag_values("tag"),
        "Port": context.number("port"),
        "Address": context.text("address"),
        "SocketPath": context.text("socket"),
        "Meta": context.flag_pairs("meta"),
        "TaggedAddresses": {key: _parse_address(text) for key, text in context.flag_pairs("tagged-address").items()},
    }
    return {key: value for key, value in body.items() if value}


def _parse_address(text: str) -> Body:
    """Parse `host`, `host:port` or `[v6]:port`. Raises ValueError."""
    if not has_closed_bracket(text):
        raise ValueError(f"address {text}: missing ']' in address")
    host, port = split(text, 0)
    return {"Address": host} if host == text else {"Address": host, "Port": parse_int(port)}


def _registrations_from_files(context: Context, files: Sequence[str]) -> list[tuple[Body, str | None]]:
    """Return each service's request body, and the token from its `token_file` if it has one. Raises ConfigError.

    The agent syncs a service with the token of the request that registered it, and ignores `Token` in the body.
    compat: as in Consul, a plain `token` is therefore without effect here.
    """
    options = _load_definitions(context, files, reads_tokens=True)
    file_tokens = loaded_secrets(options.origins)
    registrations = []
    for service in options.services:
        token = service.token if service.token and service.token in file_tokens else None
        registrations.append((to_request_body(service), token))
    return registrations


def _load_definitions(context: Context, files: Sequence[str], *, reads_tokens: bool) -> Options:
    """Load configuration files for their services, and print the warnings. Raises ConfigError."""
    secrets_needed = SecretsNeeded.DEFINITIONS if reads_tokens else SecretsNeeded.NONE
    sources = Sources(paths=tuple(files), environ=context.environ, secrets_needed=secrets_needed)
    options = load(sources, context.make_env().files)
    for warning in options.warnings:
        context.print_error(warning)
    if not options.services and not options.warnings:  # compat: not an error; Consul prints nothing
        context.print_error(f"No service is defined in {', '.join(files)}")
    return options


def to_request_body(definition: ServiceDefinition) -> Body:
    """Convert a definition to an HTTP API request body, with the fields it sets under their Go names."""
    return {name: _to_request_body(item) for name, item in _non_default_fields(definition).items()}


def _non_default_fields(value: Any) -> Body:
    """Return the fields of a struct that differ from their defaults."""
    rows = [(field.metadata["wire"], getattr(value, field.name), field.default) for field in fields(value)]
    return {name: item for name, item, default in rows if item != default}


def _to_request_body(value: Any) -> Any:
    if is_record(value):
        value = _non_default_fields(value)
    if isinstance(value, tuple):
        return [_to_request_body(item) for item in value]
    return {name: _to_request_body(item) for name, item in value.items()} if isinstance(value, Mapping) else value


# --- deregister ----------------------------------------------------------------------------------------------------


def run_deregister(context: Context, files: Sequence[str]) -> int:
    """Deregister the service given by -id, or those in the files by their ID or name."""
    identity = context.text("id")
    if not files and not identity:
        return context.print_error("Service deregistration requires at least one argument or -id.")
    if files and identity:
        return context.print_error("Service deregistration requires arguments or -id, not both.")
    service_ids = [identity]
    if files:
        with fail_on_error("Error", ConfigError):
            options = _load_definitions(context, files, reads_tokens=False)
        service_ids = [service.id or service.name for service in options.services]
    api = context.api()
    node = target_node(context)
    for service_id in service_ids:
        # compat: Consul quotes the name, which is empty with -id, and 1.10.11 says `registering`.
        error_prefix = f"Error deregistering service {quote(service_id)}"
        if node:
            submit_node_operation(
                context, error_prefix, command_calls.node_operation("deregister", {"node": node, "service": service_id})
            )
        elif not _deregister_locally(api, error_prefix, service_id):
            context.print_error(
                f"Nothing was deregistered: this agent has no service with the ID {quote(service_id)}. "
                "For a service on "
                "another machine, add -node."
            )
            continue
        context.print_line(f"Deregistered service: {service_id}")
    return 0


def _deregister_locally(api: API, error_prefix: str, service_id: str) -> bool:
    """Deregister a service, and return whether it was registered. Consul 1.10 and earlier ignore an unknown ID."""
    with fail_on_error(error_prefix, APIError):
        is_unknown = bool(service_id) and api.reply(call(LocalAgent.service, service_id)).status == HTTPStatus.NOT_FOUND
    api.perform(error_prefix, call(LocalAgent.deregister, service_id))
    return not is_unknown


REGISTER = Command(
    "consul services register [options] [FILE...]",
    "Registers services with the agent, from configuration files or from flags. The services remain registered until "
    "they are deregistered.",
    run_register,
    (
        Flag("address", "string", "Address of the service."),
        Flag("id", "string", "ID of the service. Defaults to its name."),
        Flag("kind", "string", "Kind of the service."),
        Flag("meta", "pairs", "Metadata, as key=value. May be given several times."),
        Flag("name", "string", "Name of the service."),
        Flag("port", "int", "Port of the service.", 0),
        Flag("socket", "string", "Path of the service's Unix socket, instead of address and port."),
        Flag("tag", "strings", "Tag of the service. May be given several times."),
        Flag("tagged-address", "pairs", "Additional address, name=address:port. May be given several times."),
    ),
    shared_flags=(CONNECTION, SERVERS, NAMESPACE),
)
DEREGISTER = Command(
    "consul services deregister [options] [FILE...]",
    "Deregisters services from the agent. Specify a service with -id, or pass the configuration files that define the "
    "services.",
    run_deregister,
    (Flag("id", "string", "ID of the service."), NODE_FLAG),
    shared_flags=(CONNECTION, SERVERS, NAMESPACE),
)
