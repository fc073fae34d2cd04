"""Collects the config entries of an API gateway for its snapshot: listeners, bound routes and certificates."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.agent.mesh.proxy_reads import LatestResult
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.api_gateway_rules import selects_listener
from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayConfigEntry,
    APIGatewayListener,
    BoundAPIGatewayConfigEntry,
    Certificate,
    ResourceReference,
    Route,
)
from pyconsul_agent.structs.config_kinds import API_GATEWAY, BOUND_API_GATEWAY, ConfigEntry
from pyconsul_agent.structs.config_requests import ConfigEntryResponse
from pyconsul_agent.xds.snapshot import APIGateway

ReadEntry = Callable[[str, str], LatestResult[ConfigEntryResponse]]


def read_gateway(name: str, read: ReadEntry, report: Callable[[str], None]) -> APIGateway | None:
    """Return the gateway's configuration, or None until both of its own config entries are known.

    `read` looks up a config entry by kind and name.
    """

    def read_referenced_entry(reference: ResourceReference) -> ConfigEntry | None:
        result = read(reference.kind, reference.name)
        if result.is_denied and result.value is None:
            report(f"{reference.kind} {reference.name}: the gateway's token needs mesh:read")
        return result.value.entry if result.value else None

    gateway_reply = read(API_GATEWAY, name).value
    bound_reply = read(BOUND_API_GATEWAY, name).value
    if gateway_reply is None or bound_reply is None:
        return None
    if gateway_reply.entry is None:
        report(f"the gateway has no listeners, because the config entry {API_GATEWAY}/{name} does not exist")
    entry = gateway_reply.entry if isinstance(gateway_reply.entry, APIGatewayConfigEntry) else APIGatewayConfigEntry()
    if isinstance(bound_reply.entry, BoundAPIGatewayConfigEntry):
        binding = bound_reply.entry
    else:
        binding = BoundAPIGatewayConfigEntry()
    references = {listener.name: listener.routes or () for listener in binding.listeners or ()}
    routes: dict[str, list[Route]] = {}
    certificates: dict[ResourceReference, Certificate] = {}
    served_listeners = []
    for listener in entry.listeners or ():
        referenced_entries = map(read_referenced_entry, references.get(listener.name, ()))
        routes[listener.name] = [
            route
            for route in referenced_entries
            if isinstance(route, Route) and _matches_listener(route, entry, listener)
        ]
        missing_references = []
        for reference in listener.tls.certificates or ():
            if isinstance(certificate := read_referenced_entry(reference), Certificate):
                certificates[reference] = certificate
            elif read(reference.kind, reference.name).value is not None:
                missing_references.append(f"{reference.kind} {reference.name}")
        if missing_references:
            report(f"listener {listener.name} is closed, because the {missing_references[0]} does not exist")
        else:
            served_listeners.append(listener)
    return APIGateway(replace(entry, listeners=tuple(served_listeners)), routes, certificates)


def _matches_listener(route: Route, gateway: APIGatewayConfigEntry, listener: APIGatewayListener) -> bool:
    """Return whether the route matches the listener.

    This is rechecked here because the binding lags behind changes to routes and listeners.
    """
    is_selected = any(selects_listener(parent, gateway.name, listener) for parent in route.parents or ())
    return is_selected and listener.protocol == route.PROTOCOL
