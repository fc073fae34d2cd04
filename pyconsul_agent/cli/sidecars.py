"""Finds the sidecar proxy that `-sidecar-for` names, for the commands that run a proxy."""

from __future__ import annotations

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.errors import ConfigError


def find_sidecar_id(api: API, service_id: str) -> str:
    """Return the ID of a service's only sidecar proxy. Raises ConfigError."""
    try:
        services = api.json(call(LocalAgent.services))
    except APIError as error:
        raise ConfigError(f"Failed looking up sidecar proxy info for {service_id}: {error}") from None
    sidecar_ids = sorted(
        service["ID"]
        for service in services.values()
        if service.get("Kind") == "connect-proxy"
        and service["Proxy"].get("DestinationServiceID", "").lower() == service_id.lower()
    )
    if not sidecar_ids:
        raise ConfigError(f"No sidecar proxy registered for {service_id}")
    if len(sidecar_ids) > 1:
        raise ConfigError(
            f"More than one sidecar proxy registered for {service_id}.\n"
            f"    Start proxy with -proxy-id and one of the following IDs: {', '.join(sidecar_ids)}"
        )
    return str(sidecar_ids[0])
