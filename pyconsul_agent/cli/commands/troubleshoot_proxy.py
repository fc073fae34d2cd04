"""`troubleshoot proxy` and `troubleshoot upstreams`: check an Envoy's path to an upstream, through its admin API."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, SERVERS, Command, Context
from pyconsul_agent.cli.envoy_admin import EnvoyAdmin, EnvoyConfig, Json, TrafficPath
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.tables import columnize
lazy from pyconsul_agent.tls.issuing import load_certificate

DEFAULT_ADMIN_ADDRESS = "localhost:19000"
ERROR_CHARACTERS_MAX = 400
STATS_PATH = "/stats?format=json&filter=update_rejected|cds.update_success|upstream_cx_connect_fail|connected_state"
CHECK_AGENT_ADVICE = (
    "Run `troubleshoot` on this machine to see which configuration the agent cannot serve or Envoy currently rejects"
)
UNHEALTHY_HOST_FLAGS = ("failed_outlier_check", "failed_active_health_check")


@dataclass(frozen=True)
class Result:
    """The result of one check. A non-empty `action` means that the check failed."""

    message: str
    action: str = ""


def check_certificates(listing: Json, config: EnvoyConfig, now: datetime) -> Iterator[Result]:
    """Check the certificates listed by Envoy's `/certs` endpoint."""
    contexts = listing.get("certificates") or ()
    if not contexts:
        if config.listeners and not config.uses_tls():
            yield Result("This proxy needs no certificates")
        else:
            yield Result("No certificates found", CHECK_AGENT_ADVICE)
        return
    serials = _active_serial_numbers(config)
    contexts = [context for context in contexts if not _is_draining_certificate(context, serials)] or contexts
    problems = []
    for key, label in (("ca_cert", "CA certificate"), ("cert_chain", "Certificate chain")):
        for certificate in (certificate for context in contexts for certificate in context.get(key, ())):
            if "expiration_time" in certificate and datetime.fromisoformat(certificate["expiration_time"]) < now:
                problems.append(f"{label} expired at {certificate['expiration_time']}")
            elif "valid_from" in certificate and datetime.fromisoformat(certificate["valid_from"]) > now:
                problems.append(f"{label} is not valid before {certificate['valid_from']}")
    for problem in dict.fromkeys(problems):
        yield Result(problem, "Check this machine's clock, and that the agent is running and can reach a leader")
    if not problems:
        yield Result("Certificates are valid")


def _active_serial_numbers(config: EnvoyConfig) -> set[int]:
    """Return the serial numbers of the inline certificates in use, or none if one of them cannot be read."""
    try:
        return {load_certificate(text).serial_number for text in config.inline_certificates()}
    except ValueError:
        return set()


def _is_draining_certificate(context: Json, serials: set[int]) -> bool:
    """Return whether only a draining listener has this certificate. Envoy lists it for up to ten more minutes."""
    inline_certificates = [
        certificate for certificate in context.get("cert_chain", ()) if certificate.get("path") == "<inline>"
    ]
    return bool(serials) and any(
        int(certificate["serial_number"], 16) not in serials for certificate in inline_certificates
    )


def check_statistics(stats: Json, config: EnvoyConfig) -> Iterator[Result]:
    """Check the connection to the agent, and the counters of rejections and failed connections."""

    def total(suffix: str) -> int:
        return sum(stat.get("value", 0) for stat in stats.get("stats", ()) if stat.get("name", "").endswith(suffix))

    if not total("control_plane.connected_state"):
        action = "Check that the agent is running, and look for `xDS stream refused` in its log"
        yield Result("Envoy is not connected to its agent, so it gets no updates", action)
    elif total("cluster_manager.cds.update_success") or total("cluster_manager.cds.update_rejected"):
        yield Result("Envoy is connected to its agent")
    else:
        action = "Check that -grpc-addr points to the agent where the proxy is registered, and run `troubleshoot` there"
        yield Result("Envoy is connected to an agent, but has received no configuration", action)
    rejected_count = total("update_rejected")
    action = f"This is the total since Envoy started. {CHECK_AGENT_ADVICE}" if rejected_count else ""
    yield Result(f"Envoy has {rejected_count} rejected configurations", action)
    for name, error in config.listener_errors.items():
        reason = " ".join(error.partition("-----BEGIN")[0].split())[:ERROR_CHARACTERS_MAX]
        yield Result(f'Listener "{name}" was rejected: {reason}', CHECK_AGENT_ADVICE)
    yield Result(f"Envoy has detected {total('upstream_cx_connect_fail')} connection failure(s)")


def check_upstream(name: str, paths: Sequence[TrafficPath], config: EnvoyConfig, statuses: Json) -> Iterator[Result]:
    """Check the listener, routes, clusters and endpoints of an upstream. `statuses` is the response of `/clusters`."""
    upstream_label = f'for upstream "{name}"'
    if not paths:
        action = (
            "`troubleshoot upstreams` lists the upstreams. A transparent proxy only has the upstreams that intentions "
            "allow. For an API gateway, read the `Status` of the route"
        )
        yield Result(f"No listener {upstream_label}", action)
        return
    results = [Result(f"Listener {upstream_label} found")]
    if any(path.missing_routes for path in paths):
        results.append(Result(f"No route {upstream_label}", CHECK_AGENT_ADVICE))
    elif any(path.is_http for path in paths):
        results.append(Result(f"Route {upstream_label} found"))
    clusters = sorted({cluster for path in paths for cluster in path.clusters})
    if not clusters:
        results.append(Result("No clusters found on route or listener", CHECK_AGENT_ADVICE))
    hosts = {status["name"]: status.get("host_statuses", ()) for status in statuses.get("cluster_statuses", ())}
    for cluster in clusters:
        results += _check_cluster(cluster, upstream_label, config, hosts)
    yield from results
    if not any(result.action for result in results):
        yield Result("Upstream resources are valid")


def _check_cluster(
    name: str, upstream_label: str, config: EnvoyConfig, hosts: Mapping[str, Sequence[Json]]
) -> Iterator[Result]:
    cluster = config.clusters.get(name)
    if cluster is None:
        yield Result(f'No cluster "{name}" {upstream_label}', CHECK_AGENT_ADVICE)
        return
    yield Result(f'Cluster "{name}" {upstream_label} found')
    if cluster.get("type") == "ORIGINAL_DST":
        yield Result(f'Cluster "{name}" passes connections through, so it has no endpoints to check')
        return
    members = cluster.get("cluster_type", {}).get("typed_config", {}).get("clusters")
    label = f'aggregate cluster "{name}"' if members else f'cluster "{name}"'
    endpoints = [host for member in members or [name] for host in hosts.get(member, ())]
    if any(map(_is_healthy, endpoints)):
        yield Result(f"Healthy endpoints for {label} {upstream_label} found")
    elif endpoints:
        action = (
            "Either the endpoints' health checks are failing (see `status`), or Envoy has ejected them after repeated "
            "errors"
        )
        yield Result(f"No healthy endpoints for {label} {upstream_label}", action)
    else:
        action = "Check that the service is registered with a sidecar, and that Envoy's token may read it and its nodes"
        yield Result(f"No healthy endpoints for {label} {upstream_label}", action)


def _is_healthy(host: Json) -> bool:
    status = host.get("health_status", {})
    is_listed_healthy = status.get("eds_health_status", "UNKNOWN") in ("HEALTHY", "UNKNOWN", "DEGRADED")
    return is_listed_healthy and not any(status.get(flag) for flag in UNHEALTHY_HOST_FLAGS)


def _admin_client(context: Context) -> EnvoyAdmin:
    address = (
        context.text("envoy-admin-endpoint") or context.environ.get("ENVOY_ADMIN_ENDPOINT") or DEFAULT_ADMIN_ADDRESS
    )
    return EnvoyAdmin.from_address(address)


def run_proxy(context: Context, arguments: Sequence[str]) -> int:
    """Run the proxy checks and print the results. compat: Consul exits with 0 even if a check fails."""
    if arguments:
        return context.print_error("Too many arguments (expected 0)")
    identifier = context.text("upstream-envoy-id")
    address = context.text("upstream-ip")
    if not identifier and not address:
        identifier = context.environ.get("UPSTREAM_ENVOY_ID", "")
        address = context.environ.get("UPSTREAM_IP", "")
    if not identifier and not address:
        context.print_error("-upstream-envoy-id OR -upstream-ip is required.")
        return context.print_error(f"Run `{context.program} troubleshoot upstreams` to list the valid values.")
    as_json = context.wants_json()
    admin = _admin_client(context)
    config = EnvoyConfig(admin.get("/config_dump"))
    if identifier:
        paths = config.paths_of(identifier) + config.gateway_paths(identifier)
    else:
        paths = [path for path in config.transparent_paths() if address in path.addresses]
    results = [
        *check_certificates(admin.get("/certs"), config, datetime.now(UTC)),
        *check_statistics(admin.get(STATS_PATH), config),
        *check_upstream(identifier or address, paths, config, admin.get("/clusters?format=json")),
    ]
    exit_code = int(any(result.action for result in results))
    if as_json:
        context.print_json(
            [{"Success": not result.action, "Message": result.message, "Action": result.action} for result in results]
        )
        return exit_code
    context.print_line("==> Validation")
    for result in results:
        context.print_line(f" ! {result.message}\n  -> {result.action}" if result.action else f" ✓ {result.message}")
    if not exit_code:
        context.print_line("The upstream's sidecar enforces intentions. If calls still fail, run `intention check`.")
    return exit_code


def run_upstreams(context: Context, arguments: Sequence[str]) -> int:
    """Print the upstream IDs and addresses that can be passed to `troubleshoot proxy`."""
    if arguments:
        return context.print_error("Too many arguments (expected 0)")
    as_json = context.wants_json()
    config = EnvoyConfig(_admin_client(context).get("/config_dump"))
    identifiers = config.upstream_ids()
    paths = config.transparent_paths()
    if as_json:
        upstream_ips = [
            {"IPs": path.addresses, "Virtual": _has_virtual_ips(path), "ClusterNames": path.clusters} for path in paths
        ]
        context.print_json({"Upstreams": identifiers, "UpstreamIPs": upstream_ips})
        return 0
    context.print_line(f"==> Upstreams (explicit upstreams only) ({len(identifiers)})")
    for identifier in identifiers:
        context.print_line(identifier)
    context.print_line(f"\n==> Upstream IPs (transparent proxy only) ({len(paths)})")
    if paths:
        rows = [
            [", ".join(path.addresses), str(_has_virtual_ips(path)).lower(), ", ".join(path.clusters)] for path in paths
        ]
        context.print_line(columnize([["IPs", "Virtual", "Cluster Names"], *rows]))
    return 0


def _has_virtual_ips(path: TrafficPath) -> bool:
    """Return whether the path's addresses are virtual IPs that represent a service.

    compat: Consul reports whether the protocol is HTTP instead.
    """
    return bool(path.clusters) and not any(
        name.startswith(("passthrough~", "destination.", "original-destination")) for name in path.clusters
    )


ADMIN_FLAG = Flag(
    "envoy-admin-endpoint",
    "string",
    "Host and port of Envoy's admin API. Can also be set with ENVOY_ADMIN_ENDPOINT. The default is "
    f"{DEFAULT_ADMIN_ADDRESS}.",
)
PROXY = Command(
    "consul troubleshoot proxy [options]",
    "Checks an Envoy's certificates, its connection to the agent, and the listener, routes, clusters and endpoints of "
    "one upstream. The exit code is 1 only if the checks cannot run. The command does not need a running agent.",
    run_proxy,
    (
        ADMIN_FLAG,
        FORMAT_FLAG,
        Flag(
            "upstream-envoy-id",
            "string",
            "ID of an upstream or a gateway's service. Can also be set with UPSTREAM_ENVOY_ID.",
        ),
        Flag(
            "upstream-ip",
            "string",
            "Address that is dialed through a transparent proxy. Can also be set with UPSTREAM_IP.",
        ),
    ),
    shared_flags=(CONNECTION, SERVERS),
)
UPSTREAMS = Command(
    "consul troubleshoot upstreams [options]",
    "Lists an Envoy proxy's upstreams, with the IDs and addresses to pass to `troubleshoot proxy`.",
    run_upstreams,
    (ADMIN_FLAG, FORMAT_FLAG),
    shared_flags=(CONNECTION, SERVERS),
)
