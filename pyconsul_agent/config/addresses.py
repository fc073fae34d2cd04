"""Chooses an agent's default address, which is the host's only private IPv4 or public IPv6 address. No I/O.

"Private" has the same meaning as in Consul 1.10's go-sockaddr: the RFC 6890 networks that are not globally routed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_network

from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.hostport import parse_ip

LOOPBACK = "127.0.0.1"
BRIDGE_NAME_PATTERN = patterns.pattern(
    r"docker.*|br-[0-9a-f]{6,}|(?:virbr|lxcbr|lxdbr|incusbr|podman|cni|cni-podman|cbr)\d+|flannel.*|cilium_host|"
    r"kube-bridge|kube-ipvs0|nomad|weave"
)
"""Matches the names of the bridge interfaces that container and virtual machine managers create on the host."""
PRIVATE_NETWORKS = tuple(
    ip_network(text)
    for text in (
        "10.0.0.0/8",
        "100.64.0.0/10",
        "169.254.0.0/16",
        "172.16.0.0/12",
        "192.0.0.0/24",
        "192.0.2.0/24",
        "192.168.0.0/16",
    )
)
_NOT_PUBLIC_V6 = tuple(ip_network(text) for text in ("::1/128", "fe80::/10", "fc00::/16"))
"""The IPv6 networks that Consul does not consider public.

`IPv6Address.is_global` differs, and varies between Python versions.
"""


def is_private(ip: str) -> bool:
    """Return True if `ip` is an IPv4 address in a private network."""
    address = parse_ip(ip)
    return isinstance(address, IPv4Address) and any(address in network for network in PRIVATE_NETWORKS)


def is_container_bridge(address: InterfaceAddress) -> bool:
    """Return True if the address belongs to a local container network, which other hosts cannot reach."""
    return not address.is_default_route and BRIDGE_NAME_PATTERN.fullmatch(address.interface) is not None


def private_ipv4(addresses: Sequence[InterfaceAddress], warn: Callable[[str], None] = lambda text: None) -> str:
    """Return this host's private IPv4 address. Raises ConfigError, whose message starts with Consul's.

    If there are several, use the address on the default route's interface, provided that it has exactly one. (Consul
    0.5 used the first address, and 1.10 fails.) A host with only a loopback interface gets 127.0.0.1.
    """
    non_loopback = [address for address in addresses if not address.is_loopback]
    if not non_loopback:
        return LOOPBACK
    private_addresses = [address for address in non_loopback if is_private(address.ip)]
    if not private_addresses:
        raise ConfigError("No private IPv4 address found. Choose an address with -bind")
    candidates = [address for address in private_addresses if not is_container_bridge(address)]
    if not candidates:
        return _choose_among_bridges(non_loopback, private_addresses, warn)
    default_route_addresses = [address for address in candidates if address.is_default_route]
    if len(candidates) > 1 and len(default_route_addresses) != 1:
        raise ConfigError(_ambiguity_error("private IPv4", [address.ip for address in candidates]))
    return (default_route_addresses or candidates)[0].ip


def _choose_among_bridges(
    non_bridges: Sequence[InterfaceAddress], bridges: Sequence[InterfaceAddress], warn: Callable[[str], None]
) -> str:
    """Choose an address on a host whose private addresses all belong to container bridges."""
    # compat: Consul advertises the bridge, which no other host can reach.
    for address in non_bridges:
        if address.is_default_route and isinstance(parse_ip(address.ip), IPv4Address):
            warn(f"Advertising {address.ip}, the public address of the default route. Choose an address with -bind")
            return address.ip
    if len(bridges) > 1:
        raise ConfigError(_ambiguity_error("private IPv4", [address.ip for address in bridges]))
    (bridge,) = bridges
    warn(f"Advertising {bridge.ip} of {bridge.interface}, which other hosts cannot reach. Choose an address with -bind")
    return bridge.ip


def _ambiguity_error(kind: str, ips: Sequence[str]) -> str:
    return (
        f"Multiple {kind} addresses found. Please configure one with 'bind' and/or 'advertise'. "
        f"Add -bind with one of {', '.join(ips)}"
    )


def public_ipv6(addresses: Sequence[InterfaceAddress]) -> str:
    """Return the host's only public IPv6 address. Raises ConfigError with Consul's messages."""
    candidates = [
        address.ip
        for address in addresses
        if isinstance(ip := parse_ip(address.ip), IPv6Address) and not any(ip in network for network in _NOT_PUBLIC_V6)
    ]
    if not candidates:
        raise ConfigError("No public IPv6 address found. Choose an address with -bind")
    if len(candidates) > 1:
        raise ConfigError(_ambiguity_error("public IPv6", candidates))
    return candidates[0]
