"""`connect redirect-traffic`: send the TCP connections of a network namespace through a transparent sidecar."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Sequence
from typing import Any

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.api.endpoints.catalog import Catalog
from pyconsul_agent.cli.command import CONNECTION, NAMESPACE, Command, Context
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.redirection import Firewall, Redirection
from pyconsul_agent.structs.central_config import OUTBOUND_PORT, TRANSPARENT
from pyconsul_agent.structs.unsupported import folded_keys

PORT_MAX = 65535
USER_ID_MAX = 2**32 - 2


def run(context: Context, arguments: Sequence[str]) -> int:
    """Validate the flags, read the proxy's ports, and replace the rules."""
    if arguments:
        raise Failure("Should have no non-flag arguments.")
    redirection = _build_redirection(context)
    has_replaced = Firewall(context.text("netns"), context.environ.get("PATH", "")).apply(redirection)
    note = ", replacing the previous rules" if has_replaced else ""
    context.print_line(f"    Successfully applied traffic redirection rules{note}")
    return 0


def _build_redirection(context: Context) -> Redirection:
    proxy_id = context.text("proxy-id")
    inbound_port = context.number("proxy-inbound-port")
    outbound_port = context.number("proxy-outbound-port") or OUTBOUND_PORT
    if not context.text("proxy-uid"):
        raise Failure("-proxy-uid is required")
    if not proxy_id and not inbound_port:
        raise Failure("either -proxy-id or -proxy-inbound-port are required")
    if proxy_id and (inbound_port or outbound_port != OUTBOUND_PORT):
        raise Failure(
            "-proxy-inbound-port and -proxy-outbound-port cannot be used with -proxy-id, which reads both ports from "
            "the proxy's registration"
        )
    if context.text("node-name") and not proxy_id:
        raise Failure("-node-name needs -proxy-id")
    uids = [_resolve_uid("-proxy-uid", context.text("proxy-uid"))]
    uids += [_resolve_uid("-exclude-uid", uid) for uid in context.flag_values("exclude-uid")]
    excluded_inbound_ports = [
        _parse_port_range("-exclude-inbound-port", port) for port in context.flag_values("exclude-inbound-port")
    ]
    excluded_outbound_ports = [
        _parse_port_range("-exclude-outbound-port", port) for port in context.flag_values("exclude-outbound-port")
    ]
    networks = [_parse_cidr(cidr) for cidr in context.flag_values("exclude-outbound-cidr")]
    dns_ip, dns_port = _dns_server(context)
    if proxy_id:
        inbound_port, outbound_port, exposed_ports = _ports_of_proxy(context, proxy_id)
        excluded_inbound_ports += exposed_ports
    return Redirection(
        inbound_port=_port("the proxy's inbound port", inbound_port),
        outbound_port=_port("the proxy's outbound port", outbound_port),
        excluded_users=uids,
        excluded_inbound_ports=excluded_inbound_ports,
        excluded_outbound_ports=excluded_outbound_ports,
        excluded_networks=networks,
        dns_ip=dns_ip,
        dns_port=dns_port,
    )


def _port(label: str, value: object) -> int:
    text = str(value)
    if not (text.isascii() and text.isdecimal() and 0 < int(text) <= PORT_MAX):
        raise Failure(f"{label} must be a port from 1 to {PORT_MAX}, not {text!r}")
    return int(text)


def _parse_port_range(flag: str, text: str) -> str:
    """Return a port, or a range in the form FIRST:LAST."""
    bounds = [_port(flag, port) for port in text.split(":", 1)]
    if bounds != sorted(bounds):
        raise Failure(f"{flag}: the range {text} ends before it starts")
    return ":".join(map(str, bounds))


def _resolve_uid(flag: str, text: str) -> int:
    if text.isascii() and text.isdecimal() and int(text) <= USER_ID_MAX:
        return int(text)
    try:
        import pwd  # noqa: PLC0415 - Windows lacks it

        return pwd.getpwnam(text).pw_uid
    except ImportError, KeyError:
        raise Failure(f"{flag} must be a user ID or the name of a user, not {text!r}") from None


def _parse_cidr(text: str) -> str:
    try:
        return str(ipaddress.IPv4Network(text, strict=False))
    except ValueError:
        raise Failure(f"-exclude-outbound-cidr must be an IPv4 network such as 10.0.0.0/8, not {text!r}") from None


def _dns_server(context: Context) -> tuple[str, int]:
    host = context.text("consul-dns-ip")
    port = context.number("consul-dns-port")
    try:
        host = host and str(ipaddress.IPv4Address(host))
    except ValueError:
        raise Failure(f"-consul-dns-ip must be an IPv4 address, not {host!r}") from None
    return host, port and _port("-consul-dns-port", port)


def _ports_of_proxy(context: Context, proxy_id: str) -> tuple[Any, Any, list[str]]:
    """Return a registered proxy's inbound port, its outbound port, and the ports that it serves without TLS."""
    api = context.api()
    node = context.text("node-name")
    with fail_on_error(f"Error reading the proxy {proxy_id}", APIError):
        service = _proxy_registration(api, proxy_id, node)
        proxy = service.get("Proxy") or {}
        exposed_ports = list(_exposed_ports(api, proxy, with_checks=not node))
    if proxy.get("Mode") != TRANSPARENT:
        context.print_error(f'Warning: the mode of {proxy_id} is not "transparent", so outbound connections will fail')
    bind_port = folded_keys(proxy.get("Config")).get("bindport")
    outbound_port = (proxy.get("TransparentProxy") or {}).get("OutboundListenerPort") or OUTBOUND_PORT
    return bind_port or service.get("Port", 0), outbound_port, exposed_ports


def _proxy_registration(api: API, proxy_id: str, node: str) -> Any:
    if node:
        node_call = call(Catalog.node, node)
        reply = api.json(node_call.with_query({"merge-central-config": True})) or {}
        service = next((service for service in reply.get("Services") or () if service["ID"] == proxy_id), None)
    else:
        service = api.json(call(LocalAgent.service, proxy_id), absent=404)
    if service is None:
        location = f"on node {node}" if node else "with this agent"
        raise Failure(f"No service with the ID {proxy_id} is registered {location}, or the token may not read it")
    if service.get("Kind") != "connect-proxy":
        raise Failure(f"{proxy_id} is not a sidecar proxy. The ID of a service's sidecar is {proxy_id}-sidecar-proxy")
    return service


def _exposed_ports(api: API, proxy: Any, *, with_checks: bool) -> Iterator[str]:
    config = folded_keys(proxy.get("Config"))
    expose = proxy.get("Expose") or {}
    for key in ("envoy_prometheus_bind_addr", "envoy_stats_bind_addr"):
        if address := config.get(key.replace("_", "")):
            yield str(_port(f"the port of {key}", str(address).rpartition(":")[2]))
    yield from (str(path["ListenerPort"]) for path in expose.get("Paths") or () if path.get("ListenerPort"))
    if with_checks and expose.get("Checks"):
        for check in api.json(call(LocalAgent.checks)).values():
            if check.get("ExposedPort") and check["ServiceName"] == proxy["DestinationServiceName"]:
                yield str(check["ExposedPort"])


REDIRECT_TRAFFIC = Command(
    "consul connect redirect-traffic [options]",
    "Redirects all inbound and outbound IPv4 TCP connections of a network namespace to a transparent sidecar, with "
    "iptables. It requires root. Run it in the service's own namespace: on a host, it redirects SSH too. Running it "
    "again replaces its rules.",
    run,
    (
        Flag("proxy-uid", "string", "User that Envoy runs as. This user's connections are not redirected. Required."),
        Flag("proxy-id", "string", "Service ID of the sidecar. The ports are read from its registration."),
        Flag("node-name", "string", "Read -proxy-id from this node in the catalog, instead of from the agent."),
        Flag("proxy-inbound-port", "int", "Port of the sidecar's public listener. Required without -proxy-id."),
        Flag("proxy-outbound-port", "int", "Port of the sidecar's outbound listener.", default=OUTBOUND_PORT),
        Flag(
            "exclude-inbound-port",
            "strings",
            "Inbound port to exclude from redirection. May be repeated.",
            shown="value",
        ),
        Flag(
            "exclude-outbound-port",
            "strings",
            "Outbound port to exclude from redirection. May be repeated.",
            shown="value",
        ),
        Flag(
            "exclude-outbound-cidr",
            "strings",
            "Outbound network to exclude from redirection. May be repeated.",
            shown="value",
        ),
        Flag(
            "exclude-uid",
            "strings",
            "User whose connections are excluded from redirection. May be repeated.",
            shown="value",
        ),
        Flag("consul-dns-ip", "string", "Redirect DNS queries to this IP address."),
        Flag("consul-dns-port", "int", "Redirect DNS queries for -consul-dns-ip (127.0.0.1 by default) to this port."),
        Flag(
            "netns",
            "string",
            "Path of the network namespace, such as /run/netns/web. Defaults to the current namespace.",
        ),
    ),
    shared_flags=(CONNECTION, NAMESPACE),
)
