"""Reads Envoy's admin API, and finds the upstreams in its configuration."""

from __future__ import annotations

import http.client
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.primitives.hostport import split

Json = Mapping[str, Any]

REQUEST_TIMEOUT_S = 10.0
RESPONSE_BYTES_MAX = 256 * 1024 * 1024
PORT_MAX = 65535
TRANSPARENT_LISTENER = "outbound_listener"
NON_UPSTREAM_LISTENERS = ("public_listener", "inbound_listener", TRANSPARENT_LISTENER)
GATEWAY_STAT_PREFIXES = ("ingress_upstream_", "mesh_gateway_")
"""The `stat_prefix` prefixes that identify a gateway listener shared by several services."""
SERVICE_CLUSTER_PATTERN = r"(?:.*~)?(.+?)\.default\.(?:[^.]+\.)+?(?:internal|external)\..+"
"""Matches the name of a service's Envoy cluster. The group captures the service name, preceded by any subset."""


@dataclass(frozen=True)
class EnvoyAdmin:
    """A client for one Envoy's admin API."""

    host: str
    port: int

    @classmethod
    def from_address(cls, address: str) -> EnvoyAdmin:
        """Parse `host:port`. Raises Failure."""
        host, port = split(address)
        is_port = port.isascii() and port.isdecimal() and len(port) <= len(str(PORT_MAX)) and 0 < int(port) <= PORT_MAX
        if not is_port or not host or "/" in host:
            raise Failure(f"Invalid Envoy Admin endpoint: {address!r} is not host:port")
        return cls(host, int(port))

    def get(self, path: str) -> Json:
        """Return the JSON object at a path. Raises Failure."""
        address = f"{self.host}:{self.port}"
        try:
            with closing(http.client.HTTPConnection(self.host, self.port, timeout=REQUEST_TIMEOUT_S)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                status, body = response.status, response.read(RESPONSE_BYTES_MAX)
        except (OSError, UnicodeError, http.client.HTTPException) as error:
            reason = getattr(error, "strerror", None) or repr(error)
            if type(error) is http.client.BadStatusLine:
                reason = "the response is not HTTP/1"
            raise Failure(
                f"Cannot read Envoy's admin API at {address}: {reason}. Check that Envoy is running, and that "
                "-envoy-admin-endpoint is the -admin-bind of `connect envoy`."
            ) from None
        try:
            document = json.loads(body) if status == http.client.OK else None
        except ValueError, RecursionError:
            document = None
        if not isinstance(document, dict):
            raise Failure(
                f"{address} is not Envoy's admin API: GET {path} returned status {status} and no JSON object."
            )
        return document


@dataclass(frozen=True)
class TrafficPath:
    """Where a filter chain sends its traffic. `missing_routes` names a route table that Envoy has not received."""

    clusters: Sequence[str]
    is_http: bool
    addresses: Sequence[str] = ()
    missing_routes: str = ""


class EnvoyConfig:
    """The dynamic resources in a `/config_dump` response."""

    def __init__(self, dump: Json) -> None:
        """Parse a configuration dump. Raises Failure for any other document."""
        if not isinstance(dump.get("configs"), list):
            raise Failure("The response to GET /config_dump is not Envoy's configuration.")
        sections = {key: value for config in dump["configs"] for key, value in config.items()}
        states = sections.get("dynamic_listeners", ())
        self.listeners: list[Json] = [state["active_state"]["listener"] for state in states if "active_state" in state]
        self.listener_errors: dict[str, str] = {
            state.get("name", ""): state["error_state"].get("details", "") for state in states if "error_state" in state
        }
        self.routes = _index_by_name(sections.get("dynamic_route_configs", ()), "route_config")
        clusters = (*sections.get("static_clusters", ()), *sections.get("dynamic_active_clusters", ()))
        self.clusters = _index_by_name(clusters, "cluster")
        self._secrets = sections.get("dynamic_active_secrets", ())

    def uses_tls(self) -> bool:
        """Return whether any listener or cluster uses TLS. A pure pass-through mesh gateway does not."""
        chains = [chain for listener in self.listeners for chain in _forwarding_chains(listener)]
        return any("transport_socket" in resource for resource in (*chains, *self.clusters.values()))

    def inline_certificates(self) -> set[str]:
        """Return the PEM text of the certificates that Envoy presents on new connections, except those in files."""
        return set(_certificate_chains([self.listeners, self.clusters, self._secrets]))

    def upstream_ids(self) -> list[str]:
        """Return the IDs of the explicit upstreams, or the services that a gateway routes to."""
        ids: set[str] = set()
        for listener in self.listeners:
            if _is_gateway_listener(listener):
                ids.update(
                    _service_of(cluster) for path in self._traffic_paths([listener]) for cluster in path.clusters
                )
            elif listener.get("traffic_direction") != "INBOUND":
                ids.add(_listener_id(listener))
        return sorted(ids.difference(NON_UPSTREAM_LISTENERS, [""]))

    def paths_of(self, identifier: str) -> list[TrafficPath]:
        """Return the traffic paths of the listeners with this ID."""
        return self._traffic_paths([listener for listener in self.listeners if _listener_id(listener) == identifier])

    def gateway_paths(self, service: str) -> list[TrafficPath]:
        """Return the gateway's traffic paths to a service, each reduced to that service's clusters."""
        paths = []
        for path in self._traffic_paths([listener for listener in self.listeners if _is_gateway_listener(listener)]):
            clusters = [cluster for cluster in path.clusters if f".{_service_of(cluster)}".endswith(f".{service}")]
            if clusters:
                paths.append(replace(path, clusters=clusters))
        return paths

    def transparent_paths(self) -> list[TrafficPath]:
        """Return the traffic paths that a transparent proxy selects by destination address."""
        return [path for path in self.paths_of(TRANSPARENT_LISTENER) if path.addresses]

    def _traffic_paths(self, listeners: Sequence[Json]) -> list[TrafficPath]:
        return [self._traffic_path(chain) for listener in listeners for chain in _forwarding_chains(listener)]

    def _traffic_path(self, chain: Json) -> TrafficPath:
        ranges = chain.get("filter_chain_match", {}).get("prefix_ranges", ())
        addresses = [address_range["address_prefix"] for address_range in ranges]
        config = chain["filters"][-1].get("typed_config", {})
        if config.get("cluster", "").startswith("*."):  # a mesh gateway selects the cluster by the server name
            suffix = config["cluster"].removeprefix("*")
            return TrafficPath(
                [name for name in self.clusters if name.endswith(suffix) and "~" not in name], is_http=False
            )
        if "rds" not in config and "route_config" not in config:
            return TrafficPath(list(_target_clusters(config)), is_http=False, addresses=addresses)
        name = config.get("rds", {}).get("route_config_name", "")
        table = config.get("route_config") or self.routes.get(name)
        if table is None:
            return TrafficPath([], is_http=True, addresses=addresses, missing_routes=name)
        routes = [route for host in table.get("virtual_hosts", ()) for route in host.get("routes", ())]
        clusters = {cluster for route in routes for cluster in _target_clusters(route.get("route", {}))}
        return TrafficPath(sorted(clusters), is_http=True, addresses=addresses)


def _index_by_name(rows: Sequence[Json], key: str) -> dict[str, Json]:
    return {row[key].get("name", ""): row[key] for row in rows if key in row}


def _certificate_chains(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        if text := value.get("certificate_chain", {}).get("inline_string"):
            yield text
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _certificate_chains(item)


def _forwarding_chains(listener: Json) -> list[Json]:
    return [chain for chain in listener.get("filter_chains", ()) if chain.get("filters")]


def _is_gateway_listener(listener: Json) -> bool:
    """Return whether this is a gateway listener shared by several services, and so not named after a service."""
    for chain in _forwarding_chains(listener):
        if chain["filters"][-1].get("typed_config", {}).get("stat_prefix", "").startswith(GATEWAY_STAT_PREFIXES):
            return True
        if (
            "server_names" in chain.get("filter_chain_match", {})
            and _listener_id(listener) not in NON_UPSTREAM_LISTENERS
        ):
            return True
    return False


def _service_of(cluster: str) -> str:
    """Return the service behind an Envoy cluster. The result is empty for other targets, such as a datacenter."""
    match = re.fullmatch(SERVICE_CLUSTER_PATTERN, cluster)
    return match[1] if match else ""


def _listener_id(listener: Json) -> str:
    """Return a listener's ID, which precedes the address in its name. Both may contain colons."""
    name = str(listener.get("name", ""))
    address = listener.get("address", {})
    if "pipe" in address:
        return name.removesuffix(f":{address['pipe'].get('path')}")
    socket = address.get("socket_address", {})
    return name.removesuffix(f":{socket.get('address')}:{socket.get('port_value')}")


def _target_clusters(action: Json) -> Iterator[str]:
    """Yield the clusters of a route's action or of a TCP filter."""
    if "cluster" in action:
        yield action["cluster"]
    for cluster in action.get("weighted_clusters", {}).get("clusters", ()):
        yield cluster["name"]
