"""Chooses the IPv6 addresses that an agent serves in addition to 0.0.0.0."""

from __future__ import annotations

from pyconsul_agent.aio.log import Log
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.extra_binds import ANY_IPV4, NetWithExtraBinds
from pyconsul_agent.primitives.hostport import parse_ip
from pyconsul_agent.primitives.record import replace

LOOPBACK = "::1"


def with_ipv6_binds(options: Options, env: Env, log: Log) -> Env:
    """Return an environment in which client ports also serve ::1, and gossip and RPC the advertised addresses."""
    wanted = [*_client_binds(options), *_cluster_binds(options)]
    if not wanted:
        return env
    local_ips = {parse_ip(address.ip) for address in env.interfaces.addresses()}
    hosts_by_port: dict[int, list[str]] = {}
    for host, port in dict.fromkeys(wanted):
        if port > 0 and parse_ip(host) in local_ips:
            hosts_by_port.setdefault(port, []).append(host)
    if not hosts_by_port:
        return env
    return replace(
        env,
        net=NetWithExtraBinds(env.net, hosts_by_port, log),
        user_net=NetWithExtraBinds(env.user_net, hosts_by_port, log),
    )


def _client_binds(options: Options) -> list[tuple[str, int]]:
    addresses = options.resolved
    ports = options.ports
    listeners = (
        (addresses.http, ports.http),
        (addresses.https, ports.https),
        (addresses.dns, ports.dns),
        (addresses.rpc, ports.rpc),
        (addresses.grpc, ports.grpc),
        (addresses.grpc_tls, ports.grpc_tls),
    )
    # An extra bind must not take the port from an address that the configuration lists.
    configured = {(parse_ip(host), port) for hosts, port in listeners for host in hosts}
    return [
        (LOOPBACK, port)
        for hosts, port in listeners
        if ANY_IPV4 in hosts and (parse_ip(LOOPBACK), port) not in configured
    ]


def _cluster_binds(options: Options) -> list[tuple[str, int]]:
    addresses = options.resolved
    ports = options.ports
    listeners = [(addresses.serf_lan_bind, addresses.advertise, ports.serf_lan)]
    if options.server:
        listeners.append((addresses.bind, addresses.advertise, ports.server))
    if options.server and ports.serf_wan > 0:
        listeners.append((addresses.serf_wan_bind, addresses.advertise_wan, ports.serf_wan))
        listeners.append((addresses.bind, addresses.advertise_wan, ports.server))
    return [(advertised, port) for bound, advertised, port in listeners if bound == ANY_IPV4 and ":" in advertised]
