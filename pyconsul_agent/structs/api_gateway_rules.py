"""Rules for matching API gateway routes to listeners, shared by the leader and the agents."""

from __future__ import annotations

from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayListener,
    HTTPRouteConfigEntry,
    HTTPService,
    ResourceReference,
    Route,
    TCPService,
)
from pyconsul_agent.structs.config_kinds import API_GATEWAY, WILDCARD


def route_services(route: Route) -> list[HTTPService | TCPService]:
    """Return the destinations of a route, in order. A service appears once for each rule that names it."""
    if isinstance(route, HTTPRouteConfigEntry):
        return [service for rule in route.rules or () for service in rule.services or ()]
    return list(route.services or ())


def selects_listener(parent: ResourceReference, gateway: str, listener: APIGatewayListener) -> bool:
    """Return whether a route's parent reference selects this listener.

    A reference without a section name selects all listeners.
    """
    return parent.kind in ("", API_GATEWAY) and parent.name == gateway and parent.section_name in ("", listener.name)


def route_hosts(route: HTTPRouteConfigEntry, listener: APIGatewayListener) -> list[str]:
    """Return the hosts, in lower case, under which a listener serves a route."""
    listener_host = listener.hostname.lower() or WILDCARD
    if not route.hostnames:
        return [listener_host]
    hosts = dict.fromkeys(host.lower() for host in route.hostnames)
    return [host for host in hosts if _covers_host(listener_host, host)]


def _covers_host(allowed: str, host: str) -> bool:
    if allowed == WILDCARD:
        return True
    if allowed.startswith("*."):
        # compat: Consul compares only the suffix, so there `*.example.com` also matches `badexample.com`.
        return f".{host}".endswith(allowed.removeprefix(WILDCARD))
    return host == allowed
