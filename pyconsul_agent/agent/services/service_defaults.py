"""Fills in a service's default values when it is registered. Performs no I/O."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import NodeService, ServiceAddress, Weights


def complete_service(service: NodeService) -> NodeService:
    """Return the service with the defaults that registration fills in."""
    weights = service.weights if service.weights is not None else Weights(passing=1, warning=1)
    return replace(
        service,
        id=service.id or service.service,
        weights=weights,
        tagged_addresses=with_family_addresses(service.tagged_addresses, service.address, service.port),
    )


def with_family_addresses(
    tagged_addresses: Mapping[str, ServiceAddress] | None, address: str, port: int
) -> Mapping[str, ServiceAddress] | None:
    """Return the tagged addresses, adding `lan_ipv4` and `wan_ipv4` (or IPv6) if the service address is an IP."""
    try:
        family = ipaddress.ip_address(address).version
    except ValueError:
        return tagged_addresses
    addresses = dict(tagged_addresses or {})
    for scope in ("lan", "wan"):
        addresses.setdefault(f"{scope}_ipv{family}", ServiceAddress(address=address, port=port))
    return addresses
