"""Formats the startup banner in the modern (Consul 1.16) or classic (Consul 0.5) style.

The classic output is `banner_header`, the console lines about joining, `banner` once the listeners are up, and then the
buffered log. The modern output is `banner` followed by the log. JSON logging has no banner.
"""

from __future__ import annotations

from pyconsul_agent.config.options import Options, PortTLS
from pyconsul_agent.primitives.hostport import endpoint

_BANNER_FOOTER = "\n==> Log data will now stream in as it occurs:\n\n"


def banner_header(options: Options) -> str:
    """Return the first lines of the classic banner, or "" for the other formats."""
    if options.log_format != "classic":
        return ""
    return "==> Starting Consul agent...\n==> Starting Consul agent RPC...\n"


def banner(options: Options, *, node_id: str, encrypted: bool) -> str:
    """Return the startup banner, or "" for JSON logs. `encrypted` means that gossip has keys, possibly from a file."""
    if options.log_format == "json":
        return ""
    if options.log_format == "classic":
        return _classic_banner(options, encrypted)
    return _modern_banner(options, node_id, encrypted)


def ui_address(options: Options) -> str:
    """Return the URL of the web interface, or "" if the interface or HTTP is disabled."""
    ui_config = options.ui_config
    hosts = [host for host in options.resolved.http if not host.startswith("unix:")]
    if not (ui_config.enabled or ui_config.dir) or options.ports.http <= 0 or not hosts:
        return ""
    host = options.resolved.advertise if hosts[0] in ("0.0.0.0", "::") else hosts[0]  # noqa: S104
    path = ui_config.content_path.strip("/")
    return f"http://{endpoint(host, options.ports.http)}/{path}{'/' if path else ''}"


def _format_bool(value: object) -> str:
    return "true" if value else "false"


def _port(port: int) -> int:
    return port if port > 0 else -1


def _rows(rows: list[tuple[str, str]], width: int) -> str:
    return "".join(f"{name:>{width}}: {value}\n" for name, value in rows)


def _modern_banner(options: Options, node_id: str, gossip_encrypted: bool) -> str:
    ports = options.ports
    tls = options.tls
    rpc_outgoing = (
        f"Verify Outgoing: {_format_bool(tls.internal_rpc.verify_outgoing)} "
        f"(Verify Hostname: {_format_bool(tls.internal_rpc.verify_server_hostname)})"
    )
    segment = "<all>" if options.server else ""
    auto_encrypt = options.auto_encrypt.tls or options.auto_encrypt.allow_tls
    rows = [
        ("Version", f"'{options.reported_version}'"),
        ("Node ID", f"'{node_id}'"),
        ("Node name", f"'{options.node_name}'"),
        ("Datacenter", f"'{options.datacenter}' (Segment: '{segment}')"),
        ("Server", f"{_format_bool(options.server)} (Bootstrap: {_format_bool(options.bootstrap)})"),
        (
            "Client Addr",
            f"[{' '.join(options.resolved.client)}] (HTTP: {_port(ports.http)}, HTTPS: {_port(ports.https)}, "
            f"gRPC: {_port(ports.grpc)}, gRPC-TLS: {_port(ports.grpc_tls)}, DNS: {_port(ports.dns)})",
        ),
        ("Cluster Addr", f"{options.resolved.advertise} (LAN: {ports.serf_lan}, WAN: {_port(ports.serf_wan)})"),
        ("Gossip Encryption", _format_bool(gossip_encrypted)),
        ("Auto-Encrypt-TLS", _format_bool(auto_encrypt)),
        ("ACL Enabled", _format_bool(options.acl.enabled)),
        ("ACL Default Policy", options.acl.default_policy),
        ("HTTPS TLS", _tls_summary(tls.https, f"Verify Outgoing: {_format_bool(tls.https.verify_outgoing)}")),
        ("gRPC TLS", _tls_summary(tls.grpc)),
        ("Internal RPC TLS", _tls_summary(tls.internal_rpc, rpc_outgoing)),
    ]
    return "==> Starting Consul agent...\n" + _rows(rows, 22) + _BANNER_FOOTER


def _tls_summary(port: PortTLS, *outgoing: str) -> str:
    version = port.tls_min_version.replace("tls1", "TLSv1_")
    return ", ".join((f"Verify Incoming: {_format_bool(port.verify_incoming)}", *outgoing, f"Min Version: {version}"))


def _classic_banner(options: Options, gossip_encrypted: bool) -> str:
    ports = options.ports
    tls = options.tls.internal_rpc
    rows = [
        ("Node name", f"'{options.node_name}'"),
        ("Datacenter", f"'{options.datacenter}'"),
        ("Server", f"{_format_bool(options.server)} (bootstrap: {_format_bool(options.bootstrap)})"),
        (
            "Client Addr",
            f"{' '.join(options.resolved.client)} (HTTP: {_port(ports.http)}, HTTPS: {_port(ports.https)}, "
            f"DNS: {_port(ports.dns)}, RPC: {_port(ports.rpc)})",
        ),
        ("Cluster Addr", f"{options.resolved.advertise} (LAN: {ports.serf_lan}, WAN: {_port(ports.serf_wan)})"),
        (
            "Gossip encrypt",
            f"{_format_bool(gossip_encrypted)}, RPC-TLS: {_format_bool(tls.verify_outgoing)}, "
            f"TLS-Incoming: {_format_bool(tls.verify_incoming)}",
        ),
        ("Atlas", "<disabled>"),
    ]
    return "==> Consul agent running!\n" + _rows(rows, 18) + _BANNER_FOOTER
