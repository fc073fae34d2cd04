"""`connect expose`: add a service to an ingress gateway's listener, and allow the gateway to call it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api.endpoints.mesh import ConfigEntries, Intentions
from pyconsul_agent.cli.command import CONNECTION, SERVERS, Command, Context
from pyconsul_agent.cli.failures import fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.removals import report_removed

INGRESS_GATEWAY_KIND = "ingress-gateway"


def run(context: Context, arguments: Sequence[str]) -> int:
    """Expose the service in the gateway's config entry, then create the intention. Completed steps are skipped."""
    gateway, service = (context.text(flag).removeprefix("default/") for flag in (INGRESS_GATEWAY_KIND, "service"))
    if arguments:
        return context.print_error("Should have no non-flag arguments.")
    if not service:
        return context.print_error("A service name must be given via the -service flag.")
    if not gateway:
        return context.print_error("An ingress gateway service must be given via the -ingress-gateway flag.")
    if "/" in gateway + service:
        return context.print_error("Invalid name: namespaces other than default are a feature of Consul Enterprise")
    if not context.number("port"):
        return context.print_error("A port must be provided via the -port flag.")
    if not 0 < context.number("port") <= 65535:
        return context.print_error("-port must be a number from 1 to 65535")
    api = context.api()
    return _expose(context, api, gateway, service) or _create_intention(context, api, gateway, service)


def _expose(context: Context, api: API, gateway: str, service: str) -> int:
    port = context.number("port")
    protocol = context.text("protocol").lower()
    hosts = context.flag_values("host")
    with fail_on_error("Error fetching existing ingress gateway configuration", APIError):
        entry = api.json(call(ConfigEntries.get, INGRESS_GATEWAY_KIND, gateway), absent=404) or {
            "Kind": INGRESS_GATEWAY_KIND,
            "Name": gateway,
        }
    listener = _find_or_add(entry, "Listeners", "Port", port)
    if listener.setdefault("Protocol", protocol) != protocol:
        return context.print_error(
            f'Listener on port {port} already configured with conflicting protocol "{listener["Protocol"]}"'
        )
    if any(
        (other_service["Name"], other_service.get("Hosts") or []) == (service, hosts)
        for other_service in listener.get("Services") or ()
    ):
        context.print_line(f'Service "{service}" already exposed through listener with port {port}')
        return 0
    exposed_service = _find_or_add(listener, "Services", "Name", service)
    old_hosts = exposed_service.get("Hosts")
    exposed_service["Hosts"] = hosts or None
    if not api.read(
        "Error writing ingress config entry", call(ConfigEntries.put, entry, cas=entry.get("ModifyIndex", 0))
    ):
        return context.print_error("Error writing ingress config entry: it was modified concurrently, try again")
    context.print_line(f'Successfully updated config entry for ingress service "{gateway}"')
    report_removed(context, "hosts", old_hosts, hosts)
    return 0


def _find_or_add(parent: dict[str, Any], field: str, key: str, value: object) -> Any:
    """Return the list element that has this value, adding one if there is none."""
    members = parent[field] = parent.get(field) or []
    if all(member[key] != value for member in members):
        members.append({key: value})
    return next(member for member in members if member[key] == value)


def _create_intention(context: Context, api: API, gateway: str, service: str) -> int:
    pair = f'"{gateway}" -> "{service}"'
    # A follower may not have a new denial yet, and the write below would replace it.
    read = call(Intentions.get, gateway, service).with_query({"stale": False})
    with fail_on_error("Error setting up the intention", APIError):
        if (existing_intention := api.json(read, absent=404)) is not None:
            denies = existing_intention.get("Action") == "deny"
            context.print_line(
                f"Intention already exists for {pair}" + (", and denies the connection" if denies else "")
            )
            return 0
        api.body(call(Intentions.put, gateway, service, "allow"))
    context.print_line(f"Successfully set up intention for {pair}")
    return 0


EXPOSE = Command(
    "consul connect expose [options]",
    "Adds a service to a listener in the config entry of an ingress gateway, and creates an intention that allows the "
    "gateway to call the service, unless an intention between them already exists.",
    run,
    (
        Flag(INGRESS_GATEWAY_KIND, "string", "Name of the gateway's service. Required."),
        Flag("service", "string", "Name of the service to expose. Required."),
        Flag("port", "int", "Port of the gateway's listener. Required."),
        Flag("protocol", "string", "Protocol of the listener.", default="tcp"),
        Flag("host", "strings", "Host name that is routed to the service. May be repeated.", shown="value"),
    ),
    shared_flags=(CONNECTION, SERVERS),
)
