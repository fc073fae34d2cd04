"""The `Destination` of a service: addresses outside the catalog, which a transparent sidecar calls through a gateway.

Each address has its own server name, by which the terminating gateway knows where to connect.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.structs.config_options import DestinationConfig
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import clusters, elements, tls
from pyconsul_agent.xds.settings import Settings
from pyconsul_agent.xds.snapshot import Egress, ProxySnapshot


def server_name(snapshot: ProxySnapshot, service: str, address: str) -> str:
    """Return the SNI of one address. It also names the clusters at both proxies."""
    label = address.replace(".", "-").replace(":", "-")
    return f"destination.{label}.{service}.default.{snapshot.datacenter}.internal.{snapshot.roots.trust_domain}"


def addresses(
    snapshot: ProxySnapshot, service: str, config: DestinationConfig, report: Callable[[str], None]
) -> dict[str, str]:
    """Return the addresses, keyed by server name.

    If two addresses map to the same name, such as a.b-c and a-b.c, the first is kept.
    """
    addresses_by_sni: dict[str, str] = {}
    for address in config.addresses or ():
        first_address = addresses_by_sni.setdefault(server_name(snapshot, service, address.lower()), address.lower())
        if first_address != address.lower():
            report(
                f"destination {service}: {address} has the same server name as {first_address}: "
                "give it a service of its own"
            )
    return addresses_by_sni


def cluster(snapshot: ProxySnapshot, egress: Egress, name: str) -> Document:
    """Return a sidecar's cluster for one address. Raises ValueError."""
    identity = Identity(snapshot.roots.trust_domain, snapshot.datacenter, egress.name)
    return {
        "name": name,
        **clusters.eds_fields(Settings(snapshot.service.proxy.config)),
        "connect_timeout": elements.CONNECT_TIMEOUT_NS,
        "common_lb_config": clusters.NO_PANIC_LB_CONFIG,
        "outlier_detection": {},
        "transport_socket": tls.outbound_socket(snapshot, [identity.uri], name),
        **elements.protocol_options(egress.protocol),
    }


def endpoints(egress: Egress, name: str, report: Callable[[str], None]) -> Document:
    """Return the terminating gateways as the endpoints of a destination's cluster."""
    rows = list(clusters.lb_endpoints(egress.gateways, report, only_passing=False))
    return {"cluster_name": name, "endpoints": [{"lb_endpoints": rows}]}


def routes(name: str, port: int, hosts: Sequence[tuple[str, str]]) -> Document:
    """Return the routes for all HTTP destinations on one port. `hosts` has pairs of address and cluster.

    compat: Consul does not match a `Host` with a port, which clients send for every port but 80.
    """
    virtual_hosts = []
    for address, target in hosts:
        host = f"[{address}]" if ":" in address else address
        route = {"match": {"prefix": "/"}, "route": {"cluster": target}}
        virtual_hosts.append({"name": target, "domains": [host, f"{host}:{port}"], "routes": [route]})
    return {"name": name, "virtual_hosts": virtual_hosts}
