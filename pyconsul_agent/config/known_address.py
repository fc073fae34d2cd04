"""Stores the address that an enrolled machine last used, and finds it again on the next start.

It is stored in a separate file next to `enrollment.json`.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address, ip_network

import msgspec

from pyconsul_agent.config.addresses import LOOPBACK, is_container_bridge, is_private
from pyconsul_agent.config.options import KnownAddress, Options
from pyconsul_agent.env.base import Files, InterfaceAddress
from pyconsul_agent.primitives.hostport import is_loopback, parse_ip, split

ADDRESS_FILE = "enrollment.address"
FILE_BYTES_MAX = 64 * 1024


def stored_address(files: Files, data_dir: str) -> KnownAddress | None:
    """Read the stored address, or return None if the file is missing or damaged. The next start replaces the file."""
    try:
        data = files.read(f"{data_dir}/{ADDRESS_FILE}", bytes_max=FILE_BYTES_MAX)
        address = msgspec.json.decode(data, type=KnownAddress)
        ip_network((address.ip, address.prefix_length), strict=False)
    except OSError, ValueError, msgspec.DecodeError:
        return None
    return address


def store_address(files: Files, options: Options, interfaces: Sequence[InterfaceAddress]) -> None:
    """Store the address in use, or forget the earlier one if this address is not worth remembering. Raises OSError."""
    path = f"{options.data_dir}/{ADDRESS_FILE}"
    address = _to_known_address(options, interfaces)
    if address is None:
        if files.exists(path):
            files.remove(path)
    elif address != stored_address(files, options.data_dir):
        files.write_atomic(path, msgspec.json.encode(address) + b"\n")


def _to_known_address(options: Options, interfaces: Sequence[InterfaceAddress]) -> KnownAddress | None:
    """Describe the advertised address, or return None if it should not be remembered.

    An address that is not on this host, such as a NAT address, would be wrong if the disk were moved.
    """
    ip = options.resolved.advertise
    is_bound = options.resolved.bind == ip
    if is_loopback(ip):
        return KnownAddress(ip=ip, is_bound=True) if is_bound else None
    for own_address in interfaces:
        if own_address.ip == ip:
            interface_names = {
                candidate.interface
                for candidate in _usable_addresses(interfaces, ip)
                if not is_container_bridge(candidate)
            }
            return KnownAddress(
                ip=ip,
                interface=own_address.interface,
                prefix_length=own_address.prefix_length,
                is_bound=is_bound,
                other_interfaces=tuple(sorted(interface_names - {own_address.interface})),
            )
    return None


def address_on_known_network(known_address: KnownAddress, interfaces: Sequence[InterfaceAddress]) -> str:
    """Return the host's current address on the network of `known_address`, or "" while that network is missing.

    The same address is preferred, then another address in its subnet, then an address on its interface (a new lease, or
    a moved disk). The last resort is the default route, in case the interface was renamed too. An interface that the
    machine had before and did not use is never chosen, because a host's public network may be up long before its
    private one.
    """
    candidates = _usable_addresses(interfaces, known_address.ip)
    if any(candidate.ip == known_address.ip for candidate in candidates):
        return known_address.ip
    candidates = [candidate for candidate in candidates if not is_container_bridge(candidate)]
    subnet = ip_network((known_address.ip, known_address.prefix_length), strict=False)
    subnet_addresses = [
        candidate for candidate in candidates if known_address.prefix_length and ip_address(candidate.ip) in subnet
    ]
    interface_addresses = [candidate for candidate in candidates if candidate.interface == known_address.interface]
    new_route_addresses = [
        candidate
        for candidate in candidates
        if candidate.is_default_route and candidate.interface not in known_address.other_interfaces
    ]
    for candidate in (*subnet_addresses, *interface_addresses, *new_route_addresses):
        if is_private(candidate.ip) == is_private(known_address.ip):
            return candidate.ip
    return ""


def choose_for_enrolled(options: Options, interfaces: Sequence[InterfaceAddress], any_address: str) -> tuple[str, str]:
    """Choose an address for an enrolled machine that has none configured. Also return any reason to wait for it.

    The address is "" if the usual rule applies. `any_address` is the bind address, which determines the family.
    """
    assert options.enrolled is not None
    known_address = options.enrolled.address
    if known_address is not None and not is_loopback(known_address.ip):
        if (":" in known_address.ip) != (":" in any_address) and not known_address.is_bound:
            return "", ""
        if address := address_on_known_network(known_address, interfaces):
            return address, ""
        return (
            known_address.ip,
            f"this machine last used the address {known_address.ip} on {known_address.interface}, "
            "but that network is not up",
        )
    if any(not is_container_bridge(candidate) for candidate in _usable_addresses(interfaces, any_address)):
        return "", ""
    if known_address is not None:
        return known_address.ip, ""
    peers = (*options.enrolled.servers, *options.retry_join, *options.start_join)
    if any(not is_loopback(split(peer, 0)[0]) for peer in peers):
        return LOOPBACK, "this machine has no address at which its cluster can reach it"
    return "", ""


def _usable_addresses(interfaces: Sequence[InterfaceAddress], reference_ip: str) -> list[InterfaceAddress]:
    """Return the addresses in the same family as `reference_ip`, excluding those that exist even without a network."""
    addresses = []
    for interface in interfaces:
        ip = parse_ip(interface.ip)
        is_same_family = (":" in interface.ip) == (":" in reference_ip)
        if (
            ip is not None
            and is_same_family
            and (interface.ip == reference_ip or not (interface.is_loopback or ip.is_link_local))
        ):
            addresses.append(interface)
    return addresses
