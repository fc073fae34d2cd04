"""Reports the configuration options that this version does not honor, so that none is silently ignored.

This module performs no I/O. The warnings are logged once, at startup.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

from pyconsul_agent.config.options import Options
from pyconsul_agent.structs.service_rules import definition_faults
lazy from pyconsul_agent.server.ca.settings import configuration_warnings

DEFAULT_OPTIONS = Options()

IGNORED_KEYS = (
    "ui_config.metrics_provider",
    "ui_config.metrics_provider_files",
    "ui_config.metrics_provider_options_json",
    "ui_config.metrics_proxy",
    "connect.enable_mesh_gateway_wan_federation",
    "ports.proxy_min_port",
    "ports.proxy_max_port",
    "protocol",
    "tls_prefer_server_cipher_suites",
)
CA_KEYS = ("connect.ca_provider", "connect.ca_config")


def ignored_option_warnings(options: Options) -> list[str]:
    """Return a warning for each option that is set but has no effect."""
    lines = [f"{name} is set, but has no effect in this version" for name in IGNORED_KEYS if _is_set(options, name)]
    if options.notifications and not options.server:
        lines.append("notifications is set, but has no effect on a client agent: set it on the servers")
    if options.required_services and not options.server:
        lines.append("required_services is set, but has no effect on a client agent: set it on the servers")
    if options.heartbeat.url and not options.server:
        lines.append("heartbeat.url is set, but has no effect on a client agent: set it on the servers")
    return [*lines, *ca_warnings(options), *_ports_without_certificate(options), *_services_without_address(options)]


def _ports_without_certificate(options: Options) -> Iterator[str]:
    tls = options.tls
    is_issued = options.has_issued_certificate
    if options.ports.https > 0 and not (tls.https.cert_file or is_issued):
        yield "ports.https refuses connections: tls.https has no certificate"
    if options.ports.grpc_tls > 0 and not (tls.grpc.cert_file or (is_issued and tls.grpc.use_auto_cert)):
        yield "ports.grpc_tls refuses connections: tls.grpc has no certificate"


def _services_without_address(options: Options) -> Iterator[str]:
    """Yield a warning for each service with an unusable address. As in Consul, the agent still starts."""
    for service in options.services:
        if any(fault.about == "address" for fault in definition_faults(service)):
            yield (
                f'service "{service.name}" will not be added to the catalog: no client can connect to {service.address}'
            )


def ca_warnings(options: Options) -> list[str]:
    """Return warnings about the CA's settings. They are not fatal, since they apply only until the cluster has a CA."""
    connect = options.connect
    set_keys = [name for name in CA_KEYS if _is_set(options, name)]
    if not set_keys or not connect.enabled:
        return [f"{name} is set, but has no effect without connect.enabled" for name in set_keys]
    if (provider := connect.ca_provider) not in ("consul", "vault"):
        return [
            f'connect.ca_provider is "{provider}", but this version supports only the providers "consul" and "vault"'
        ]
    return configuration_warnings(provider, connect.ca_config)


def _is_set(options: Options, name: str) -> bool:
    value = attrgetter(name)(options)
    default = attrgetter(name)(DEFAULT_OPTIONS)
    return bool(value != default)
