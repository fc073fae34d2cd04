"""The built-in proxy's listeners and their destinations, from its registration or from flags."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.connect.routes import LocalService, Upstream
from pyconsul_agent.api.connect.sockets import Address, format_address
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.hostport import split
from pyconsul_agent.primitives.record import Record

LOOPBACK = "127.0.0.1"
WILDCARD_ADDRESS = "0.0.0.0"  # noqa: S104 -- the public listener's default
PORT_MAX = 65535
TIMEOUT_MS_MAX = 24 * 3600 * 1000


class Listener(Record):
    """The public listener or an upstream's listener. `mode` is the file mode if it is a Unix socket."""

    bind: Address
    target: LocalService | Upstream
    mode: int | None = None

    @property
    def name(self) -> str:
        """The listener's name in log messages."""
        if isinstance(self.target, LocalService):
            return "public listener"
        return (
            f"{format_address(self.bind)}->{'prepared_query' if self.target.is_query else 'service'}:{self.target.name}"
        )


class ProxyConfig(Record):
    """A proxy's listeners. `service` is the service whose certificate the proxy presents."""

    service: str
    listeners: tuple[Listener, ...]

    def __post_init__(self) -> None:
        binds = [listener.bind for listener in self.listeners]
        for bind in binds:
            if binds.count(bind) > 1:
                raise ConfigError(f"two listeners have the address {format_address(bind)}")


def from_registration(service: Mapping[str, Any], datacenter: str = "") -> ProxyConfig:
    """Build the configuration from a /v1/agent/service/<id> response. Raises ConfigError.

    `datacenter` is the default for upstreams that do not name one.
    """
    if service.get("Kind") != "connect-proxy":
        raise ConfigError(f'service "{service.get("ID")}" is not a connect-proxy; for its sidecar use -sidecar-for')
    proxy = service["Proxy"]
    listeners = [
        _public_listener(service, proxy),
        *(_upstream_listener(upstream, datacenter) for upstream in proxy.get("Upstreams") or ()),
    ]
    return ProxyConfig(proxy["DestinationServiceName"], tuple(filter(None, listeners)))


def _public_listener(service: Mapping[str, Any], proxy: Mapping[str, Any]) -> Listener | None:
    config = proxy.get("Config") or {}
    local: Address
    if address_setting := config.get("local_service_address"):
        local = host_and_port("local_service_address", str(address_setting), LOOPBACK)
    elif proxy.get("LocalServiceSocketPath"):
        local = proxy["LocalServiceSocketPath"]
    else:
        local = (proxy.get("LocalServiceAddress") or LOOPBACK, proxy.get("LocalServicePort", 0))
    if not (port := config.get("bind_port") or service.get("Port")):
        return None
    host = str(config.get("bind_address") or service.get("Address") or WILDCARD_ADDRESS)
    timeouts = (
        _parse_timeout_s(config, "local_connect_timeout_ms", 1000),
        _parse_timeout_s(config, "handshake_timeout_ms", 10_000),
    )
    return Listener((host, _parse_number("bind_port", port, PORT_MAX)), LocalService(local, *timeouts))


def _upstream_listener(row: Mapping[str, Any], datacenter: str) -> Listener | None:
    """Return an upstream's listener, or None if it has no address, as when central configuration adds it."""
    name = row["DestinationName"]
    is_query = row.get("DestinationType") == "prepared_query"
    if row.get("DestinationPeer"):
        raise ConfigError(f'upstream "{name}": the built-in proxy cannot connect to peered clusters')
    timeout_s = _parse_timeout_s(row.get("Config") or {}, "connect_timeout_ms", 10_000)
    upstream = Upstream(name, row.get("Datacenter") or datacenter, is_query, timeout_s)
    if port := row.get("LocalBindPort"):
        return Listener((row.get("LocalBindAddress") or LOOPBACK, port), upstream)
    if not row.get("LocalBindSocketPath"):
        return None
    mode = row.get("LocalBindSocketMode") or ""
    if len(mode) > 4 or mode.strip("01234567"):
        raise ConfigError(f'local_bind_socket_mode must be an octal mode such as 0600, not "{mode}"')
    return Listener(row["LocalBindSocketPath"], upstream, int(mode, 8) if mode else None)


def from_flags(service: str, listen: str, local: str, upstreams: Sequence[str], datacenter: str = "") -> ProxyConfig:
    """Build the configuration from command-line flags. Raises ConfigError."""
    if not service:
        raise ConfigError("-service or -proxy-id must be specified so that proxy can configure itself.")
    if listen and not local:
        raise ConfigError(
            "-service-addr must be specified with -listen so the proxy knows the backend service address."
        )
    if not listen and not upstreams:
        raise ConfigError("-service needs -listen or -upstream")
    listeners = [_parse_upstream_flag(text, datacenter) for text in upstreams]
    if listen:
        target = LocalService(host_and_port("-service-addr", local, LOOPBACK))
        listeners.append(Listener(host_and_port("-listen", listen, WILDCARD_ADDRESS), target))
    return ProxyConfig(service, tuple(listeners))


def _parse_upstream_flag(text: str, datacenter: str) -> Listener:
    name, _, bind = text.partition(":")
    is_query = name.endswith(".query")
    name = name.removesuffix(".query" if is_query else ".service")
    if not name or not bind:
        raise ConfigError(f'Upstream value should be name:addr in "{text}"')
    address = host_and_port("-upstream", bind if ":" in bind else f":{bind}", LOOPBACK)
    return Listener(address, Upstream(name, datacenter, is_query))


def host_and_port(name: str, text: str, default_host: str) -> tuple[str, int]:
    """Parse `host:port` or `:port`. Raises ConfigError with a message that starts with `name`."""
    host, port = split(text)
    if not port or "/" in host:
        raise ConfigError(f'{name} must be host:port or :port, not "{text}"')
    return host or default_host, _parse_number(f"{name}: a port", port, PORT_MAX)


def _parse_timeout_s(config: Mapping[str, Any], key: str, default_ms: int) -> float:
    return _parse_number(key, config.get(key) or default_ms, TIMEOUT_MS_MAX) / 1000


def _parse_number(name: str, value: object, maximum: int) -> int:
    text = str(value).removesuffix(".0")
    if not (text.isdecimal() and len(text) <= len(str(maximum)) and 1 <= int(text) <= maximum):
        raise ConfigError(f'{name} must be a number from 1 to {maximum}, not "{value}"')
    return int(text)
