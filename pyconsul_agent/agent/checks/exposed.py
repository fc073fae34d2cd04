"""Checks that run through their service's proxy (`expose.checks`), each on a dedicated port."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from urllib.parse import urlsplit

from pyconsul_agent.agent.checks.runners import Probe, Result, split_address
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.aio.log import Log
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import ExposePath
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY, LOOPBACK

DEFAULT_PORT_RANGE = (21500, 21755)
GRPC_PATH = "/grpc.health.v1.Health/Check"


class ExposedChecks:
    """Assigns proxy ports to HTTP and gRPC checks without TLS. `definitions` is the registry's table by check ID."""

    def __init__(
        self, state: LocalState, definitions: Mapping[str, CheckType], ports: tuple[int, int], log: Log
    ) -> None:
        self._state = state
        self._definitions = definitions
        self._port_range = range(max(ports[0], 1), ports[1] + 1)
        self._log = log
        self._proxies: dict[str, tuple[str, str]] = {}
        """Maps the ID of each proxy that exposes checks to its service's ID and the proxy's host."""
        self._listener_addresses: dict[str, tuple[str, int]] = {}
        """The proxy host and port for each check ID. The port is 0 if no port was free."""
        state.watch(self.refresh)

    def refresh(self, service_id: str) -> None:
        """Update the port assignments after a service or one of its checks has changed."""
        old_proxy = self._proxies.pop(service_id, None)
        service = self._state.service(service_id)
        if service is not None and service.kind == CONNECT_PROXY and service.proxy.expose.checks:
            self._proxies[service_id] = service.proxy.destination_service_id, service.address or LOOPBACK
        if old_proxy != self._proxies.get(service_id) or any(
            service_id == destination_id for destination_id, _ in self._proxies.values()
        ):
            self._assign_ports()

    def _needs_port(self, identity: str) -> bool:
        if identity in self._definitions:
            return bool(_exposed_path(self._definitions[identity]))
        # A check that is being replaced has no definition for a moment, and keeps its port.
        return identity in self._listener_addresses

    def _assign_ports(self) -> None:
        hosts = dict(self._proxies.values())
        host_by_check = {
            identity: hosts[check.service_id]
            for identity, check in self._state.live_checks().items()
            if check.service_id and check.service_id in hosts and self._needs_port(identity)
        }
        old_addresses = self._listener_addresses
        used_ports = {port for identity, (_, port) in self._listener_addresses.items() if identity in host_by_check}
        free_ports = (port for port in self._port_range if port not in used_ports)
        self._listener_addresses = {
            identity: (host, old_addresses.get(identity, ("", 0))[1] or next(free_ports, 0))
            for identity, host in host_by_check.items()
        }
        for identity in old_addresses.keys() | host_by_check.keys():
            port = self._listener_addresses.get(identity, ("", 0))[1]
            if not port and identity not in old_addresses:
                self._log.warn("No port is free to expose a check; raise ports.expose_max_port", check=identity)
            if (entry := self._state.checks.get(identity)) is not None and entry.check.exposed_port != port:
                entry.check = replace(entry.check, exposed_port=port)

    def paths(self, service_id: str) -> list[ExposePath]:
        """Return the paths that a service's proxy must expose."""
        return [
            replace(path, listener_port=port, parsed_from_check=True)
            for identity, (_, port) in self._listener_addresses.items()
            if port
            and self._state.checks[identity].check.service_id == service_id
            and (path := _exposed_path(self._definitions.get(identity) or CheckType()))
        ]

    def probe(self, check: CheckType, make_probe: Callable[[CheckType], Probe]) -> Probe:
        """Return a probe that targets the proxy while the check is exposed, and the check's own address otherwise."""
        if not (check.http or check.grpc):
            return make_probe(check)
        address, probe = ("", 0), make_probe(check)

        def run() -> Awaitable[Result]:
            nonlocal address, probe
            if (now := self._listener_addresses.get(check.check_id, ("", 0))) != address:
                address, probe = now, make_probe(_reroute_check(check, *now) if now[1] else check)
            return probe()

        return run


def _exposed_path(check: CheckType) -> ExposePath | None:
    """Return the path to expose, without a listener port, or None if the check cannot be exposed."""
    try:
        if check.grpc and not check.grpc_use_tls:
            port = split_address(check.grpc.partition("/")[0])[1]
            return ExposePath(path=GRPC_PATH, local_path_port=port, protocol="http2")
        url = urlsplit(check.http)
        if url.scheme == "http":
            return ExposePath(path=url.path or "/", local_path_port=url.port or 80, protocol="http")
    except ValueError:  # the check itself reports its bad address
        return None
    return None


def _reroute_check(check: CheckType, host: str, port: int) -> CheckType:
    address = endpoint(host, port)
    if check.grpc:
        return replace(check, grpc=address + "".join(check.grpc.partition("/")[1:]))
    url = urlsplit(check.http)
    return replace(check, http=url._replace(netloc="".join(url.netloc.rpartition("@")[:2]) + address).geturl())
