"""Finds or registers the gateway for `connect envoy -gateway`. All functions raise ValueError."""

from __future__ import annotations

import ipaddress
from typing import Any

from pyconsul_agent.api.endpoints.agent import LocalAgent, register_call
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.config.templates import expand
from pyconsul_agent.env.interfaces import RealInterfaces
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.hostport import endpoint, split
from pyconsul_agent.structs.proxy_rules import LOOPBACK, stream_check_id
from pyconsul_agent.structs.unsupported import Unsupported

SUPPORTED_KINDS = ("api-gateway", "ingress-gateway", "mesh-gateway", "terminating-gateway")
STREAM_CHECK_TTL = "70s"
"""An agent reports a stream every 30 s, and Envoy may take 30 s more to reconnect after the agent's restart."""
DEFAULT_PORT = 8443


def gateway_kind(context: Context) -> str:
    """Return the service kind that the flags select, or "" for a sidecar."""
    name = context.text("gateway") or ("mesh" if context.on("mesh-gateway") else "")
    if context.on("expose-servers"):
        raise ValueError(f"-expose-servers: {Unsupported.WAN_FEDERATION.refusal()}")
    if name and f"{name}-gateway" not in SUPPORTED_KINDS:
        raise ValueError("Gateway must be one of: api, mesh, terminating or ingress")
    if context.on("register") and not name:
        raise ValueError("Auto-Registration can only be used for gateways")
    return name and f"{name}-gateway"


def find_only_gateway(api: API, kind: str, name: str) -> str:
    """Return the ID of the agent's only gateway of this kind and, if given, this name."""
    try:
        services = api.json(call(LocalAgent.services))
    except APIError as error:
        raise ValueError(f"Failed looking up {kind} instances: {error}") from None
    gateway_ids = [
        service["ID"]
        for service in services.values()
        if service.get("Kind") == kind and name in ("", service["Service"])
    ]
    if not gateway_ids:
        raise ValueError(f"No {kind} services registered with this agent")
    if len(gateway_ids) > 1:
        raise ValueError(f"Cannot lookup the {kind}'s proxy ID because multiple are registered with the agent")
    return str(gateway_ids[0])


def local_address(context: Context) -> str:
    """Return the `host:port` from `-address`, to which the gateway's check connects."""
    address = _parse_address("address", context.text("address"))
    return endpoint(address["Address"] or LOOPBACK, address["Port"])


def register(context: Context, api: API, kind: str, proxy_id: str) -> None:
    """Register the gateway, with a TCP check. An API gateway's ports depend on its routes, so its xDS stream counts."""
    name = context.text("service") or kind
    lan, wan = (_parse_address(flag, context.text(flag)) for flag in ("address", "wan-address"))
    check = {
        "Name": f"{kind} listening",
        "TCP": local_address(context),
        # Other sites avoid a mesh gateway until its check passes again, so a long interval would prolong a restart.
        "Interval": "2s" if kind == "mesh-gateway" else "10s",
        "DeregisterCriticalServiceAfter": context.text("deregister-after-critical"),
    }
    tagged_addresses = {tag: address for tag, address in (("lan", lan), ("wan", wan)) if address["Address"]}
    service = {"Kind": kind, "Name": name, "ID": proxy_id, **lan, "TaggedAddresses": tagged_addresses}
    if binding := _bind_config(context, lan["Address"], wan["Address"]):
        service["Proxy"] = {"Config": {"envoy_gateway_no_default_bind": True, **binding}}
    try:
        if kind != "api-gateway":
            service["Check"] = check
        elif "PyconsulVersion" in (api.json(call(LocalAgent.version), absent=404) or ()):
            service["Check"] = {
                "CheckID": stream_check_id(proxy_id),
                "Name": f"{kind} connected",
                "TTL": STREAM_CHECK_TTL,
                "DeregisterCriticalServiceAfter": check["DeregisterCriticalServiceAfter"],
            }
        api.body(register_call({}, service))
    except APIError as error:
        raise ValueError(f'Error registering service "{name}": {error}') from None
    if not context.on("bootstrap"):
        context.print_line(f"Registered service: {name}")


def _bind_config(context: Context, lan: str, wan: str) -> dict[str, Any]:
    if pairs := [binding.partition("=") for binding in context.flag_values("bind-address")]:
        if not all(equals for _, equals, _ in pairs):
            raise ValueError("Invalid -bind-address: expected <name>=<ip>:<port>")
        return {"envoy_gateway_bind_addresses": {name: _parse_address("bind-address", text) for name, _, text in pairs}}
    if lan and not _is_local(lan):
        raise ValueError(
            f'The LAN address "{lan}" will not be bindable. '
            "Either set a bindable address or override the bind addresses with -bind-address"
        )
    return {"envoy_gateway_bind_tagged_addresses": True} if lan and _is_local(wan) else {}


def _is_local(host: str) -> bool:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    return ip.is_loopback or any(address.ip == str(ip) for address in RealInterfaces().addresses())


def _parse_address(flag: str, text: str) -> dict[str, Any]:
    """Parse `host:port`, `:port` or an IP address, any of which may be a template."""
    try:
        text = expand(text, RealInterfaces().addresses()) if "{{" in text else text
    except ConfigError as error:
        raise ValueError(f"Invalid -{flag}: {error}") from None
    try:
        return {"Address": text and str(ipaddress.ip_address(text)), "Port": DEFAULT_PORT}
    except ValueError:
        host, port = split(text)
    if ":" not in text or (port and not (port.isdecimal() and int(port) < 2**16)):
        raise ValueError(f'Invalid -{flag}: "{text}" is neither an IP address nor host:port')
    return {"Address": host, "Port": int(port or DEFAULT_PORT)}
