"""`connect proxy`: runs the built-in proxy, which is imported lazily to keep help and completion fast."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence

from pyconsul_agent.cli.command import CONNECTION, SERVERS, Command, Context
from pyconsul_agent.cli.failures import fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.sidecars import find_sidecar_id
from pyconsul_agent.errors import ConfigError, ConsulError
lazy from pyconsul_agent.proxy import process
lazy from pyconsul_agent.proxy.config import from_flags
lazy from pyconsul_agent.proxy.process import Options
lazy from pyconsul_agent.telemetry.logging import LogStream, parse_level

MANUAL_FLAGS = ("service", "listen", "service-addr", "upstream", "register", "register-id")


def run(context: Context, arguments: Sequence[str]) -> int:
    """Run the proxy until a signal stops it."""

    def write(text: str) -> None:
        with contextlib.suppress(OSError):  # keep serving traffic if the log has no reader
            context.out.write(text)
            context.out.flush()

    def banner(text: str) -> None:
        if not context.on("log-json"):
            write(f"{text}\n")

    if arguments:
        return context.print_error("==> Should have no non-flag arguments.")
    if (level := parse_level(context.text("log-level"))) is None:
        valid_levels_hint = "Valid log levels are: [TRACE DEBUG INFO WARN ERR]"
        return context.print_error(f"==> Invalid log level: {context.text('log-level')}. {valid_levels_hint}")
    api = context.api()
    banner("==> Consul Connect proxy starting...")
    with fail_on_error("==> Error preparing configuration", ConfigError):
        options = _options(context, api, banner)
    banner("\n==> Log data will now stream in as it occurs:\n")
    logs = LogStream(
        write=write, wall_ns=time.time_ns, format="json" if context.on("log-json") else "modern", level=level
    )
    log = logs.logger("proxy")
    if context.text("pprof-addr"):
        log.warn("-pprof-addr has no effect: it is specific to Go's profiler")
    with fail_on_error("==> Failed running proxy", ConsulError):
        process.run(api.connection, options, log)
    banner("==> Consul Connect proxy shutdown")
    return 0


def _options(context: Context, api: API, print_banner: Callable[[str], None]) -> Options:
    def line(name: str, value: str) -> None:
        print_banner(f"{name:>22}: {value}")

    proxy_id = context.text("proxy-id")
    sidecar_for = context.text("sidecar-for")
    service = context.text("service")
    if not (proxy_id or sidecar_for or service):
        proxy_id = context.environ.get("CONNECT_PROXY_ID", "")
        sidecar_for = context.environ.get("CONNECT_SIDECAR_FOR", "")
    if proxy_id or sidecar_for:
        for flag in MANUAL_FLAGS:
            if context.values[flag]:  # compat: Consul ignores it
                raise ConfigError(
                    f"-{flag} cannot be used with -proxy-id or -sidecar-for: the proxy's registration sets it"
                )
        line("Configuration mode", "Agent API")
        if not proxy_id:
            line("Sidecar for ID", sidecar_for)
            proxy_id = find_sidecar_id(api, sidecar_for)
        line("Proxy ID", proxy_id)
        return Options(proxy_id=proxy_id, datacenter=context.text("datacenter"))
    listen_address = context.text("listen")
    local = context.text("service-addr")
    if context.on("register") and not (service and listen_address):
        raise ConfigError("-register may only be specified with -service and -listen")
    config = from_flags(service, listen_address, local, context.flag_values("upstream"), context.text("datacenter"))
    line("Configuration mode", "Flags")
    line("Service", service)
    for upstream in context.flag_values("upstream"):
        line("Upstream", upstream.replace(":", " => ", 1))
    line("Public listener", f"{listen_address} => {local}" if listen_address else "Disabled")
    own_id = "-".join(filter(None, (service, "proxy", context.text("register-id"))))
    return Options(config, own_id if context.on("register") else "")


PROXY = Command(
    "consul connect proxy [options]",
    "Runs a TCP proxy that provides mutual TLS for a service. It accepts the connections that intentions allow, and "
    "exposes upstream services on local ports. The token needs service:write for the service.\n\n"
    "    $ consul connect proxy -sidecar-for web\n"
    "    $ consul connect proxy -service web -upstream db:9191\n"
    "    $ consul connect proxy -service db -listen :8443 -service-addr :5432",
    run,
    (
        Flag(
            "sidecar-for",
            "string",
            "ID of the local service whose sidecar to run. It must have exactly one registered proxy. "
            "Can also be set with CONNECT_SIDECAR_FOR.",
        ),
        Flag("proxy-id", "string", "ID under which this proxy is registered. Can also be set with CONNECT_PROXY_ID."),
        Flag("service", "string", "Name of the service to act as, for a proxy that is configured by flags."),
        Flag(
            "upstream",
            "strings",
            "Upstream service to expose locally, as name:port or name:host:port. Use name.query for a prepared query. "
            "May be repeated.",
            shown="value",
        ),
        Flag("listen", "string", "Address of the public listener, as host:port. Requires -service-addr."),
        Flag("service-addr", "string", "host:port of the application behind the public listener."),
        Flag("register", "bool", "Register the public listener as <service>-proxy while the proxy runs."),
        Flag(
            "register-id",
            "string",
            "Suffix for the registered ID. Use it to run several proxies for the same service on one agent.",
        ),
        Flag("log-level", "string", "Log level: TRACE, DEBUG, INFO, WARN or ERR.", default="INFO"),
        Flag("log-json", "bool", "Log as JSON."),
        Flag(
            "pprof-addr",
            "string",
            "Accepted for compatibility, but has no effect because it is specific to Go's profiler.",
        ),
    ),
    shared_flags=(CONNECTION, SERVERS),
)
